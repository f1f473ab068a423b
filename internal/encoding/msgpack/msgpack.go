// Package msgpack reads and writes MessagePack (https://github.com/msgpack/msgpack/blob/master/spec.md). A Reader
// checks every length against the remaining input, and does not allocate: strings are slices of the input.
//
// Concurrency: a Reader has one owner. Functions may be called by any goroutine.
package msgpack

import (
	"encoding/binary"
	"errors"
	"math"
)

// Kind is the type of a value.
type Kind uint8

const (
	Nil Kind = iota
	Bool
	Int
	Float
	Str
	Bin
	Array
	Map
	Ext
)

func (k Kind) String() string {
	return [...]string{"nil", "bool", "int", "float", "str", "bin", "array", "map", "ext"}[k]
}

// A value begins with a marker byte, which selects its format. These are the markers that other packages need.
const (
	Null    = 0xc0
	Uint64  = 0xcf
	Array32 = 0xdd
	Map32   = 0xdf
)

// The other markers, named as in the specification. The "fix" formats up to fixstr, and the negative fixint, hold a
// number or a length in the low bits of the marker, so each has a range of markers that begins with the one listed.
const (
	maxFixint            = 0x7f // Up to here, the marker is itself the integer.
	markerFixmap         = 0x80
	markerFixarray       = 0x90
	markerFixstr         = 0xa0
	markerNeverUsed      = 0xc1
	markerFalse          = 0xc2
	markerTrue           = 0xc3
	markerBin8           = 0xc4
	markerBin16          = 0xc5
	markerBin32          = 0xc6
	markerExt8           = 0xc7
	markerExt16          = 0xc8
	markerExt32          = 0xc9
	markerFloat32        = 0xca
	markerFloat64        = 0xcb
	markerUint8          = 0xcc
	markerUint16         = 0xcd
	markerUint32         = 0xce
	markerInt8           = 0xd0
	markerInt16          = 0xd1
	markerInt32          = 0xd2
	markerInt64          = 0xd3
	markerFixext1        = 0xd4
	markerStr8           = 0xd9
	markerStr16          = 0xda
	markerStr32          = 0xdb
	markerArray16        = 0xdc
	markerMap16          = 0xde
	markerNegativeFixint = 0xe0
)

// MaxDepth is how deeply arrays and maps may be nested in a value that is skipped.
const MaxDepth = 128

var (
	ErrShort  = errors.New("truncated MessagePack")
	ErrSyntax = errors.New("invalid MessagePack byte 0xc1")
	ErrDepth  = errors.New("more than 128 nested arrays and maps")
)

// Value is a decoded scalar, or the header of an Array or a Map, whose elements follow as separate values. It is small
// enough to be passed in registers, which makes reading twice as fast.
type Value struct {
	Kind     Kind
	Negative bool   // of an Int
	N        uint64 // the bits of a number, 1 for true, or how many bytes, elements or pairs it has
	at       int    // where the bytes begin
}

// IsText reports whether it is a string, which older writers have as Bin.
func (v Value) IsText() bool { return v.Kind == Str || v.Kind == Bin }

// Float returns an Int or a Float as a float64.
func (v Value) Float() float64 {
	switch {
	case v.Kind == Float:
		return math.Float64frombits(v.N)
	case v.Negative:
		return float64(int64(v.N))
	}
	return float64(v.N)
}

// Reader reads the values of Data one after the other, from At on.
type Reader struct {
	Data []byte
	At   int
}

// Left returns how many bytes are left.
func (r *Reader) Left() int { return len(r.Data) - r.At }

// Next reads a value.
func (r *Reader) Next() (Value, error) {
	if r.At >= len(r.Data) {
		return Value{}, ErrShort
	}
	c := r.Data[r.At]
	r.At++
	switch {
	case c <= maxFixint:
		return Value{Kind: Int, N: uint64(c)}, nil
	case c < markerFixarray: // fixmap
		return r.container(Map, uint64(c&0x0f))
	case c < markerFixstr: // fixarray
		return r.container(Array, uint64(c&0x0f))
	case c < Null: // fixstr
		return r.bytes(Str, uint64(c&0x1f))
	case c >= markerNegativeFixint:
		return Value{Kind: Int, Negative: true, N: uint64(int64(int8(c)))}, nil
	}
	size := 0 // of the number that follows
	switch c {
	case Null:
		return Value{}, nil
	case markerNeverUsed:
		return Value{}, ErrSyntax
	case markerFalse, markerTrue:
		return Value{Kind: Bool, N: uint64(c & 1)}, nil
	case markerBin8, markerExt8, markerUint8, markerInt8, markerStr8:
		size = 1
	case markerBin16, markerExt16, markerUint16, markerInt16, markerStr16, markerArray16, markerMap16:
		size = 2
	case markerBin32, markerExt32, markerFloat32, markerUint32, markerInt32, markerStr32, Array32, Map32:
		size = 4
	case markerFloat64, Uint64, markerInt64:
		size = 8
	default: // fixext: a type byte, and 1, 2, 4, 8 or 16 bytes of data
		return r.bytes(Ext, 1+1<<(c-markerFixext1))
	}
	if size > r.Left() {
		return Value{}, ErrShort
	}
	var n uint64
	for _, b := range r.Data[r.At : r.At+size] {
		n = n<<8 | uint64(b)
	}
	r.At += size
	switch c {
	case markerBin8, markerBin16, markerBin32:
		return r.bytes(Bin, n)
	case markerExt8, markerExt16, markerExt32:
		return r.bytes(Ext, 1+n)
	case markerFloat32:
		return Value{Kind: Float, N: math.Float64bits(float64(math.Float32frombits(uint32(n))))}, nil
	case markerFloat64:
		return Value{Kind: Float, N: n}, nil
	case markerUint8, markerUint16, markerUint32, Uint64:
		return Value{Kind: Int, N: n}, nil
	case markerStr8, markerStr16, markerStr32:
		return r.bytes(Str, n)
	case markerArray16, Array32:
		return r.container(Array, n)
	case markerMap16, Map32:
		return r.container(Map, n)
	}

	// Only the signed integers remain. Extend the sign to 64 bits.
	unused := 64 - 8*size
	signed := int64(n<<unused) >> unused
	return Value{Kind: Int, Negative: signed < 0, N: uint64(signed)}, nil
}

func (r *Reader) bytes(k Kind, n uint64) (Value, error) {
	if n > uint64(r.Left()) {
		return Value{}, ErrShort
	}
	r.At += int(n)
	return Value{Kind: k, N: n, at: r.At - int(n)}, nil
}

// Bytes returns the part of Data that a Str, Bin or Ext has.
func (r *Reader) Bytes(v Value) []byte {
	if v.Kind != Str && v.Kind != Bin && v.Kind != Ext {
		return nil
	}
	end := v.at + int(v.N)
	return r.Data[v.at:end:end]
}

// container returns the header of an Array or a Map with n elements or pairs. Each value takes at least one byte.
func (r *Reader) container(k Kind, n uint64) (Value, error) {
	v := Value{Kind: k, N: n}
	if v.inner() > uint64(r.Left()) {
		return Value{}, ErrShort
	}
	return v, nil
}

// inner returns how many values belong to an Array or a Map.
func (v Value) inner() uint64 {
	switch v.Kind {
	case Array:
		return v.N
	case Map:
		return 2 * v.N
	}
	return 0
}

// Skip reads over a value and all that is in it.
func (r *Reader) Skip() error { return r.skip(1, MaxDepth) }

func (r *Reader) skip(n uint64, depth int) error {
	for ; n > 0; n-- {
		v, err := r.Next()
		if err != nil {
			return err
		}
		if v.Kind != Array && v.Kind != Map {
			continue
		}
		if depth == 0 {
			return ErrDepth
		}
		if err := r.skip(v.inner(), depth-1); err != nil {
			return err
		}
	}
	return nil
}

// PeekInt reads an integer of any width. b must have the 9 bytes of the widest one. size is 0 for other values.
func PeekInt(b []byte) (bits uint64, size int) {
	switch c := b[0]; {
	case c == Uint64 || c == markerInt64:
		return binary.BigEndian.Uint64(b[1:9]), 9
	case c <= maxFixint:
		return uint64(c), 1
	case c >= markerNegativeFixint:
		return uint64(int64(int8(c))), 1
	case c >= markerUint8 && c < Uint64: // 1, 2 or 4 bytes: load eight, and shift out the rest.
		return binary.BigEndian.Uint64(b[1:9]) >> (64 - 8<<(c-markerUint8)), 1 + 1<<(c-markerUint8)
	case c >= markerInt8 && c < markerInt64:
		return uint64(int64(binary.BigEndian.Uint64(b[1:9])) >> (64 - 8<<(c-markerInt8))), 1 + 1<<(c-markerInt8)
	}
	return 0, 0
}

// uintForm tells how to extract an unsigned integer of up to 32 bits from the eight bytes that begin with its marker.
type uintForm struct {
	size, shift uint8 // size is 0 for any other value
	mask        uint32
}

// uintForms is indexed by marker. The widths of token IDs follow no pattern, so a branch would often be mispredicted.
var uintForms = func() (forms [256]uintForm) {
	for marker := range maxFixint + 1 {
		forms[marker] = uintForm{size: 1, shift: 56, mask: math.MaxUint8}
	}
	forms[markerUint8] = uintForm{size: 2, shift: 48, mask: math.MaxUint8}
	forms[markerUint16] = uintForm{size: 3, shift: 40, mask: math.MaxUint16}
	forms[markerUint32] = uintForm{size: 5, shift: 24, mask: math.MaxUint32}
	return forms
}()

// AppendTokens reads n integers of 32 bits, with or without a sign. ok is false if there is anything else.
func (r *Reader) AppendTokens(dst []uint32, n uint64) (all []uint32, ok bool) {
	for n > 0 {
		// Decode unsigned integers directly, for as long as eight bytes can be loaded at once.
		b := r.Data
		at := r.At
		for ; n > 0 && at <= len(b)-8; n-- {
			form := &uintForms[b[at]]
			if form.size == 0 {
				break
			}
			dst = append(dst, uint32(binary.BigEndian.Uint64(b[at:at+8])>>(form.shift&63))&form.mask)
			at += int(form.size)
		}
		r.At = at
		if n == 0 {
			break
		}

		// The next value has another format, or is near the end of the data.
		v, err := r.Next()
		fits := v.N <= math.MaxUint32 || v.Negative && int64(v.N) >= math.MinInt32
		if err != nil || v.Kind != Int || !fits {
			return dst, false
		}
		dst = append(dst, uint32(v.N))
		n--
	}
	return dst, true
}
