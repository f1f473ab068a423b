package rest

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"slices"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/internal/prompt"
)

// ScanObject is a single-pass fast path for a JSON object in which the field names[intsField] is an array of
// integers, such as token IDs. It appends the integers to dst, and stores the text of each named field in values,
// at the index of its name.
//
// ok is false for invalid or unusual input, such as an escaped or repeated name; the caller then falls back to
// Document. Document accepts everything that ScanObject accepts. Neither limits the array: see Schema.CheckLengths.
//
// Cost: about 1 ns per byte.
func ScanObject(b []byte, names []string, intsField int, values [][]byte, dst []int64) (ints []int64, ok bool) {
	clear(values[:len(names)])
	if len(b) > presizeFromBytes { // Growing dst in steps would allocate five times its final size.
		dst = slices.Grow(dst, maxInts(b))
	}
	i, ok := Expect(b, Blanks(b, 0), "{")
	if ok {
		i, ok = ScanFields(b, i, 1, names, values, intsField, func(i int) (next int, ok bool) {
			dst, next, ok = ScanInts(b, i, dst)
			return next, ok
		})
	}
	return dst, ok && i == len(b)
}

// presizeFromBytes is the length of a JSON text above which its integers are counted first.
const presizeFromBytes = 64 << 10

// maxInts returns the capacity to reserve for the integers in a JSON text.
func maxInts(b []byte) int { return min(bytes.Count(b, []byte(","))+1, prompt.MaxTokens) }

// ScanFields scans the fields of an object for ScanObject, from the first name at b[i:] through the whitespace
// after the closing brace. depth is the nesting depth of the fields. The value of names[customField] is consumed by
// readCustom, which returns the offset after it. ok is false if a field's element of values is already set.
func ScanFields(b []byte, i, depth int, names []string, values [][]byte, customField int,
	readCustom func(i int) (next int, ok bool)) (next int, ok bool) {
	for more := true; more; i, more = Expect(b, i, ",") {
		if i >= len(b) || b[i] != '"' {
			return i, false
		}
		name := b[i+1:]
		name = name[:max(0, bytes.IndexByte(name, '"'))]
		if i, ok = Expect(b, i+1+len(name), `"`); ok {
			i, ok = Expect(b, i, ":")
		}
		start := i
		field := indexOfName(name, names)
		isRepeated := field >= 0 && values[field] != nil
		if !ok || !isPlainName(name) || isRepeated {
			return i, false
		}
		if field >= 0 && field == customField {
			i, ok = readCustom(i)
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

// indexOfName returns the index of name in names, or -1.
func indexOfName(name []byte, names []string) int {
	for i, n := range names {
		if string(name) == n {
			return i
		}
	}
	return -1
}

// isPlainName reports whether a field name is printable ASCII without escapes.
func isPlainName(name []byte) bool {
	for _, c := range name {
		if c < ' ' || c == '\\' || c >= utf8.RuneSelf {
			return false
		}
	}
	return true
}

// ScanInts appends the integers of the JSON array at b[i:] to dst, and skips the whitespace after the array. ok is
// false for invalid JSON and for elements other than integers of up to 18 digits.
func ScanInts(b []byte, i int, dst []int64) (ints []int64, next int, ok bool) {
	if i, ok = Expect(b, i, "["); !ok {
		return dst, i, false
	}
	if i < len(b) && b[i] == ']' {
		return dst, Blanks(b, i+1), true
	}
	dst, i = scanShortInts(b, i, dst)
	for i = Blanks(b, i); ; i = Blanks(b, i+1) {
		var v int64
		if v, i, ok = ScanInt(b, i); !ok || i >= len(b) {
			return dst, i, false
		}
		dst = append(dst, v)
		switch b[i] {
		case ',':
		case ']':
			return dst, Blanks(b, i+1), true
		default: // a float, or invalid JSON
			return dst, i, false
		}
	}
}

// ScanInt parses a JSON integer of up to 18 digits at b[i:], and skips the whitespace after it.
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
	n := i - start
	hasLeadingZero := n > 1 && b[start] == '0' // which is invalid JSON
	if n < 1 || n > 18 || hasLeadingZero {
		return 0, i, false
	}
	if negative {
		v = -v
	}
	return v, Blanks(b, i), true
}

// lowBits has the low bit of each byte set, so c * lowBits repeats the byte c eight times.
const lowBits = 0x0101010101010101

// scanShortInts parses integers at b[i:] that have one to eight digits, as token ids do, and
// are followed by "," or ", ". It returns the position after the last of them, and leaves
// other integers and all errors to ScanInt.
//
// It first marks the commas in 64 bytes at a time, so that finding the end of one integer
// does not depend on the previous one. This takes two thirds of the time of going digit by
// digit (BenchmarkBody).
func scanShortInts(b []byte, i int, dst []int64) (ints []int64, next int) {
	// The masks "& 63" change no valid result. They let the compiler omit bounds checks and checks of shift counts.
	for block := i; block >= 8 && len(b)-block >= 64; block += 64 {
		// The window is the block and the eight bytes before it, in which the block's first integer may begin.
		window := (*[72]byte)(b[block-8:])
		// Each iteration handles the lowest set bit of commas, and then clears it.
		for commas := commaMask64((*[64]byte)(window[8:])); commas != 0; commas &= commas - 1 {
			at := bits.TrailingZeros64(commas) & 63 // the comma's offset in the block
			if b[i] == ' ' {
				i++
			}
			n := uint(block + at - i) // number of digits before the comma

			// Load the eight bytes before the comma, convert ASCII digits to their values, and shift out the bytes
			// that precede the integer. Its first digit is then in the low byte.
			digits := binary.LittleEndian.Uint64(window[at:]) ^ '0'*lowBits
			digits >>= (64 - 8*n) & 63

			// Adding 0x80-10 sets the high bit of each byte that exceeds 9.
			nonDigits := (digits + (0x80-10)*lowBits | digits) & (0x80 * lowBits)
			if n < 1 || n > 8 || nonDigits != 0 || window[at+8] != ',' {
				return dst, i
			}
			if hasLeadingZero := byte(digits) == 0 && n > 1; hasLeadingZero {
				return dst, i
			}
			zeroPadded := digits << ((64 - 8*n) & 63)
			dst = append(dst, parseEightDigits(zeroPadded))
			i = block + at + 1
		}
	}
	return dst, i
}

// commaMask64 returns a mask in which bit i is set if b[i] is a comma. The bits of digits and spaces are clear, and
// those of other bytes are unspecified.
func commaMask64(b *[64]byte) uint64 {
	return commaMask8(b[:]) | commaMask8(b[8:])<<8 | commaMask8(b[16:])<<16 | commaMask8(b[24:])<<24 |
		commaMask8(b[32:])<<32 | commaMask8(b[40:])<<40 | commaMask8(b[48:])<<48 | commaMask8(b[56:])<<56
}

// commaMask8 is commaMask64 for the first eight bytes of b. It tests for bit 3 set and bit 4 clear, which is true
// of a comma and false of digits and spaces.
func commaMask8(b []byte) uint64 {
	x := binary.LittleEndian.Uint64(b)
	// The expression leaves 1 in each byte that passes the test, and 0 in the others. The multiplication then gathers
	// those eight bits in the top byte.
	return ((((x &^ (x >> 1)) & (0x08 * lowBits)) >> 3) * 0x0102040810204080) >> 56
}

// parseEightDigits converts eight decimal digit values, one per byte with the most significant in the low byte, to
// a number. Each step merges adjacent numbers in pairs, by adding the more significant one, times 10, 100 or 10,000,
// to its neighbor.
func parseEightDigits(x uint64) int64 {
	x = x * (10<<8 + 1) >> 8 & 0x00ff00ff00ff00ff    // four numbers of two digits
	x = x * (100<<16 + 1) >> 16 & 0x0000ffff0000ffff // two numbers of four digits
	return int64(x * (10_000<<32 + 1) >> 32)
}

// Expect consumes word at b[i:] and the whitespace after it, and returns the new offset. If word is not there,
// Expect returns i and false.
func Expect(b []byte, i int, word string) (int, bool) {
	if len(b)-i < len(word) || string(b[i:i+len(word)]) != word {
		return i, false
	}
	return Blanks(b, i+len(word)), true
}

// jsonWhitespace lists the whitespace characters of JSON.
const jsonWhitespace = " \t\n\r"

// Blanks returns the offset of the first byte at or after i that is not JSON whitespace.
func Blanks(b []byte, i int) int {
	for i < len(b) && isBlank(b[i]) {
		i++
	}
	return i
}

func isBlank(c byte) bool { return c == ' ' || c == '\t' || c == '\n' || c == '\r' }
