package wire

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// tokenArray is the position of a valid token_ids value in the body.
type tokenArray struct {
	span
	// packed is the position of the IDs in scanner.packed, with width bytes each. It is empty unless the scanner keeps
	// token IDs, the array has any, and all fit into 32 bits. LMCache accepts any integers, but ignores other arrays.
	packed span
	width  int
}

// tokenSource is an entry that can supply a chunk's token IDs.
type tokenSource struct {
	batch  int  // index of the batch in the body
	hash   span // in scanner.sourceHashes
	tokens span // in scanner.packed
	width  int
	parent span
	offset int64
}

// repeats reports whether the text at offset i repeats an earlier array, which saves validating it.
func (s *scanner) repeats(i int, earlier tokenArray) bool {
	return earlier.end > 0 && bytes.HasPrefix(s.body[i:], s.body[earlier.start:earlier.end])
}

// scanTokenArray validates a token_ids value and, if the scanner keeps token IDs, packs them.
func (s *scanner) scanTokenArray(i int) (a tokenArray, next int, ok bool) {
	if bytes.HasPrefix(s.body[i:], []byte("[]")) {
		return tokenArray{}, rest.Blanks(s.body, i+2), true
	}
	if !s.keepTokens {
		if end, ok := skipCompactIDs(s.body, i); ok {
			return tokenArray{span: span{i, end}}, rest.Blanks(s.body, end), true
		}
	}
	ids, next, ok := s.scanTokenIDs(i)
	a.span = span{i, next}
	if s.keepTokens && len(ids) > 0 {
		start := len(s.packed)
		s.packed, a.width = directory.PackTokens(s.packed, ids)
		a.packed = span{start, len(s.packed)}
	}
	return a, next, ok
}

// scanTokenIDs decodes a token_ids value. The IDs are empty unless they are usable, and valid until the next call.
func (s *scanner) scanTokenIDs(i int) (ids []uint32, next int, ok bool) {
	if s.tokens, next, ok = appendCompactIDs(s.tokens[:0], s.body, i); ok {
		return s.tokens, rest.Blanks(s.body, next), true
	}
	s.rawIDs, next, ok = rest.ScanInts(s.body, i, s.rawIDs[:0])
	if !ok {
		var v rest.Value
		if v, next, ok = s.coerce(i, &entryFields[entryTokens]); !ok || v.OverflowsInt64() {
			return nil, next, ok
		}
		s.rawIDs = append(s.rawIDs[:0], v.Ints...)
	}
	var invalidAt int
	s.tokens, invalidAt = rest.TokenIDs(s.rawIDs, s.tokens[:0])
	if invalidAt >= 0 {
		return nil, next, true
	}
	return s.tokens, next, true
}

// addTokenIDs copies the token IDs that wantTokens selects into the Contents of their batches.
func (s *scanner) addTokenIDs(batches []directory.Batch, wantTokens func(hash []byte) bool) {
	wanted := s.tokenSources[:0]
	size := 0
	for _, source := range s.tokenSources {
		if wantTokens(source.hash.in(s.sourceHashes)) {
			wanted = append(wanted, source)
			size += source.hash.len() + source.tokens.len()
		}
	}
	arena := make([]byte, 0, size) // one allocation for all hashes and token IDs
	contents := make([]directory.ChunkTokens, len(wanted))
	keep := func(b []byte) []byte {
		arena = append(arena, b...)
		return slices.Clip(arena[len(arena)-len(b):])
	}
	for i, source := range wanted {
		contents[i] = directory.ChunkTokens{
			Hash: keep(source.hash.in(s.sourceHashes)), Offset: source.offset,
			Packed: keep(source.tokens.in(s.packed)), Width: source.width,
			Parent: claimedParent(source.parent.in(s.body)),
		}
		// The sources of a batch are adjacent, so its Contents is a range of contents, which now grows by one.
		b := &batches[source.batch]
		b.Contents = slices.Clip(contents[i-len(b.Contents) : i+1])
	}
}

// claimedParent decodes the JSON value of parent_hash_hex, which may be empty. The parent is only a hint that is
// verified later, so an invalid value is ignored, as LMCache ignores it.
func claimedParent(raw []byte) []byte {
	if len(raw) > 2 && len(raw) <= 2+hex.EncodedLen(chunks.MaxHash) && raw[0] == '"' {
		if decoded, err := hex.AppendDecode(nil, raw[1:len(raw)-1]); err == nil {
			return decoded
		}
	}
	return nil
}

// Masks for processing eight characters at a time in one uint64 (SWAR).
const (
	lowBits  = 0x0101010101010101 // the low bit of each byte; c * lowBits repeats the byte c eight times
	highBits = 0x80 * lowBits     // the high bit of each byte
)

// nonZeroBytes returns a mask with the high bit set in each byte of x that is not 0. Adding 0x7f to the low seven bits
// of a byte carries into its high bit unless they are all 0.
func nonZeroBytes(x uint64) uint64 { return ((x&^highBits + 0x7f*lowBits) | x) & highBits }

// nonDigitBytes returns a mask with the high bit set in each byte of x that is not an ASCII digit. The XOR maps the
// digits to 0 to 9, and the addition then carries into the high bit of any byte that is 10 or more.
func nonDigitBytes(x uint64) uint64 {
	x ^= '0' * lowBits
	return ((x&^highBits + (0x80-10)*lowBits) | x) & highBits
}

// appendCompactIDs decodes an array of integers with one to seven digits and without whitespace at b[i:], and returns
// the offset after it. ok is false for any other text, which may still be valid.
func appendCompactIDs(dst []uint32, b []byte, i int) (ids []uint32, end int, ok bool) {
	if i >= len(b) || b[i] != '[' {
		return dst, i, false
	}
	for at := i + 1; at <= len(b)-8; {
		// Each round decodes one number from the next eight characters. The first character is in the low byte.
		word := binary.LittleEndian.Uint64(b[at : at+8])
		digits := word ^ '0'*lowBits // turns the characters '0' to '9' into the values 0 to 9

		// This is a cheaper nonDigitBytes. Its sum may carry, but only past the first byte that is not a digit.
		nonDigits := (digits + (0x80-10)*lowBits | digits) & highBits
		const lastByte = 1 << 63 // always ends the number, which therefore has at most seven digits
		// numBits is eight times the number of digits. The mask rounds down to the start of the byte.
		numBits := uint(bits.TrailingZeros64(nonDigits|lastByte)) & 56
		hasLeadingZero := byte(digits) == 0 && numBits > 8
		if numBits == 0 || hasLeadingZero {
			break
		}

		// Shift out the text after the number, which pads it to eight digits with leading zeros. Each multiplication
		// then combines all pairs of neighbors at once.
		digits <<= (64 - numBits) & 63
		digits = digits * (10<<8 + 1) >> 8 & 0x00ff00ff00ff00ff    // four numbers of two digits
		digits = digits * (100<<16 + 1) >> 16 & 0x0000ffff0000ffff // two numbers of four digits
		dst = append(dst, uint32(digits*(10_000<<32+1)>>32))       // one number of eight digits
		at += int(numBits/8) + 1
		if terminator := byte(word >> numBits); terminator != ',' {
			return dst, at, terminator == ']'
		}
	}
	return dst, i, false
}

// maxCompactDigits is the length up to which every number fits into 32 bits.
const maxCompactDigits = 9

// skipCompactIDs checks, eight bytes at a time, that b[i:] starts with an array of small positive integers without
// whitespace, and returns the offset after it. ok is false for any other text, which may still be valid.
func skipCompactIDs(b []byte, i int) (end int, ok bool) {
	if i >= len(b) || b[i] != '[' {
		return i, false
	}
	// Each mask below has the high bit set in the bytes that it selects.
	carry := uint64(0x80) // selects the word's first byte if the preceding byte is not a digit
	digits := 0           // the number of digits at the end of the preceding word
	for at := i + 1; len(b)-at >= 8; at += 8 {
		word := binary.LittleEndian.Uint64(b[at:])
		nonDigits := nonDigitBytes(word)
		if nonDigits == 0 || digits+bits.TrailingZeros64(nonDigits)/8 > maxCompactDigits {
			break
		}
		numberStarts := nonDigits<<8 | carry
		zeros := highBits &^ nonZeroBytes(word^'0'*lowBits)
		suspect := numberStarts & (nonDigits | zeros) // an empty element, a leading zero, or the ID 0
		if terminators := nonDigits & nonZeroBytes(word^','*lowBits); terminators != 0 {
			// Byte n is neither a digit nor a comma, so it must close the array. The bytes after it do not count.
			n := bits.TrailingZeros64(terminators) / 8
			suspectInArray := suspect << (56 - 8*n)
			return at + n + 1, b[at+n] == ']' && suspectInArray == 0
		}
		if suspect != 0 {
			break
		}
		carry = nonDigits >> 56
		digits = bits.LeadingZeros64(nonDigits) / 8
	}
	return i, false
}
