package msgpack

import (
	"encoding/binary"
	"math"
	"slices"
)

// The Append functions produce the same bytes as Python's msgspec: the shortest format of each value, and an unsigned
// format for every number that is not negative.

// AppendNil appends nil.
func AppendNil(dst []byte) []byte { return append(dst, Null) }

// AppendBool appends a boolean.
func AppendBool(dst []byte, v bool) []byte {
	if v {
		return append(dst, markerTrue)
	}
	return append(dst, markerFalse)
}

// AppendUint appends an unsigned integer.
func AppendUint(dst []byte, v uint64) []byte {
	if v <= maxFixint {
		return append(dst, byte(v))
	}
	return appendSized(dst, markerUint8, v)
}

// AppendUint32s appends an array of numbers. It is faster than calling AppendUint for each.
func AppendUint32s(dst []byte, values []uint32) []byte {
	dst = AppendArray(dst, len(values))
	end := len(dst)
	dst = slices.Grow(dst, 5*len(values))[:end+5*len(values)]
	for _, v := range values {
		switch out := (*[5]byte)(dst[end:]); {
		case v > math.MaxUint16:
			out[0] = markerUint32
			end += 5
			binary.BigEndian.PutUint32(out[1:], v)
		case v > math.MaxUint8:
			out[0] = markerUint16
			end += 3
			binary.BigEndian.PutUint16(out[1:], uint16(v))
		case v > maxFixint:
			out[0] = markerUint8
			out[1] = byte(v)
			end += 2
		default:
			out[0] = byte(v)
			end++
		}
	}
	return dst[:end]
}

// AppendInt appends a signed integer.
func AppendInt(dst []byte, v int64) []byte {
	switch {
	case v >= 0:
		return AppendUint(dst, uint64(v))
	case v >= -32:
		return append(dst, byte(v))
	case v >= math.MinInt8:
		return append(dst, markerInt8, byte(v))
	case v >= math.MinInt16:
		return binary.BigEndian.AppendUint16(append(dst, markerInt16), uint16(v))
	case v >= math.MinInt32:
		return binary.BigEndian.AppendUint32(append(dst, markerInt32), uint32(v))
	}
	return binary.BigEndian.AppendUint64(append(dst, markerInt64), uint64(v))
}

// AppendFloat appends a 64-bit float.
func AppendFloat(dst []byte, v float64) []byte {
	return binary.BigEndian.AppendUint64(append(dst, markerFloat64), math.Float64bits(v))
}

// AppendStr appends a string.
func AppendStr(dst []byte, s string) []byte {
	if len(s) < 32 {
		dst = append(dst, markerFixstr|byte(len(s)))
	} else {
		dst = appendSized(dst, markerStr8, uint64(len(s)))
	}
	return append(dst, s...)
}

// AppendArray begins an array of n elements.
func AppendArray(dst []byte, n int) []byte {
	return appendLength(dst, markerFixarray, markerArray16, n)
}

// AppendMap begins a map of n pairs.
func AppendMap(dst []byte, n int) []byte { return appendLength(dst, markerFixmap, markerMap16, n) }

// appendLength appends the header of an array or a map. short is the marker of its fixed format, and long that of its
// 16-bit format, which the 32-bit one follows.
func appendLength(dst []byte, short, long byte, n int) []byte {
	switch {
	case n < 16:
		return append(dst, short|byte(n))
	case n <= math.MaxUint16:
		return binary.BigEndian.AppendUint16(append(dst, long), uint16(n))
	}
	return binary.BigEndian.AppendUint32(append(dst, long+1), uint32(n))
}

// appendSized appends a marker and a number in the fewest bytes. first is the marker for one byte, which those for two,
// four and eight bytes follow.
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
