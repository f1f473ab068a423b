package prompts

import "github.com/kvctrl/kvctrl/internal/routers"

// hashBatchChunks is the number of chunks that Find hashes before it checks whether the prefix can continue.
const hashBatchChunks = 32

// Find has the results of Hash, Learn and Match, but s.Hashes may end soon after the cached prefix. Hashing takes most
// of a search's time, and Match reads nothing after the first chunk that is neither stored nor in an engine's GPU.
func (f *Finder) Find(ids []uint32, selector Selector, engines []routers.EnginePrefix, s *Search) error {
	h, err := f.For(f.ChunkSize())
	if err != nil {
		return err
	}
	end := len(ids)
	batchTokens := hashBatchChunks * min(h.ChunkSize(), len(ids)) // Old chunk sizes may be huge.
	// The prefix store also learns from the chunks after a miss.
	if !f.directory.Prefixes().WantsPrompts() {
		end = min(end, chunksInGPU(engines, h.ChunkSize())*h.ChunkSize()+batchTokens)
	}
	s.hash(h, ids[:end])

	if end < len(ids) {
		isCached := f.cachedIn(selector.Namespace)
		for end < len(ids) && isCached(s.lastHash()) {
			batch := ids[end:min(end+batchTokens, len(ids))]
			s.Hashes = h.HashesAfter(s.Hashes, s.lastHash(), batch)
			end += len(batch)
		}
	}
	f.Learn(selector.Namespace, ids[:end], s)
	f.Match(selector, engines, s)
	return nil
}

func (s *Search) lastHash() []byte { return s.Hashes[len(s.Hashes)-s.Width:] }

// chunksInGPU returns the longest GPU prefix of the engines, in whole chunks.
func chunksInGPU(engines []routers.EnginePrefix, chunkSize int) (longest int) {
	for i := range engines {
		longest = max(longest, engines[i].GPU/chunkSize)
	}
	return longest
}
