package promptkeys

import (
	"crypto/sha256"
	"encoding/binary"

	"github.com/kvctrl/kvctrl/lmcache"
)

// headTokens is the smallest chunk size in LMCache's examples. Prompts that differ within it share no chunk.
const headTokens = 8

// Head returns the registry.Mark.Head of a prompt.
func Head(tokens []lmcache.Token) uint64 { return HashTokens(tokens[:min(headTokens, len(tokens))]) }

// HashTokens identifies a prompt without a hash profile. It must not change, because its results are stored.
func HashTokens(tokens []lmcache.Token) uint64 {
	var buf []byte
	for _, t := range tokens {
		buf = t.Append(buf)
	}
	sum := sha256.Sum256(buf)
	return binary.LittleEndian.Uint64(sum[:])
}
