package wire

import (
	"encoding/binary"
	"math/bits"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// Masks for processing eight characters at a time in one uint64 (SWAR).
const (
	lowBits  = 0x0101010101010101 // the low bit of each byte; c * lowBits repeats the byte c eight times
	highBits = 0x80 * lowBits     // the high bit of each byte
)

// nonZeroBytes returns a mask with the high bit set in each byte of x that is not 0.
func nonZeroBytes(x uint64) uint64 { return ((x&^highBits + 0x7f*lowBits) | x) & highBits }

// nonDigitBytes returns a mask with the high bit set in each byte of x that is not an ASCII digit.
func nonDigitBytes(x uint64) uint64 {
	x ^= '0' * lowBits
	return ((x&^highBits + (0x80-10)*lowBits) | x) & highBits
}

// skipTokenIDs consumes an unwanted array of token IDs and the whitespace after it, and verifies that all elements
// are integers. A compact array of IDs with up to seven digits is checked eight bytes at a time; any other array is
// parsed.
func (s *scanner) skipTokenIDs(i int) (next int, ok bool) {
	b := s.body
	if i >= len(b) || b[i] != '[' {
		return i, false
	}
	// Each mask below has the high bit set in the bytes that it selects.
	carry := uint64(0x80) // selects the word's first byte if the preceding byte is not a digit
	for at := i + 1; len(b)-at >= 8; at += 8 {
		word := binary.LittleEndian.Uint64(b[at:])
		nonDigits := nonDigitBytes(word)
		numberStarts := nonDigits<<8 | carry
		zeros := highBits &^ nonZeroBytes(word^'0'*lowBits)
		suspect := numberStarts & (nonDigits | zeros) // an empty element, a leading zero, or the ID 0
		if terminators := nonDigits & nonZeroBytes(word^','*lowBits); terminators != 0 {
			n := bits.TrailingZeros64(terminators) / 8
			if b[at+n] == ']' && suspect<<(56-8*n) == 0 {
				return rest.Blanks(b, at+n+1), true
			}
			break
		}
		if suspect != 0 || nonDigits == 0 {
			break
		}
		carry = nonDigits >> 56
	}
	s.rawIDs, next, ok = rest.ScanInts(b, i, s.rawIDs[:0])
	return next, ok
}
