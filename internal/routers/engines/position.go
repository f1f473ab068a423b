package engines

import (
	"hash/maphash"
	"math/bits"
)

// promptPosition identifies a prefix of a prompt, for one tenant and LoRA adapter.
type promptPosition struct {
	prefixHash uint64 // rolling hash of the tokens in the prefix
	scope      uint64 // hash of the LoRA adapter and the cache salt, or unknownScope
	numTokens  int    // length of the prefix
}

// unknownScope is the scope of the blocks in tierConnector, whose events name neither a tenant nor a LoRA adapter.
const unknownScope = 0

// promptStart returns the position before the first token of a prompt with the given LoRA adapter and cache salt.
func (idx *index) promptStart(lora, salt string) promptPosition {
	return promptPosition{
		prefixHash: maphash.String(idx.seed, ""),
		scope:      maphash.String(idx.seed, salt) ^ maphash.Comparable(idx.seed, [2]string{lora, salt})>>32,
	}
}

// sameTenant compares the upper halves of two scopes, which depend only on the cache salt.
func sameTenant(a, b uint64) bool { return a>>32 == b>>32 }

// advance returns the position that results from appending tokens to the prefix p.
func (p promptPosition) advance(tokens []uint32) promptPosition {
	for _, token := range tokens {
		p.prefixHash = extendHash(p.prefixHash, token)
	}
	p.numTokens += len(tokens)
	return p
}

// blockKey returns the key in index.blocks of the block that has blockSize tokens and ends at p.
func (p promptPosition) blockKey(blockSize int) uint64 {
	const goldenRatio = 0x9e3779b97f4a7c15 // spreads small block sizes over all 64 bits
	return p.prefixHash ^ p.scope ^ uint64(blockSize)*goldenRatio
}

// extendHash returns the rolling hash of a prefix after one more token. It uses wyhash's multiply-and-fold step, which
// is fast but not cryptographic.
func extendHash(prefixHash uint64, token uint32) uint64 {
	high, low := bits.Mul64(prefixHash^0xa0761d6478bd642f, uint64(token)^0xe7037ed1a0b428db)
	return high ^ low
}
