package engines

import (
	"encoding/binary"
	"maps"
	"math/rand/v2"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// mediumOfTier holds the medium by which events refer to each local tier.
var mediumOfTier = [numLocalTiers]string{"GPU", "CPU", "DISK"}

// modelEngine is the reference model of an engine. It applies the events of each operation to an index, and also tracks
// its own contents in plain maps. A block is identified by the prefixKey of the prompt up to the block's end.
type modelEngine struct {
	index     *index
	cache     *rankCache
	blockSize int                                  // tokens per GPU block
	hashes    map[string]uint64                    // engine hash of every block that the engine has ever named
	contents  [numLocalTiers]map[string]modelBlock // the blocks in each tier
}

// modelBlock is a block in one tier of a modelEngine.
type modelBlock struct {
	size     int // number of tokens
	refCount int // exceeds 1 if several requests have computed the block
}

func newModelEngine(idx *index, address string, blockSize int) *modelEngine {
	m := &modelEngine{
		index:     idx,
		cache:     idx.addCache(&pod{address: address}),
		blockSize: blockSize,
		hashes:    map[string]uint64{},
	}
	for t := range m.contents {
		m.contents[t] = map[string]modelBlock{}
	}
	return m
}

// prefixKey converts token IDs into a map key.
func prefixKey(prefix []uint32) string {
	key := make([]byte, 0, 64)
	for _, token := range prefix {
		key = binary.LittleEndian.AppendUint32(key, token)
	}
	return string(key)
}

// publish applies one batch of events to the index, without updating the model.
func (m *modelEngine) publish(events ...kvevents.Event) {
	m.index.applyBatch(m.cache, &kvevents.Batch{Events: events})
}

// engineHash returns the engine's hash for the last block of a prefix.
func (m *modelEngine) engineHash(prefix []uint32) uint64 {
	key := prefixKey(prefix)
	if m.hashes[key] == 0 {
		m.hashes[key] = uint64(len(m.hashes)+1) * 1000003
	}
	return m.hashes[key]
}

// isOnGPU reports whether the last block of a prefix is in the model's GPU tier.
func (m *modelEngine) isOnGPU(prefix []uint32) bool {
	return m.contents[tierGPU][prefixKey(prefix)].refCount > 0
}

// addReference adds the last block of a prefix to a tier of the model. It replaces a block of another size.
func (m *modelEngine) addReference(prefix []uint32, t tier, size int) {
	key := prefixKey(prefix)
	b := m.contents[t][key]
	if b.size != size {
		b = modelBlock{size: size}
	}
	b.refCount++
	m.contents[t][key] = b
}

// store stores the blocks of a prompt that follow its cached GPU prefix, in one event.
func (m *modelEngine) store(prompt []uint32) {
	start := 0
	for start+m.blockSize <= len(prompt) && m.isOnGPU(prompt[:start+m.blockSize]) {
		start += m.blockSize
	}
	m.storeFrom(prompt, start)
}

// storeFrom stores the blocks of a prompt from the token offset start on, even if the GPU already has them. An engine
// does this if concurrent requests compute the same blocks.
func (m *modelEngine) storeFrom(prompt []uint32, start int) {
	end := len(prompt) / m.blockSize * m.blockSize
	if start >= end {
		return
	}
	e := kvevents.Event{Kind: kvevents.Stored, BlockSize: m.blockSize, Tokens: prompt[start:end], Medium: "GPU"}
	if start > 0 {
		e.Parent = m.engineHash(prompt[:start])
		e.HasParent = true
	}
	for blockEnd := start + m.blockSize; blockEnd <= end; blockEnd += m.blockSize {
		e.Hashes = append(e.Hashes, m.engineHash(prompt[:blockEnd]))
		m.addReference(prompt[:blockEnd], tierGPU, m.blockSize)
	}
	m.publish(e)
}

// offload copies the last block of a prefix from the GPU to tier t, as a block of the given size. It does nothing if
// the GPU lacks the block, or if the prefix is not a multiple of the size.
func (m *modelEngine) offload(prefix []uint32, t tier, size int) {
	if !m.isOnGPU(prefix) || len(prefix)%size != 0 {
		return
	}
	m.addReference(prefix, t, size)
	m.publish(kvevents.Event{
		Kind: kvevents.Stored, BlockSize: size, Hashes: []uint64{m.engineHash(prefix)}, Medium: mediumOfTier[t],
	})
}

// remove removes one reference to the last block of a prefix from tier t.
func (m *modelEngine) remove(prefix []uint32, t tier) {
	key := prefixKey(prefix)
	if b := m.contents[t][key]; b.refCount > 1 {
		b.refCount--
		m.contents[t][key] = b
	} else {
		delete(m.contents[t], key)
	}
	m.publish(removal(mediumOfTier[t], m.engineHash(prefix)))
}

// clearAll empties all tiers.
func (m *modelEngine) clearAll() {
	m.publish(kvevents.Event{Kind: kvevents.Cleared})
	for t := range m.contents {
		clear(m.contents[t])
	}
}

// modelPrefixes computes the cached prefixes of a prompt from the model, by brute force.
func (m *modelEngine) modelPrefixes(prompt []uint32) (prefixes tierPrefixes) {
	for t := range prefixes {
		for extended := true; extended; {
			extended = false
			for _, blocks := range m.contents[:t+1] {
				for end := 1; end <= len(prompt); end++ {
					size := blocks[prefixKey(prompt[:end])].size
					if size > 0 && end > prefixes[t] && end-size <= prefixes[t] {
						prefixes[t] = end
						extended = true
					}
				}
			}
		}
	}
	return prefixes
}

// indexedPrefixes returns the engine's cached prefixes for a query, according to the index.
func (m *modelEngine) indexedPrefixes(q routers.Query) tierPrefixes {
	var l lookup
	m.index.matchPrompt(&q, &l)
	return l.prefixes[m.cache.id]
}

// Engines with different block sizes store, offload and remove blocks at random.
func TestIndex_AgreesWithReferenceModel(t *testing.T) {
	for seed := range uint64(20) {
		rnd := rand.New(rand.NewPCG(seed, 1))
		idx := newIndex(1<<30, nil)
		engines := []*modelEngine{
			newModelEngine(idx, "a", 2), newModelEngine(idx, "b", 2),
			newModelEngine(idx, "c", 4), newModelEngine(idx, "d", 3),
		}
		randomPrompt := func() []uint32 {
			prompt := make([]uint32, rnd.IntN(25))
			for i := range prompt {
				prompt[i] = uint32(i * rnd.IntN(2) * rnd.IntN(2)) // mostly 0, so that prompts often share a prefix
			}
			return prompt
		}
		for step := range 300 {
			engine := engines[rnd.IntN(len(engines))]
			prompt := randomPrompt()
			wholeBlocks := prompt[:len(prompt)/engine.blockSize*engine.blockSize]
			switch rnd.IntN(9) {
			case 0, 1, 2, 3:
				engine.store(prompt)
			case 4:
				engine.offload(wholeBlocks, tierCPU, engine.blockSize*(1+rnd.IntN(2)))
			case 5:
				engine.offload(wholeBlocks, tierDisk, engine.blockSize)
			case 6:
				engine.remove(wholeBlocks, tier(rnd.IntN(int(numLocalTiers))))
			case 7:
				if rnd.IntN(10) == 0 {
					engine.clearAll()
				}
			case 8:
				engine.storeFrom(prompt, 0)
			}
			q := routers.Query{Tokens: randomPrompt()}
			for _, engine := range engines {
				if got, want := engine.indexedPrefixes(q), engine.modelPrefixes(q.Tokens); got != want {
					t.Fatalf("seed %d, engine %s: got prefixes %v for prompt %v, want %v",
						seed, engine.cache.pod.address, got, q.Tokens, want)
				}
			}
			if step%20 == 0 {
				checkInvariants(t, idx)
			}
		}
		for _, engine := range engines {
			idx.removeCache(engine.cache)
		}
		if len(idx.blocks)+idx.numCopies+len(idx.blockSizes) > 0 || idx.lru.newer != &idx.lru {
			t.Fatalf("seed %d: got %d blocks and %d copies after all caches were removed, want an empty index",
				seed, len(idx.blocks), idx.numCopies)
		}
	}
}

// checkInvariants fails the test if the index's maps, LRU list and counters disagree with each other.
func checkInvariants(t *testing.T, idx *index) {
	t.Helper()
	numBlocks, numCopies := 0, 0
	numChildren := map[*block]int{}
	blocksBySize := map[int]int{}
	for b := idx.lru.newer; b != &idx.lru; b = b.newer {
		numBlocks++
		if idx.blocks[b.end.blockKey(b.size)] != b {
			t.Fatal("got a block in the LRU list that is not in index.blocks")
		}
		if b.parent != nil {
			numChildren[b.parent]++
		}
		blocksBySize[b.size]++
		numCopies += len(b.copies)
		for _, bc := range b.copies {
			if idx.caches[bc.cacheID].blocks[bc.tier][bc.engineHash] != b {
				t.Fatalf("got copy %+v, which its cache does not map to the block", bc)
			}
		}
	}
	for _, b := range idx.blocks {
		if b.numChildren != numChildren[b] {
			t.Fatalf("got numChildren %d, want %d", b.numChildren, numChildren[b])
		}
		if b.numChildren+len(b.copies) == 0 {
			t.Fatal("got a block without children and copies, want it to be deleted")
		}
	}
	if len(idx.blocks) != numBlocks {
		t.Fatalf("got %d blocks in index.blocks, want %d as in the LRU list", len(idx.blocks), numBlocks)
	}

	numHashes := 0
	for _, c := range idx.caches {
		if c == nil {
			continue
		}
		for _, blocks := range c.blocks {
			numHashes += len(blocks)
		}
	}
	if idx.numCopies != numCopies || numHashes != numCopies {
		t.Fatalf("got numCopies %d and %d engine hashes, want %d of each", idx.numCopies, numHashes, numCopies)
	}

	countedBySize := map[int]int{}
	for _, s := range idx.blockSizes {
		countedBySize[s.size] = s.numBlocks
	}
	if !maps.Equal(countedBySize, blocksBySize) {
		t.Fatalf("got block counts %v by size, want %v", countedBySize, blocksBySize)
	}
}
