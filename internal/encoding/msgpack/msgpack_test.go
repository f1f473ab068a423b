package msgpack

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strings"
	"testing"

	reference "github.com/vmihailenco/msgpack/v5"
)

// samples has values on both sides of each boundary between two encodings.
var samples = []any{
	nil, true, false,
	0, 127, 128, 255, 256, 65535, 65536, math.MaxUint32, uint64(math.MaxUint64),
	-1, -32, -33, -128, -129, -32768, -32769, math.MinInt32, math.MinInt32 - 1, math.MinInt64,
	1.5, math.Inf(-1),
	"", "é", strings.Repeat("a", 31), strings.Repeat("a", 32), strings.Repeat("a", 256), strings.Repeat("a", 65536),
	[]any{}, make([]any, 15), make([]any, 16), make([]any, 65536),
	map[string]any{}, map[string]any{"a": []any{1, "b", map[string]any{"c": nil}}},
}

// The first bytes of encoded values, named as in the MessagePack specification. The sizes and numbers that follow them
// are big-endian.
const (
	emptyFixarray = "\x90"
	fixarrayOf1   = "\x91"
	fixstrOf1     = "\xa1"
	nilMarker     = "\xc0"
	neverUsed     = "\xc1"
	bin8          = "\xc4"
	bin16         = "\xc5"
	ext8          = "\xc7"
	float32Marker = "\xca"
	uint8Marker   = "\xcc"
	uint16Marker  = "\xcd"
	uint32Marker  = "\xce"
	uint64Marker  = "\xcf"
	int64Marker   = "\xd3"
	fixext1       = "\xd4"
	fixext16      = "\xd8"
	str32         = "\xdb"
	array32       = "\xdd"
	map32         = "\xdf"
)

func write(dst []byte, v any) []byte {
	switch v := v.(type) {
	case bool:
		return AppendBool(dst, v)
	case int:
		return AppendInt(dst, int64(v))
	case uint64:
		return AppendUint(dst, v)
	case float64:
		return AppendFloat(dst, v)
	case string:
		return AppendStr(dst, v)
	case []any:
		dst = AppendArray(dst, len(v))
		for _, x := range v {
			dst = write(dst, x)
		}
		return dst
	case map[string]any:
		dst = AppendMap(dst, len(v))
		for name, x := range v {
			dst = write(AppendStr(dst, name), x)
		}
		return dst
	}
	return AppendNil(dst)
}

// TestAsOthersWriteIt compares the encoding of each sample with that of a reference library, and decodes it again.
func TestAsOthersWriteIt(t *testing.T) {
	for _, v := range samples {
		b := write(nil, v)
		var want bytes.Buffer
		e := reference.NewEncoder(&want)
		e.UseCompactInts(true)
		if err := e.Encode(v); err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(b, want.Bytes()) {
			t.Errorf("%.40v: got the encoding %.20x, want %.20x", v, b, want.Bytes())
		}
		r := Reader{Data: b}
		if got := read(t, &r); r.Left() != 0 || !reflect.DeepEqual(got, v) {
			t.Errorf("%.40v: read %.40v and left %d bytes, want the same value and 0", v, got, r.Left())
		}
		r = Reader{Data: b}
		if err := r.Skip(); err != nil || r.Left() != 0 {
			t.Errorf("%.40v: Skip left %d bytes with error %v, want 0 and nil", v, r.Left(), err)
		}
		for n := range min(len(b), 300) {
			r := Reader{Data: b[:n]}
			if err := r.Skip(); !errors.Is(err, ErrShort) {
				t.Errorf("first %d bytes of %.40v: Skip() = %v, want ErrShort", n, v, err)
			}
		}
		if n, ok := v.(int); ok {
			padded := append(b, make([]byte, 8)...) // PeekInt needs nine bytes.
			if bits, size := PeekInt(padded); int(bits) != n || size != len(b) {
				t.Errorf("PeekInt() = %d, %d, want %d, %d", int(bits), size, n, len(b))
			}
		}
	}
}

func read(t *testing.T, r *Reader) any {
	t.Helper()
	v, err := r.Next()
	if err != nil {
		t.Fatal(err)
	}
	switch v.Kind {
	case Bool:
		return v.N == 1
	case Int:
		if v.N > math.MaxInt64 && !v.Negative {
			return v.N
		}
		return int(v.N)
	case Float:
		return v.Float()
	case Str:
		return string(r.Bytes(v))
	case Array:
		all := make([]any, v.N)
		for i := range all {
			all[i] = read(t, r)
		}
		return all
	case Map:
		all := map[string]any{}
		for range v.N {
			name := read(t, r).(string)
			all[name] = read(t, r)
		}
		return all
	}
	return nil
}

func TestFormsThatWeNeverWrite(t *testing.T) {
	for text, want := range map[string]string{
		float32Marker + "\x3f\xc0\x00\x00":               "float 1.5",
		bin8 + "\x02ab":                                  "bin ab",
		bin16 + "\x00\x01a":                              "bin a",
		fixext1 + "\x01a":                                "ext \x01a", // The bytes of an extension begin with its type.
		fixext16 + "\x010123456789abcdef":                "ext \x010123456789abcdef",
		ext8 + "\x02\x01ab":                              "ext \x01ab",
		int64Marker + "\x00\x00\x00\x00\x00\x00\x00\x07": "int 7",
	} {
		r := Reader{Data: []byte(text)}
		v, err := r.Next()
		got := v.Kind.String() + " " + string(r.Bytes(v))
		if v.Kind == Float || v.Kind == Int {
			got += fmt.Sprint(v.Float())
		}
		if err != nil || got != want || r.Left() != 0 {
			t.Errorf("%x: got %q, %v and %d remaining bytes, want %q", text, got, err, r.Left(), want)
		}
	}
}

func TestSkip_RejectsInvalidAndDeeplyNestedValues(t *testing.T) {
	const hugeSize = "\xff\xff\xff\xff"
	deepest := strings.Repeat(fixarrayOf1, MaxDepth)
	for text, want := range map[string]error{
		neverUsed:                           ErrSyntax,
		array32 + hugeSize + "\x01":         ErrShort,
		map32 + "\x00\x00\x00\x01" + "\x01": ErrShort, // a key without a value
		str32 + hugeSize:                    ErrShort,
		deepest + nilMarker:                 nil,
		deepest + emptyFixarray:             ErrDepth,
	} {
		r := Reader{Data: []byte(text)}
		if err := r.Skip(); !errors.Is(err, want) {
			t.Errorf("%.20x: got %v, want %v", text, err, want)
		}
	}
}

func TestAppendTokens(t *testing.T) {
	want := []uint32{1, 200, 300, 70000, math.MaxUint32, math.MaxUint32, 5}
	r := Reader{Data: []byte("\x01" +
		uint8Marker + "\xc8" +
		uint16Marker + "\x01\x2c" +
		uint32Marker + "\x00\x01\x11\x70" +
		uint32Marker + "\xff\xff\xff\xff" +
		"\xff" + // -1, which has the same 32 bits
		"\x05")}
	if got, ok := r.AppendTokens(nil, uint64(len(want))); !ok || !reflect.DeepEqual(got, want) || r.Left() != 0 {
		t.Errorf("got %v, %t and %d remaining bytes, want %v, true and 0", got, ok, r.Left(), want)
	}
	for name, text := range map[string]string{
		"a string": fixstrOf1 + "a",
		"2^32":     uint64Marker + "\x00\x00\x00\x01\x00\x00\x00\x00",
		"-2^40":    int64Marker + "\xff\xff\xff\x00\x00\x00\x00\x00",
		"no data":  "",
	} {
		r := Reader{Data: []byte(text)}
		if got, ok := r.AppendTokens(nil, 1); ok {
			t.Errorf("%s: got the tokens %v, want a failure", name, got)
		}
	}
}

func TestAppendUint32s(t *testing.T) {
	values := []uint32{0, 0x7f, 0x80, math.MaxUint8, 1 << 8, math.MaxUint16, 1 << 16, math.MaxUint32}
	want := AppendArray([]byte("prefix"), len(values))
	for _, v := range values {
		want = AppendUint(want, uint64(v))
	}
	if got := AppendUint32s([]byte("prefix"), values); !bytes.Equal(got, want) {
		t.Errorf("got %x, want %x", got, want)
	}
}
