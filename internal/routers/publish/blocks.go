package publish

import (
	"bytes"
	"encoding/binary"
	"slices"
	"sync"

	"lukechampine.com/blake3"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/routers/publish/tree"
)

// engineBlockHasher returns a tree.BlockHasher that computes the same block hashes as vLLM, or nil if the pod map does
// not set vllm_hash. Dynamo needs these hashes if it also subscribes to the engine: it continues a match from
// the GPU into other tiers by looking for a child of the last GPU block.
func engineBlockHasher(m *podmap.Map) tree.BlockHasher {
	if m.EngineHash == "" {
		return nil
	}
	var h *lmcache.Hasher
	profile, err := lmcache.ParseProfile(m.EngineHash)
	if err == nil {
		h, err = profile.NewHasher(m.BlockSize)
	}
	if err != nil {
		panic("bug: invalid hash in the pod map: " + err.Error())
	}
	var unpacked []uint32
	var tokens []int64
	return func(parentDigest []byte, text routers.PackedTokens) (blockHashes []uint64, digest []byte) {
		unpacked = text.Append(unpacked[:0])
		tokens = tokens[:0]
		for _, id := range unpacked {
			tokens = append(tokens, int64(id))
		}
		h.Start(tokens, false)
		if parentDigest != nil {
			h.Continue(parentDigest)
		}
		blockHashes = make([]uint64, 0, len(tokens)/m.BlockSize)
		for _, _, ok := h.Next(); ok; _, _, ok = h.Next() {
			digest = h.Digest()
			blockHashes = append(blockHashes, binary.BigEndian.Uint64(digest[len(digest)-8:]))
		}
		return blockHashes, bytes.Clone(digest)
	}
}

// appendBlockHashes appends the hashes of all blocks of an item.
func appendBlockHashes(dst []uint64, item *tree.Item) []uint64 {
	if item.Names != nil {
		return append(dst, item.Names...)
	}
	return appendDerivedHashes(dst, item.Model, item.Salt, item.Hash, 0, item.Blocks)
}

// parentBlockHash returns the hash of the last block of an item's parent.
func parentBlockHash(item *tree.Item) uint64 {
	hashes := item.ParentNames
	if hashes == nil {
		hashes = appendDerivedHashes(nil, item.Model, item.Salt, item.Parent, item.ParentBlocks-1, item.ParentBlocks)
	}
	return hashes[len(hashes)-1]
}

// hashesPerDigest is the number of 8-byte block hashes that one 64-byte BLAKE3 digest yields.
const hashesPerDigest = 8

// hashInputs holds the buffers of appendDerivedHashes, which would otherwise escape to the heap.
var hashInputs = sync.Pool{New: func() any { return new([256]byte) }}

// appendDerivedHashes appends the hashes of the blocks [from, to) of a chunk. The hashes depend only on the
// arguments, so they are the same on all replicas and after a restart. A hash is never 0, which some routers
// treat as "no block".
func appendDerivedHashes(dst []uint64, model, salt, chunkHash string, from, to int) []uint64 {
	buffer := hashInputs.Get().(*[256]byte)
	defer hashInputs.Put(buffer)
	input := buffer[:0]
	for _, field := range []string{chunkHash, model, salt} {
		input = append(binary.AppendUvarint(input, uint64(len(field))), field...)
	}
	prefixLen := len(input)
	dst = slices.Grow(dst, to-from)
	for i := from; i < to; {
		input = binary.BigEndian.AppendUint32(input[:prefixLen], uint32(i/hashesPerDigest))
		digest := blake3.Sum512(input)
		for end := min((i/hashesPerDigest+1)*hashesPerDigest, to); i < end; i++ {
			dst = append(dst, max(binary.BigEndian.Uint64(digest[i%hashesPerDigest*8:]), 1))
		}
	}
	return dst
}
