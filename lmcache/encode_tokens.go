package lmcache

import (
	"encoding/binary"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/internal/encoding/msgpack"
)

// EncodedTokens is a prompt with its MessagePack form, which the messages to all ranks can share. It is immutable.
type EncodedTokens struct {
	tokens []Token
	bytes  []byte
}

// EncodeTokens encodes a prompt, which must not change afterward.
func EncodeTokens(tokens []Token) *EncodedTokens {
	return &EncodedTokens{tokens, appendTokens(nil, tokens)}
}

// Bytes returns what Token.Append yields for each token in turn. The caller must not change it.
func (e *EncodedTokens) Bytes() []byte { return e.bytes }

// covers reports whether tokens is the slice that was encoded, or a prefix of it. e may be nil.
func (e *EncodedTokens) covers(tokens []Token) bool {
	return e != nil && len(tokens) > 0 && len(tokens) <= len(e.tokens) && &tokens[0] == &e.tokens[0]
}

// roomAfterTokens is enough for the fields that follow a message's tokens.
const roomAfterTokens = 16

// appendTokenArray appends an array of tokens, and copies their encoding from shared if it has them.
func appendTokenArray(dst []byte, tokens []Token, shared *EncodedTokens) []byte {
	dst = msgpack.AppendArray(dst, len(tokens))
	if !shared.covers(tokens) || len(tokens) < len(shared.tokens)/2 {
		return appendTokens(dst, tokens)
	}
	size := len(shared.bytes) - len(appendTokens(nil, shared.tokens[len(tokens):]))
	return append(slices.Grow(dst, size+roomAfterTokens), shared.bytes[:size]...)
}

// appendTokens calls Token.Append for each token, with a fast path for the IDs of real vocabularies.
func appendTokens(dst []byte, tokens []Token) []byte {
	dst = slices.Grow(dst, 5*len(tokens)+roomAfterTokens)
	for i := range tokens {
		id, end := tokens[i].uint64(), len(dst)
		if id <= math.MaxUint8 || id > math.MaxUint32 || cap(dst)-end < 8 {
			dst = tokens[i].Append(dst)
			continue
		}
		// IDs fall on both sides of 65,536 unpredictably, so the format is selected without a branch.
		wide := (math.MaxUint16 - id) >> 63
		binary.BigEndian.PutUint64(dst[end:end+8], (0xcd+wide)<<56|id<<((40-16*wide)&63))
		dst = dst[:end+3+2*int(wide)]
	}
	return dst
}
