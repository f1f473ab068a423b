package wire

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// tokenArray is the position of a valid token_ids value in the body.
type tokenArray struct {
	span
	// usable is true if the array is not empty and all its IDs fit into 32 bits. LMCache accepts any integers, but
	// ignores other arrays.
	usable bool
}

// tokenSource is an entry that can supply a chunk's token IDs.
type tokenSource struct {
	batch  int  // index of the batch in the body
	hash   span // in scanner.sourceHashes
	tokens span
	parent span
	offset int64
}

// repeats reports whether the text at offset i repeats an earlier array, which saves validating it.
func (s *scanner) repeats(i int, earlier tokenArray) bool {
	return earlier.end > 0 && bytes.HasPrefix(s.body[i:], s.body[earlier.start:earlier.end])
}

// scanTokenArray validates a token_ids value.
func (s *scanner) scanTokenArray(i int) (a tokenArray, next int, ok bool) {
	if bytes.HasPrefix(s.body[i:], []byte("[]")) {
		return tokenArray{}, rest.Blanks(s.body, i+2), true
	}
	if end, ok := skipCompactIDs(s.body, i); ok {
		return tokenArray{span{i, end}, true}, rest.Blanks(s.body, end), true
	}
	ids, next, ok := s.scanTokenIDs(i)
	return tokenArray{span{i, next}, len(ids) > 0}, next, ok
}

// scanTokenIDs decodes a token_ids value. The IDs are empty unless they are usable, and valid until the next call.
func (s *scanner) scanTokenIDs(i int) (ids []uint32, next int, ok bool) {
	s.rawIDs, next, ok = rest.ScanInts(s.body, i, s.rawIDs[:0])
	if !ok {
		var v rest.Value
		if v, next, ok = s.coerce(i, &entryFields[entryTokens]); !ok || v.OverflowsInt64() {
			return nil, next, ok
		}
		s.rawIDs = append(s.rawIDs[:0], v.Ints...)
	}
	var invalidAt int
	if s.tokens, invalidAt = rest.TokenIDs(s.rawIDs, s.tokens[:0]); invalidAt >= 0 {
		return nil, next, true
	}
	return s.tokens, next, true
}

// addTokenIDs decodes the token IDs that wantTokens selects into the Contents of their batches.
func (s *scanner) addTokenIDs(batches []directory.Batch, wantTokens func(hash []byte) bool) {
	var packer tokenPacker
	for _, source := range s.tokenSources {
		hash := s.sourceHashes[source.hash.start:source.hash.end]
		if !wantTokens(hash) {
			continue
		}
		ids, _, _ := s.scanTokenIDs(source.tokens.start)
		b := &batches[source.batch]
		parent := s.body[source.parent.start:source.parent.end]
		b.Contents = append(b.Contents, packer.pack(hash, source.offset, ids, parent))
	}
}

// tokenPacker packs the token IDs of successive chunks into few allocations.
type tokenPacker struct{ arena []byte }

// maxArenaBytes is the size up to which the successive arenas of a tokenPacker double.
const maxArenaBytes = 32 << 10

// pack returns a copy of a chunk's hash and token IDs. offset is the position of the first token in the prompt, or
// -1 if unknown. parent is the JSON value of parent_hash_hex, or empty. It is only a hint that is verified later, so
// an invalid value is ignored, as LMCache ignores it.
func (p *tokenPacker) pack(hash []byte, offset int64, tokens []uint32, parent []byte) directory.ChunkTokens {
	c := directory.ChunkTokens{Offset: offset}
	if need := len(hash) + 4*len(tokens) + 4; cap(p.arena)-len(p.arena) < need {
		// Most reports have only a few new chunks, so the first arena is small.
		size := min(max(2*cap(p.arena), 2*need), maxArenaBytes)
		p.arena = make([]byte, 0, max(size, need))
	}
	start := len(p.arena)
	p.arena = append(p.arena, hash...)
	p.arena, c.Width = directory.PackTokens(p.arena, tokens)
	added := p.arena[start:len(p.arena):len(p.arena)]
	c.Hash = added[:len(hash):len(hash)]
	c.Packed = added[len(hash):]
	if len(parent) > 2 && len(parent) <= 2+hex.EncodedLen(chunks.MaxHash) && parent[0] == '"' {
		if decoded, err := hex.AppendDecode(nil, parent[1:len(parent)-1]); err == nil {
			c.Parent = decoded
		}
	}
	return c
}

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
			n := bits.TrailingZeros64(terminators) / 8
			return at + n + 1, b[at+n] == ']' && suspect<<(56-8*n) == 0
		}
		if suspect != 0 {
			break
		}
		carry = nonDigits >> 56
		digits = bits.LeadingZeros64(nonDigits) / 8
	}
	return i, false
}
