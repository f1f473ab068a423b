package msgpack

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strings"
	"testing"

	other "github.com/vmihailenco/msgpack/v5"
)

var samples = []any{
	nil, true, false, 0, 127, 128, 255, 256, 65535, 65536, math.MaxUint32, uint64(math.MaxUint64), -1, -32, -33, -128,
	-129, -32768, -32769,
	math.MinInt32, math.MinInt32 - 1, math.MinInt64, 1.5, math.Inf(-1), "", "é", strings.Repeat("a", 31),
	strings.Repeat("a", 32),
	strings.Repeat("a", 256), strings.Repeat("a", 65536), []any{}, make([]any, 15), make([]any, 16), make([]any, 65536),
	map[string]any{}, map[string]any{"a": []any{1, "b", map[string]any{"c": nil}}},
}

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

// TestAsOthersWriteIt compares every form with another library, and reads it again.
func TestAsOthersWriteIt(t *testing.T) {
	for _, v := range samples {
		b := write(nil, v)
		var theirs bytes.Buffer
		e := other.NewEncoder(&theirs)
		e.UseCompactInts(true)
		if err := e.Encode(v); err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(b, theirs.Bytes()) {
			t.Errorf("%.40v is %.20x, and %.20x elsewhere", v, b, theirs.Bytes())
		}
		r := Reader{Data: b}
		if got := read(t, &r); r.Left() != 0 || !reflect.DeepEqual(got, v) {
			t.Errorf("%.40v is read as %.40v, and %d bytes are left", v, got, r.Left())
		}
		r = Reader{Data: b}
		if err := r.Skip(); err != nil || r.Left() != 0 {
			t.Errorf("%.40v is skipped but for %d bytes: %v", v, r.Left(), err)
		}
		for n := range min(len(b), 300) {
			r := Reader{Data: b[:n]}
			if err := r.Skip(); !errors.Is(err, ErrShort) {
				t.Errorf("%d bytes of %.40v: %v", n, v, err)
			}
		}
		if n, ok := v.(int); ok {
			if bits, size := PeekInt(append(b, make([]byte, 8)...)); int(bits) != n || size != len(b) {
				t.Errorf("%d is %d in %d bytes", n, int(bits), size)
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
		"\xca\x3f\xc0\x00\x00":                 "float 1.5",
		"\xc4\x02ab":                           "bin ab",
		"\xc5\x00\x01a":                        "bin a",
		"\xd4\x01a":                            "ext \x01a",
		"\xd8\x010123456789abcdef":             "ext \x010123456789abcdef",
		"\xc7\x02\x01ab":                       "ext \x01ab",
		"\xd3\x00\x00\x00\x00\x00\x00\x00\x07": "int 7",
	} {
		r := Reader{Data: []byte(text)}
		v, err := r.Next()
		got := v.Kind.String() + " " + string(r.Bytes(v))
		if v.Kind == Float || v.Kind == Int {
			got += fmt.Sprint(v.Float())
		}
		if err != nil || got != want || r.Left() != 0 {
			t.Errorf("%x: %q, %v", text, got, err)
		}
	}
	for text, want := range map[string]error{
		"\xc1": ErrSyntax, "\xdd\xff\xff\xff\xff\x01": ErrShort, "\xdf\x00\x00\x00\x01\x01": ErrShort,
		"\xdb\xff\xff\xff\xff":                    ErrShort,
		strings.Repeat("\x91", MaxDepth) + "\xc0": nil, strings.Repeat("\x91", MaxDepth) + "\x90": ErrDepth,
	} {
		r := Reader{Data: []byte(text)}
		if err := r.Skip(); !errors.Is(err, want) {
			t.Errorf("%.20x: %v, want %v", text, err, want)
		}
	}
}

func TestAppendTokens(t *testing.T) {
	want := []uint32{1, 200, 300, 70000, math.MaxUint32, math.MaxUint32, 5}
	b := []byte{1, 0xcc, 200, 0xcd, 1, 44, 0xce, 0, 1, 0x11, 0x70, 0xce, 255, 255, 255, 255, 0xff, 5}
	r := Reader{Data: b}
	if got, ok := r.AppendTokens(nil, 7); !ok || !reflect.DeepEqual(got, want) || r.Left() != 0 {
		t.Errorf("%v, %v", got, ok)
	}
	for _, odd := range []string{
		"\xa1a", "\xcf\x00\x00\x00\x01\x00\x00\x00\x00", "\xd3\xff\xff\xff\x00\x00\x00\x00\x00", "",
	} {
		r := Reader{Data: []byte(odd)}
		if got, ok := r.AppendTokens(nil, 1); ok {
			t.Errorf("%x is %v", odd, got)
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
