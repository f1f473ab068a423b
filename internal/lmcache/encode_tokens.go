package lmcache

import (
	"encoding/binary"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
)

// EncodedTokens is a prompt in MessagePack, which takes about four bytes per token. The messages to all ranks can share
// it. It is immutable.
type EncodedTokens struct {
	count int
	bytes []byte
}

// EncodeTokens encodes a prompt. The result does not refer to tokens.
func EncodeTokens(tokens []Token) *EncodedTokens {
	return &EncodedTokens{len(tokens), appendTokens(nil, tokens)}
}

// Bytes returns what Token.Append yields for each token in turn. The caller must not change it.
func (e *EncodedTokens) Bytes() []byte { return e.bytes }

// Len returns the number of tokens.
func (e *EncodedTokens) Len() int { return e.count }

// Prefix returns the first n tokens, or all if there are fewer. It copies nothing.
func (e *EncodedTokens) Prefix(n int) *EncodedTokens {
	if n >= e.count {
		return e
	}
	end := 0
	for range n {
		end += 1 + payloadSize(e.bytes[end])
	}
	return &EncodedTokens{n, e.bytes[:end]}
}

// ReplacePrefix returns a copy of the prompt whose first tokens are head, which must not be longer than the prompt.
func (e *EncodedTokens) ReplacePrefix(head []Token) *EncodedTokens {
	rest := e.bytes[len(e.Prefix(len(head)).bytes):]
	return &EncodedTokens{e.count, slices.Concat(appendTokens(nil, head), rest)}
}

// AppendIDs appends the tokens to dst. ok is false if one is above 2^63-1.
func (e *EncodedTokens) AppendIDs(dst []int64) (ids []int64, ok bool) {
	dst = slices.Grow(dst, e.count)
	for b := e.bytes; len(b) > 0; {
		// As in appendTokens, the two usual formats share a path without a branch. wide is 0 for a uint16, and 1 for a
		// uint32.
		if wide := uint(b[0]) - formatUint16; wide <= 1 && len(b) >= 5 {
			excessBits := (16 - 16*wide) & 31 // The mask spares the compiler a check of the shift count.
			dst = append(dst, int64(binary.BigEndian.Uint32(b[1:])>>excessBits))
			b = b[3+2*wide:]
			continue
		}
		size := payloadSize(b[0])
		id := int64(int8(b[0])) // Without a payload, the first byte is the integer.
		if size > 0 {
			var payload [8]byte
			copy(payload[:], b[1:1+size])
			bits := binary.BigEndian.Uint64(payload[:])
			unused := 64 - 8*size
			if b[0] >= formatInt8 {
				id = int64(bits) >> unused
			} else {
				id = int64(bits >> unused)
				if id < 0 {
					return dst, false
				}
			}
		}
		dst = append(dst, id)
		b = b[1+size:]
	}
	return dst, true
}

// MessagePack has four unsigned and then four signed integer formats, with payloads of 1, 2, 4 and 8 bytes.
const formatUint8, formatUint16, formatInt8, formatInt64 = 0xcc, 0xcd, 0xd0, 0xd3

// payloadSize returns the number of bytes that follow the first byte of an integer.
func payloadSize(first byte) int {
	if first < formatUint8 || first > formatInt64 {
		return 0
	}
	return 1 << (first & 3) // The low two bits are the format's position among its four.
}

// roomAfterTokens is enough for the fields that follow a message's tokens.
const roomAfterTokens = 16

// appendTokenArray appends an array of tokens. Unless prompt is nil, it takes their place.
func appendTokenArray(dst []byte, tokens []Token, prompt *EncodedTokens) []byte {
	if prompt == nil {
		return appendTokens(msgpack.AppendArray(dst, len(tokens)), tokens)
	}
	dst = msgpack.AppendArray(dst, prompt.count)
	return append(slices.Grow(dst, len(prompt.bytes)+roomAfterTokens), prompt.bytes...)
}

// appendTokens calls Token.Append for each token, with a fast path for the IDs of real vocabularies.
func appendTokens(dst []byte, tokens []Token) []byte {
	dst = slices.Grow(dst, 5*len(tokens)+roomAfterTokens)
	for i := range tokens {
		id := tokens[i].uint64()
		end := len(dst)
		if id <= math.MaxUint8 || id > math.MaxUint32 || cap(dst)-end < 8 {
			dst = tokens[i].Append(dst)
			continue
		}
		// IDs fall on both sides of 65,536 unpredictably, so the format is selected without a branch.
		// One store writes the format byte and, directly after it, the two or four bytes of the ID.
		wide := (math.MaxUint16 - id) >> 63 // 0 for a uint16, and 1 for a uint32
		format := formatUint16 + wide
		bitsAfterID := (40 - 16*wide) & 63
		binary.BigEndian.PutUint64(dst[end:end+8], format<<56|id<<bitsAfterID)
		dst = dst[:end+3+2*int(wide)]
	}
	return dst
}
