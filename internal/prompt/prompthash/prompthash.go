// Package prompthash identifies prompts without a hash profile, for the marks that the executor writes and lookups
// read. Its results are stored, so they must not change.
package prompthash

import (
	"crypto/sha256"
	"encoding/binary"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// HeadTokens is the smallest chunk size in LMCache's examples. Prompts that differ within it share no chunk.
const HeadTokens = 8

// Head returns the registry.Mark.Head of a prompt.
func Head(tokens []lmcache.Token) uint64 {
	return Sum(lmcache.EncodeTokens(tokens[:min(HeadTokens, len(tokens))]))
}

// Sum returns the hash of a whole prompt.
func Sum(prompt *lmcache.EncodedTokens) uint64 {
	sum := sha256.Sum256(prompt.Bytes())
	return binary.LittleEndian.Uint64(sum[:])
}
