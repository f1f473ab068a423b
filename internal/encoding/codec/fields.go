package codec

import (
	"cmp"
	"encoding/binary"
	"hash"
	"runtime"
	"slices"
)

// Fields is a bidirectional codec. Each method either encodes the value that its argument points to, or decodes into
// that value. A type therefore lists its fields once, for entries, results, snapshots and digests. Encoding never
// modifies a value.
type Fields struct {
	In      *Reader // nil to write
	Out     []byte
	Version int // of what is written or read
	Longest int // length limit of a decoded name; 0 means MaxName

	// Hash, if set, receives the encoded bytes. Numbers, lengths and flags then take eight bytes each.
	Hash hash.Hash
}

// Sum returns the hash of all that was written.
func (f *Fields) Sum() []byte {
	f.flush()
	return f.Hash.Sum(nil)
}

func (f *Fields) flush() {
	f.Hash.Write(f.Out)
	f.Out = f.Out[:0]
}

// number encodes an unsigned number or a length.
func (f *Fields) number(v uint64) {
	if f.Hash != nil {
		f.Out = binary.LittleEndian.AppendUint64(f.Out, v)
	} else {
		f.Out = AppendUint(f.Out, v)
	}
}

func number[T ~int | ~uint32 | ~uint64](f *Fields, v *T, read func(*Reader) T) {
	if f.In != nil {
		*v = read(f.In)
	} else {
		f.number(uint64(*v))
	}
}

func text[T ~string | ~[]byte](f *Fields, what string, limit int, v *T) {
	if f.In != nil {
		*v = T(f.In.RawString(what, limit))
	} else {
		f.number(uint64(len(*v)))
		f.Out = append(f.Out, *v...)
	}
}

// Require records a decoding error unless a condition holds.
func (f *Fields) Require(ok bool, format string, args ...any) {
	if f.In != nil && !ok {
		f.In.Fail(format, args...)
	}
}

// Field encodes or decodes a value with custom functions.
func Field[T any](f *Fields, v *T, read func(*Reader) T, write func([]byte, T) []byte) {
	if f.In != nil {
		*v = read(f.In)
	} else {
		f.Out = write(f.Out, *v)
	}
}

// Int encodes or decodes signed numbers.
func (f *Fields) Int(all ...*int64) { Ints(f, all...) }

// Ints encodes or decodes signed numbers of a named type, such as timestamps.
func Ints[T ~int | ~int64](f *Fields, all ...*T) {
	for _, v := range all {
		if f.In != nil {
			*v = T(f.In.Int())
		} else if f.Hash != nil {
			f.number(uint64(*v))
		} else {
			f.Out = AppendInt(f.Out, int64(*v))
		}
	}
}

// Uint encodes or decodes unsigned numbers.
func (f *Fields) Uint(all ...*uint64) {
	for _, v := range all {
		number(f, v, (*Reader).Uint)
	}
}

// Fixed encodes or decodes a number in eight bytes. It suits random numbers, whose varints would be longer.
func (f *Fields) Fixed(v *uint64) {
	Field(f, v, (*Reader).Fixed64, binary.LittleEndian.AppendUint64)
}

// Array16 encodes or decodes a 16-byte ID or hash.
func (f *Fields) Array16(v *[16]byte) {
	if f.Hash != nil {
		f.number(uint64(len(v)))
	}
	if f.In != nil {
		copy(v[:], f.In.Bytes(len(v)))
	} else {
		f.Out = append(f.Out, v[:]...)
	}
}

// Count encodes or decodes a non-negative number of a signed type.
func (f *Fields) Count(what string, v *int64) {
	f.Int(v)
	if f.In != nil && *v < 0 {
		f.In.Fail("%s %d", what, *v)
	}
}

// Small encodes or decodes a number between 1 and a limit.
func (f *Fields) Small(what string, most int, v *int) {
	number(f, v, func(c *Reader) int {
		n := c.Uint()
		if c.Err == nil && (n < 1 || n > uint64(most)) {
			c.Fail("%s %d, want 1 to %d", what, n, most)
			return 0
		}
		return int(n)
	})
}

// Uint32 encodes or decodes a number of up to 32 bits.
func (f *Fields) Uint32(what string, v *uint32) {
	number(f, v, func(c *Reader) uint32 { return c.Uint32(what) })
}

// Byte encodes or decodes one byte.
func (f *Fields) Byte(v *uint8) {
	Field(f, v, (*Reader).Byte, func(b []byte, v byte) []byte { return append(b, v) })
}

// Bool encodes or decodes a boolean in one byte.
func (f *Fields) Bool(v *bool) {
	if f.In == nil {
		f.Out = append(f.Out, byte(Pack(v)))
	} else if b := f.In.Byte(); !Unpack(uint64(b), v) {
		f.In.Off--
		f.In.Fail("boolean %d, want 0 or 1", b)
	}
}

// Flags encodes or decodes booleans as the bits of one byte, lowest bit first.
func (f *Fields) Flags(all ...*bool) {
	switch {
	case f.Hash != nil:
		f.number(Pack(all...))
	case f.In == nil:
		f.Out = append(f.Out, byte(Pack(all...)))
	default:
		if b := f.In.Byte(); !Unpack(uint64(b), all...) {
			f.In.Off--
			f.In.FailNewer("flags %08b, this build knows %08b", b, 1<<len(all)-1)
		}
	}
}

// Pack returns a number with a bit for each flag, the lowest first.
func Pack(all ...*bool) (bits uint64) {
	for i, v := range all {
		if *v {
			bits |= 1 << i
		}
	}
	return bits
}

// Unpack is the reverse of Pack. It returns false if there are bits beyond the flags.
func Unpack(bits uint64, all ...*bool) bool {
	for _, v := range all {
		*v = bits&1 != 0
		bits = bits >> 1
	}
	return bits == 0
}

// Enum encodes or decodes a string as its 1-based index in a fixed list. Decoding an unknown index is an error, so an
// older build stops instead of guessing. A string that is not in the list is encoded as 0, which cannot be decoded.
func Enum[T ~string](f *Fields, what string, list []T, v *T) {
	Field(f, v, func(c *Reader) (word T) {
		n := int(c.Byte())
		switch {
		case c.Err != nil:
		case n == 0:
			c.Off--
			c.Fail("%s 0", what)
		case n > len(list):
			c.Off--
			c.FailNewer("%s %d, this build knows 1 to %d", what, n, len(list))
		default:
			word = list[n-1]
		}
		return word
	}, func(b []byte, v T) []byte { return append(b, byte(slices.Index(list, v)+1)) })
}

// Name encodes or decodes an identifier.
func (f *Fields) Name(what string, v *string) { text(f, what, cmp.Or(f.Longest, MaxName), v) }

// NameIf encodes or decodes an optional identifier, which is present only if has is true.
func (f *Fields) NameIf(has bool, what string, v **string) {
	if !has {
		return
	}
	if f.In != nil {
		*v = new(string)
	}
	f.Name(what, *v)
}

// String encodes or decodes a string with a length limit.
func (f *Fields) String(what string, limit int, v *string) {
	text(f, what, limit, v)
}

// Text encodes or decodes free text. Encoding truncates the text to MaxText.
func (f *Fields) Text(what string, v *string) {
	if f.In == nil {
		cut := CutText(*v)
		v = &cut
	}
	text(f, what, MaxText, v)
}

// Bytes encodes or decodes a byte slice. A decoded slice shares the memory of the input.
func (f *Fields) Bytes(what string, limit int, v *[]byte) {
	text(f, what, limit, v)
}

// yieldAfter is the number of list items after which an encoder yields the CPU. Go would otherwise preempt it only
// after 10 ms, and the longest lists are encoded concurrently with the state machine.
const yieldAfter = 256

// maxPrealloc limits the list items that are allocated before they are decoded, because the length may be corrupt.
const maxPrealloc = 1 << 10

// List encodes or decodes a slice whose items each take at least the given number of bytes. Decoding appends to the
// slice.
func List[T any](f *Fields, what string, least int, all *[]T, one func(v *T)) {
	if f.In == nil {
		f.number(uint64(len(*all)))
		for i := range *all {
			one(&(*all)[i])
			if f.Hash != nil && len(f.Out) >= 4096 {
				f.flush()
			}
			if i%yieldAfter == yieldAfter-1 {
				runtime.Gosched()
			}
		}
		return
	}
	n := f.In.Count(what, least)
	*all = slices.Grow(*all, min(n, maxPrealloc))
	for range n {
		*all = append(*all, *new(T))
		one(&(*all)[len(*all)-1])
		if f.In.Err != nil {
			*all = nil
			return
		}
	}
}
