package msgpack

import (
	"encoding/binary"
	"math"
	"slices"
)

// The Append functions write what msgspec writes: the shortest forms, and unsigned ones for all numbers from 0 on.

func AppendNil(dst []byte) []byte { return append(dst, 0xc0) }

func AppendBool(dst []byte, v bool) []byte {
	if v {
		return append(dst, 0xc3)
	}
	return append(dst, 0xc2)
}

func AppendUint(dst []byte, v uint64) []byte {
	if v < 0x80 {
		return append(dst, byte(v))
	}
	return appendSized(dst, 0xcc, v)
}

// AppendUint32s appends an array of numbers. It is faster than calling AppendUint for each.
func AppendUint32s(dst []byte, values []uint32) []byte {
	dst = AppendArray(dst, len(values))
	end := len(dst)
	dst = slices.Grow(dst, 5*len(values))[:end+5*len(values)]
	for _, v := range values {
		switch out := (*[5]byte)(dst[end:]); {
		case v > math.MaxUint16:
			out[0] = 0xce
			end = end + 5
			binary.BigEndian.PutUint32(out[1:], v)
		case v > math.MaxUint8:
			out[0] = 0xcd
			end = end + 3
			binary.BigEndian.PutUint16(out[1:], uint16(v))
		case v >= 0x80:
			out[0] = 0xcc
			out[1] = byte(v)
			end = end + 2
		default:
			out[0] = byte(v)
			end = end + 1
		}
	}
	return dst[:end]
}

func AppendInt(dst []byte, v int64) []byte {
	switch {
	case v >= 0:
		return AppendUint(dst, uint64(v))
	case v >= -32:
		return append(dst, byte(v))
	case v >= math.MinInt8:
		return append(dst, 0xd0, byte(v))
	case v >= math.MinInt16:
		return binary.BigEndian.AppendUint16(append(dst, 0xd1), uint16(v))
	case v >= math.MinInt32:
		return binary.BigEndian.AppendUint32(append(dst, 0xd2), uint32(v))
	}
	return binary.BigEndian.AppendUint64(append(dst, 0xd3), uint64(v))
}

func AppendFloat(dst []byte, v float64) []byte {
	return binary.BigEndian.AppendUint64(append(dst, 0xcb), math.Float64bits(v))
}

func AppendStr(dst []byte, s string) []byte {
	if len(s) < 32 {
		dst = append(dst, 0xa0|byte(len(s)))
	} else {
		dst = appendSized(dst, 0xd9, uint64(len(s)))
	}
	return append(dst, s...)
}

// AppendArray begins an array of n elements.
func AppendArray(dst []byte, n int) []byte { return appendLength(dst, 0x90, 0xdc, n) }

// AppendMap begins a map of n pairs.
func AppendMap(dst []byte, n int) []byte { return appendLength(dst, 0x80, 0xde, n) }

func appendLength(dst []byte, short, long byte, n int) []byte {
	switch {
	case n < 16:
		return append(dst, short|byte(n))
	case n <= math.MaxUint16:
		return binary.BigEndian.AppendUint16(append(dst, long), uint16(n))
	}
	return binary.BigEndian.AppendUint32(append(dst, long+1), uint32(n))
}

// appendSized writes a number after the first byte of its form: 1, 2, 4 and 8 bytes have one each.
func appendSized(dst []byte, first byte, v uint64) []byte {
	switch {
	case v <= math.MaxUint8:
		return append(dst, first, byte(v))
	case v <= math.MaxUint16:
		return binary.BigEndian.AppendUint16(append(dst, first+1), uint16(v))
	case v <= math.MaxUint32:
		return binary.BigEndian.AppendUint32(append(dst, first+2), uint32(v))
	}
	return binary.BigEndian.AppendUint64(append(dst, first+3), v)
}
