package publish

import (
	"bytes"
	"encoding/binary"

	"lukechampine.com/blake3"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
	"github.com/kvctrl/kvctrl/routers/publish/tree"
)

// engineNames returns what names blocks as vLLM's engines do, or nil if the map does not say how.
// Dynamo needs that if it hears both of an engine: where the blocks in the GPU end, it looks for
// one that says that it comes after the last of them.
func engineNames(m *podmap.Map) tree.Namer {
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
	var tokens []int64
	return func(before []byte, text routers.Text) (names []uint64, after []byte) {
		tokens = tokens[:0]
		for _, t := range text.Append(nil) {
			tokens = append(tokens, int64(t))
		}
		if h.Start(tokens, false); before != nil {
			h.Continue(before)
		}
		for _, _, ok := h.Next(); ok; _, _, ok = h.Next() {
			after = h.Digest()
			names = append(names, binary.BigEndian.Uint64(after[len(after)-8:]))
		}
		return names, bytes.Clone(after)
	}
}

// appendNames appends the names of a chunk's blocks.
func appendNames(dst []uint64, i *tree.Item) []uint64 {
	if i.Names != nil {
		return append(dst, i.Names...)
	}
	return appendBlocks(dst, i.Model, i.Salt, i.Hash, 0, i.Blocks)
}

// perSum is how many block hashes come from one sum.
const perSum = 8

// appendBlocks appends the names of blocks of a chunk. They follow from the chunk, so that every
// replica has the same, and one that starts anew, too. 0 means no block to some routers.
func appendBlocks(dst []uint64, model, salt, hash string, from, to int) []uint64 {
	var buffer [256]byte
	b := buffer[:0]
	for _, s := range []string{hash, model, salt} {
		b = append(binary.AppendUvarint(b, uint64(len(s))), s...)
	}
	text := len(b)
	for i := from; i < to; {
		b = binary.BigEndian.AppendUint32(b[:text], uint32(i/perSum))
		sum := blake3.Sum512(b)
		for end := min((i/perSum+1)*perSum, to); i < end; i++ {
			dst = append(dst, max(binary.BigEndian.Uint64(sum[i%perSum*8:]), 1))
		}
	}
	return dst
}
