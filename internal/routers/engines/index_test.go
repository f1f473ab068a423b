package engines

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// ampleMemory is an index size limit in bytes that these tests never reach.
const ampleMemory = 1 << 20

// tokenRange returns n consecutive token IDs, starting at first.
func tokenRange(first, n int) []uint32 {
	tokens := make([]uint32, n)
	for i := range tokens {
		tokens[i] = uint32(first + i)
	}
	return tokens
}

// wantPrefix checks the prefix length that the index has for a prompt of the default tenant, in one tier of an engine.
func wantPrefix(t *testing.T, when string, engine *modelEngine, prompt []uint32, inTier tier, want int) {
	t.Helper()
	if got := engine.indexedPrefixes(routers.Query{Tokens: prompt})[inTier]; got != want {
		t.Errorf("%s: got a %s prefix of %d tokens, want %d", when, mediumOfTier[inTier], got, want)
	}
}

func TestIndex_MatchesOnlyTheSameLoRAAdapterAndSalt(t *testing.T) {
	engine := newModelEngine(newIndex(ampleMemory, nil), "a", 4)
	prompt := tokenRange(1, 8)
	first := kvevents.Event{
		Kind: kvevents.Stored, Hashes: []uint64{1}, Tokens: prompt[:4], BlockSize: 4, LoRA: "l", Salt: "s",
	}
	// Only the first block of a prompt carries the salt.
	second := kvevents.Event{
		Kind: kvevents.Stored, Hashes: []uint64{2}, Tokens: prompt[4:], BlockSize: 4, LoRA: "l",
		Parent: 1, HasParent: true,
	}
	engine.publish(first, second)
	for _, test := range []struct {
		lora, salt string
		want       int
	}{
		{lora: "l", salt: "s", want: 8},
		{lora: "l"},
		{salt: "s"},
		{},
		{lora: "s", salt: "l"},
	} {
		got := engine.indexedPrefixes(routers.Query{Tokens: prompt, LoRA: test.lora, Salt: test.salt})[tierGPU]
		if got != test.want {
			t.Errorf("adapter %q and salt %q: got %d tokens, want %d", test.lora, test.salt, got, test.want)
		}
	}
}

func TestIndex_IgnoresBlocksFromTheFirstImageOn(t *testing.T) {
	engine := newModelEngine(newIndex(ampleMemory, nil), "a", 2)
	prompt := tokenRange(1, 8)
	withImage := kvevents.Event{
		Kind: kvevents.Stored, Hashes: []uint64{1, 2, 3}, Tokens: prompt[:6], BlockSize: 2, Other: 2,
	}
	afterImage := kvevents.Event{
		Kind: kvevents.Stored, Hashes: []uint64{4}, Tokens: prompt[6:], BlockSize: 2, Parent: 3, HasParent: true,
	}
	engine.publish(withImage, afterImage)
	wantPrefix(t, "with an image in the second block", engine, prompt, tierGPU, 2)
}

func TestIndex_IgnoresRemovalsOfSlidingWindowGroup(t *testing.T) {
	engine := newModelEngine(newIndex(ampleMemory, nil), "a", 2)
	prompt := tokenRange(1, 4)
	full := kvevents.Event{
		Kind: kvevents.Stored, Hashes: []uint64{1, 2}, Tokens: prompt, BlockSize: 2, Attention: "full_attention",
	}
	window := full
	window.Group = 1
	window.Attention = "sliding_window"
	engine.publish(full, window, kvevents.Event{Kind: kvevents.Removed, Hashes: []uint64{1}, Group: 1})
	wantPrefix(t, "after the window has moved past the first block", engine, prompt, tierGPU, 4)
}

func TestIndex_RemovesBlockWhenOneFullGroupLosesItsLastReference(t *testing.T) {
	idx := newIndex(ampleMemory, nil)
	engine := newModelEngine(idx, "a", 2)
	prompt := tokenRange(1, 4)
	for _, attention := range []string{"full_attention", "mla_attention", "sink_full_attention"} {
		group0 := kvevents.Event{
			Kind: kvevents.Stored, Hashes: []uint64{1, 2}, Tokens: prompt, BlockSize: 2, Attention: attention,
		}
		group1 := group0
		group1.Group = 1
		removeFromGroup1 := kvevents.Event{Kind: kvevents.Removed, Hashes: []uint64{2}, Group: 1}

		engine.publish(group0, group1, group0, group1)
		wantPrefix(t, attention+", stored twice", engine, prompt, tierGPU, 4)
		engine.publish(removeFromGroup1)
		wantPrefix(t, attention+", removed once", engine, prompt, tierGPU, 4)
		engine.publish(removeFromGroup1)
		wantPrefix(t, attention+", removed twice", engine, prompt, tierGPU, 2)

		idx.clearAllTiers(engine.cache)
		checkInvariants(t, idx)
	}
}

func TestIndex_RemoteBlocksCountForAllEnginesOfTheModel(t *testing.T) {
	idx := newIndex(ampleMemory, nil)
	publisher := newModelEngine(idx, "publisher", 2)
	peer := newModelEngine(idx, "peer", 2)
	otherModel := newModelEngine(idx, "other-model", 2)
	otherModel.cache.pod.model = "other"
	prompt := tokenRange(1, 6)
	peer.store(prompt[:2])
	publisher.publish(kvevents.Event{
		Kind: kvevents.Stored, Hashes: []uint64{7, 8, 9}, Tokens: prompt, BlockSize: 2, Medium: "STORAGE", Remote: true,
	})
	for engine, want := range map[*modelEngine]tierPrefixes{
		publisher:  {tierDisk: 6},
		peer:       {tierGPU: 2, tierCPU: 2, tierDisk: 6},
		otherModel: {},
	} {
		if got := engine.indexedPrefixes(routers.Query{Tokens: prompt}); got != want {
			t.Errorf("%s: got prefixes %v, want %v", engine.cache.pod.address, got, want)
		}
	}
	publisher.publish(kvevents.Event{Kind: kvevents.Removed, Hashes: []uint64{8}, Medium: "STORAGE", Remote: true})
	wantPrefix(t, "after the storage has removed the second block", peer, prompt, tierDisk, 2)
	checkInvariants(t, idx)
}

func TestIndex_GPUBlocksCountAfterEventGapOnlyOncePromptIsContinued(t *testing.T) {
	idx := newIndex(ampleMemory, nil)
	engine := newModelEngine(idx, "a", 2)
	systemPrompt := tokenRange(1, 8)
	otherPrompt := tokenRange(100, 6)
	engine.store(systemPrompt)
	engine.store(otherPrompt)
	engine.offload(otherPrompt, tierCPU, 2) // only the last block

	idx.handleEventGap(engine.cache)
	checkInvariants(t, idx)
	if got := engine.indexedPrefixes(routers.Query{Tokens: systemPrompt}); got != (tierPrefixes{}) {
		t.Errorf("after the gap: got prefixes %v, want none", got)
	}

	continued := append(slices.Clone(systemPrompt), 9, 9)
	engine.store(continued)
	checkInvariants(t, idx)
	wantPrefix(t, "the continued prompt", engine, continued, tierGPU, 10)
	wantPrefix(t, "a prompt that was not continued", engine, otherPrompt, tierDisk, 0)

	engine.remove(otherPrompt, tierGPU)
	engine.remove(continued[:2], tierGPU)
	checkInvariants(t, idx)
}

func TestIndex_EvictsOldSuffixesBeforeSharedPrefixAtMemoryLimit(t *testing.T) {
	const capacity = 100 // blocks with one copy each
	idx := newIndex(capacity*(blockBytes+copyBytes), nil)
	engine := newModelEngine(idx, "a", 2)
	systemPrompt := tokenRange(1, 20)
	for i := range 200 {
		engine.store(slices.Concat(systemPrompt, tokenRange(1000*(i+1), 40)))
		checkInvariants(t, idx)
		if got := idx.estimatedBytes(); got > idx.maxBytes {
			t.Fatalf("got %d bytes, want at most %d", got, idx.maxBytes)
		}
	}
	wantPrefix(t, "the shared prefix", engine, systemPrompt, tierGPU, 20)
	if len(idx.blocks) < capacity*9/10 || idx.counts.Forgotten == 0 {
		t.Errorf("got %d blocks and %d evictions, want at least %d blocks and some evictions",
			len(idx.blocks), idx.counts.Forgotten, capacity*9/10)
	}
}

// vLLM's own offloading can use blocks of LMCache's chunk size, but only vLLM's events have an attention type.
func TestIndex_DistinguishesConnectorFromOffloadingByAttentionType(t *testing.T) {
	engine := newModelEngine(newIndex(ampleMemory, nil), "a", defaultChunkSize)
	event := kvevents.Event{
		Kind: kvevents.Stored, Hashes: []uint64{1}, Tokens: tokenRange(1, defaultChunkSize),
		BlockSize: defaultChunkSize, Medium: "CPU", Attention: "full_attention",
	}
	engine.publish(event)
	if got := engine.cache.pod.publishedTiers; got != 0 {
		t.Errorf("after an offloading event: got published tiers %b, want none", got)
	}
	event.Attention = ""
	engine.publish(event)
	if got := engine.cache.pod.publishedTiers; got != routers.CPU {
		t.Errorf("after a connector event: got published tiers %b, want %b", got, routers.CPU)
	}
}

// fakePrefixStore records the chunks that it receives. The hash of a chunk is a printout of its whole prefix.
type fakePrefixStore struct {
	chunkSize int
	hashes    []string // one per call to Learn
}

func (s *fakePrefixStore) ChunkSize() int { return s.chunkSize }

func (s *fakePrefixStore) Learn(parent string, tokens []uint32) string {
	hash := parent + fmt.Sprint(tokens)
	s.hashes = append(s.hashes, hash)
	return hash
}

func TestIndex_PassesEachCompleteChunkToPrefixStoreOnce(t *testing.T) {
	const chunkSize = 8
	prompt := tokenRange(1, 40)
	fork := slices.Concat(prompt[:20], tokenRange(500, 20))
	for _, blockSize := range []int{1, 2, 4, 8, 10, 16} {
		store := &fakePrefixStore{chunkSize: chunkSize}
		idx := newIndex(ampleMemory, store)
		engine := newModelEngine(idx, "a", blockSize)
		engine.store(prompt[:blockSize])
		engine.store(prompt[:20])
		engine.store(prompt)
		engine.store(fork)
		newModelEngine(idx, "b", blockSize).store(prompt)

		wantHashes := map[string]bool{}
		for _, tokens := range [][]uint32{prompt, fork} {
			hash := ""
			for end := chunkSize; end <= len(tokens)/blockSize*blockSize; end += chunkSize {
				hash += fmt.Sprint(tokens[end-chunkSize : end])
				wantHashes[hash] = true
			}
		}
		slices.Sort(store.hashes)
		if want := slices.Sorted(maps.Keys(wantHashes)); !slices.Equal(store.hashes, want) {
			t.Errorf("block size %d: got chunks\n%q\nwant\n%q", blockSize, store.hashes, want)
		}
	}
}
