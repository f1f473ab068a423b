// Package msgpack reads and writes MessagePack (https://github.com/msgpack/msgpack/blob/master/spec.md). Nothing that
// it returns is larger than what is left to read, and it allocates nothing: texts are parts of the input.
//
// Callers: lmcache for messages of engines, routers/kvevents for KV events, routers/query for questions of routers.
//
// Concurrency: a Reader has one owner. Functions may be called by any goroutine.
package msgpack

import (
	"encoding/binary"
	"errors"
	"math"
)

// Kind is what a value is.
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

// The first bytes of some values.
const (
	Null    = 0xc0
	Uint64  = 0xcf
	Array32 = 0xdd
	Map32   = 0xdf
)

// MaxDepth is how deeply arrays and maps may be nested in a value that is skipped.
const MaxDepth = 128

var (
	ErrShort  = errors.New("truncated MessagePack")
	ErrSyntax = errors.New("invalid MessagePack byte 0xc1")
	ErrDepth  = errors.New("more than 128 nested arrays and maps")
)

// Value is a value. The elements of an Array or a Map follow as values of their own. It is small enough for registers,
// which makes reading twice as fast.
type Value struct {
	Kind     Kind
	Negative bool   // of an Int
	N        uint64 // the bits of a number, 1 for true, or how many bytes, elements or pairs it has
	at       int    // where the bytes begin
}

// IsText reports whether it is a string, which older writers have as Bin.
func (v Value) IsText() bool { return v.Kind == Str || v.Kind == Bin }

// Float returns a number.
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
	case c < 0x80:
		return Value{Kind: Int, N: uint64(c)}, nil
	case c < 0x90:
		return r.several(Map, uint64(c&0x0f))
	case c < 0xa0:
		return r.several(Array, uint64(c&0x0f))
	case c < 0xc0:
		return r.bytes(Str, uint64(c&0x1f))
	case c >= 0xe0:
		return Value{Kind: Int, Negative: true, N: uint64(int64(int8(c)))}, nil
	}
	size := 0 // of the number that follows
	switch c {
	case 0xc0:
		return Value{}, nil
	case 0xc1:
		return Value{}, ErrSyntax
	case 0xc2, 0xc3:
		return Value{Kind: Bool, N: uint64(c & 1)}, nil
	case 0xc4, 0xc7, 0xcc, 0xd0, 0xd9:
		size = 1
	case 0xc5, 0xc8, 0xcd, 0xd1, 0xda, 0xdc, 0xde:
		size = 2
	case 0xc6, 0xc9, 0xca, 0xce, 0xd2, 0xdb, 0xdd, 0xdf:
		size = 4
	case 0xcb, 0xcf, 0xd3:
		size = 8
	default: // 0xd4 to 0xd8: extensions of 1 to 16 bytes
		return r.bytes(Ext, 1+1<<(c-0xd4))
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
	case 0xc4, 0xc5, 0xc6:
		return r.bytes(Bin, n)
	case 0xc7, 0xc8, 0xc9:
		return r.bytes(Ext, 1+n)
	case 0xca:
		return Value{Kind: Float, N: math.Float64bits(float64(math.Float32frombits(uint32(n))))}, nil
	case 0xcb:
		return Value{Kind: Float, N: n}, nil
	case 0xcc, 0xcd, 0xce, 0xcf:
		return Value{Kind: Int, N: n}, nil
	case 0xd9, 0xda, 0xdb:
		return r.bytes(Str, n)
	case 0xdc, 0xdd:
		return r.several(Array, n)
	case 0xde, 0xdf:
		return r.several(Map, n)
	}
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

// several returns the beginning of n elements or pairs, each of which has at least one byte.
func (r *Reader) several(k Kind, n uint64) (Value, error) {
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
	case c == 0xcf || c == 0xd3:
		return binary.BigEndian.Uint64(b[1:9]), 9
	case c < 0x80:
		return uint64(c), 1
	case c >= 0xe0:
		return uint64(int64(int8(c))), 1
	case c >= 0xcc && c < 0xcf:
		return binary.BigEndian.Uint64(b[1:9]) >> (64 - 8<<(c-0xcc)), 1 + 1<<(c-0xcc)
	case c >= 0xd0 && c < 0xd3:
		return uint64(int64(binary.BigEndian.Uint64(b[1:9])) >> (64 - 8<<(c-0xd0))), 1 + 1<<(c-0xd0)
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
	for marker := range 0x80 {
		forms[marker] = uintForm{size: 1, shift: 56, mask: math.MaxUint8}
	}
	forms[0xcc] = uintForm{size: 2, shift: 48, mask: math.MaxUint8}
	forms[0xcd] = uintForm{size: 3, shift: 40, mask: math.MaxUint16}
	forms[0xce] = uintForm{size: 5, shift: 24, mask: math.MaxUint32}
	return forms
}()

// AppendTokens reads n integers of 32 bits, with or without a sign. ok is false if there is anything else.
func (r *Reader) AppendTokens(dst []uint32, n uint64) (all []uint32, ok bool) {
	for n > 0 {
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
