package rest

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"unicode/utf8"
)

// ScanObject parses the usual form of a body with token ids in one pass: an object, with a list
// of plain integers in the field names[list]. It appends these, and puts all named fields into
// values at the place of their name, as Fields does. For anything unusual, such as an escape in a
// name, it returns false: Document decides then. Whatever ScanObject accepts, Document does, too.
//
// Cost: about a nanosecond per byte.
func ScanObject(b []byte, names []string, list int, values [][]byte, into []int64) (ints []int64, ok bool) {
	clear(values[:len(names)])
	i, ok := Expect(b, Blanks(b, 0), "{")
	if ok {
		i, ok = ScanFields(b, i, 1, names, values, list, func(i int) (next int, ok bool) {
			into, next, ok = ScanInts(b, i, into)
			return next, ok
		})
	}
	return into, ok && i == len(b)
}

// ScanFields does that for the fields of an object, from the first name at b[i:] to the white space after the
// object. depth is how many lists and objects are around the fields. The value of names[special] is read by read,
// which returns where the white space after it ends. A field that has a value already is unusual.
func ScanFields(b []byte, i, depth int, names []string, values [][]byte, special int,
	read func(i int) (next int, ok bool)) (next int, ok bool) {
	for more := true; more; i, more = Expect(b, i, ",") {
		if i >= len(b) || b[i] != '"' {
			return i, false
		}
		name := b[i+1:]
		name = name[:max(0, bytes.IndexByte(name, '"'))]
		if i, ok = Expect(b, i+1+len(name), `"`); ok {
			i, ok = Expect(b, i, ":")
		}
		start, field := i, indexOfPlain(name, names)
		if !ok || !plainName(name) || field >= 0 && values[field] != nil {
			return i, false
		}
		if field >= 0 && field == special {
			i, ok = read(i)
		} else if i, ok = Skip(b, i, depth); ok {
			ok = utf8.Valid(b[start:i])
		}
		if !ok {
			return i, false
		}
		if field >= 0 {
			values[field] = b[start:i]
		}
		i = Blanks(b, i)
	}
	return Expect(b, i, "}")
}

func indexOfPlain(name []byte, names []string) int {
	for i, n := range names {
		if string(name) == n {
			return i
		}
	}
	return -1
}

// plainName reports whether a name has only printable ASCII, and no escapes.
func plainName(name []byte) bool {
	for _, c := range name {
		if c < ' ' || c == '\\' || c >= utf8.RuneSelf {
			return false
		}
	}
	return true
}

// ScanInts parses a list of plain integers at b[i:] and the white space after it. It
// returns false for anything else: floats, strings, more than 18 digits, invalid JSON.
func ScanInts(b []byte, i int, into []int64) (ints []int64, next int, ok bool) {
	if i, ok = Expect(b, i, "["); !ok {
		return into, i, false
	}
	if i < len(b) && b[i] == ']' {
		return into, Blanks(b, i+1), true
	}
	into, i = scanPlain(b, i, into)
	for i = Blanks(b, i); ; i = Blanks(b, i+1) {
		var v int64
		if v, i, ok = ScanInt(b, i); !ok || i >= len(b) {
			return into, i, false
		}
		into = append(into, v)
		switch b[i] {
		case ',':
		case ']':
			return into, Blanks(b, i+1), true
		default: // a float, or invalid JSON
			return into, i, false
		}
	}
}

// ScanInt parses an integer of up to eighteen digits at b[i:], which cannot overflow, and the white space after it.
func ScanInt(b []byte, i int) (v int64, next int, ok bool) {
	negative := i < len(b) && b[i] == '-'
	if negative {
		i++
	}
	start := i
	for i < len(b) && b[i]-'0' <= 9 {
		v = v*10 + int64(b[i]-'0')
		i++
	}
	if n := i - start; n < 1 || n > 18 || n > 1 && b[start] == '0' { // leading zeros are invalid JSON
		return 0, i, false
	}
	if negative {
		v = -v
	}
	return v, Blanks(b, i), true
}

// ones has a 1 in each of its eight bytes.
const ones = 0x0101010101010101

// scanPlain parses integers at b[i:] that have one to eight digits, as token ids do, and
// are followed by "," or ", ". It returns the position after the last of them, and leaves
// other integers and all errors to ScanInt.
//
// It first marks the commas in 64 bytes at a time, so that finding the end of one integer
// does not depend on the previous one. This takes two thirds of the time of going digit by
// digit (BenchmarkBody).
func scanPlain(b []byte, i int, into []int64) (ints []int64, next int) {
	for block := i; block >= 8 && len(b)-block >= 64; block += 64 {
		p := (*[72]byte)(b[block-8:]) // an integer may begin in the previous block
		for marks := commas((*[64]byte)(p[8:])); marks != 0; marks &= marks - 1 {
			at := bits.TrailingZeros64(marks) & 63
			if b[i] == ' ' {
				i++
			}
			n := uint(block + at - i) // number of digits before the comma
			digits := binary.LittleEndian.Uint64(p[at:]) ^ '0'*ones
			digits >>= (64 - 8*n) & 63 // removes the bytes before them
			odd := (digits + (0x80-10)*ones | digits) & (0x80 * ones)
			// The last condition finds leading zeros.
			if n < 1 || n > 8 || odd != 0 || p[at+8] != ',' || byte(digits) == 0 && n > 1 {
				return into, i
			}
			into = append(into, eightDigits(digits<<((64-8*n)&63)))
			i = block + at + 1
		}
	}
	return into, i
}

// commas returns a bit mask of the commas, and of other bytes that are neither digits nor
// spaces.
func commas(b *[64]byte) uint64 {
	return commas8(b[:]) | commas8(b[8:])<<8 | commas8(b[16:])<<16 | commas8(b[24:])<<24 |
		commas8(b[32:])<<32 | commas8(b[40:])<<40 | commas8(b[48:])<<48 | commas8(b[56:])<<56
}

// commas8 does the same for eight bytes. A comma has the fourth bit set and the fifth
// clear; digits have the fifth set, and a space has neither.
func commas8(b []byte) uint64 {
	x := binary.LittleEndian.Uint64(b)
	return x &^ (x >> 1) & (0x08 * ones) >> 3 * 0x0102040810204080 >> 56 // collects one bit of each byte
}

// eightDigits converts eight digits to a number. Each is in a byte of its own, the most
// significant one first in memory.
func eightDigits(x uint64) int64 {
	x = x * (10<<8 + 1) >> 8 & 0x00ff00ff00ff00ff    // four numbers of two digits
	x = x * (100<<16 + 1) >> 16 & 0x0000ffff0000ffff // two numbers of four digits
	return int64(x * (10_000<<32 + 1) >> 32)
}

// Expect skips word and the white space after it.
func Expect(b []byte, i int, word string) (int, bool) {
	if len(b)-i < len(word) || string(b[i:i+len(word)]) != word {
		return i, false
	}
	return Blanks(b, i+len(word)), true
}

// blanks is the white space of JSON.
const blanks = " \t\n\r"

func Blanks(b []byte, i int) int {
	for i < len(b) && (b[i] == ' ' || b[i] == '\t' || b[i] == '\n' || b[i] == '\r') {
		i++
	}
	return i
}
