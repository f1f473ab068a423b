package prompt

import (
	"crypto/sha256"
	"encoding/binary"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// HeadTokens is the smallest chunk size in LMCache's examples. Prompts that differ within it share no chunk.
const HeadTokens = 8

// HeadHash returns the registry.Mark.Head of a prompt.
func HeadHash(tokens []lmcache.Token) uint64 {
	return Hash(lmcache.EncodeTokens(tokens[:min(HeadTokens, len(tokens))]))
}

// Hash returns the hash of a whole prompt. The executor stores it in marks, so it must not change.
func Hash(prompt *lmcache.EncodedTokens) uint64 {
	sum := sha256.Sum256(prompt.Bytes())
	return binary.LittleEndian.Uint64(sum[:])
}
