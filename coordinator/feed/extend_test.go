package feed

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// scatteredChunk is one chunk of a prompt, stored for one variant in one place.
type scatteredChunk struct {
	variant int // an index in the test's list of variants
	place   string
	chunk   int
}

// scatteredPrompt is the reference model: the set of chunks that are stored.
type scatteredPrompt map[scatteredChunk]bool

// extend returns how many tokens an engine that has gpuTokens can use, if it loads from the given places. All chunks
// that it loads must belong to the same variant.
func (held scatteredPrompt) extend(gpuTokens int, variants []int, places []string) int {
	longest := gpuTokens
	for _, variant := range variants {
		chunk := gpuTokens / size
		hasChunk := func(place string) bool { return held[scatteredChunk{variant, place, chunk}] }
		for slices.ContainsFunc(places, hasChunk) {
			chunk++
		}
		longest = max(longest, chunk*size)
	}
	return longest
}

// TestFindAndExtend_AgreesWithReferenceModel scatters the chunks of a prompt over tiers, pools, tenants and variants,
// and compares each engine's prefix with a chunk-by-chunk search.
func TestFindAndExtend_AgreesWithReferenceModel(t *testing.T) {
	const numChunks = 6
	ids := prompt(1, numChunks)
	variants := []map[string]string{nil, {"revision": "a"}, {"revision": "b", "kv_dtype": "f16"}}
	requests := []struct {
		tags     map[string]string
		variants []int // those that the tags select
	}{
		{tags: nil, variants: []int{0, 1, 2}},
		{tags: map[string]string{"revision": "a"}, variants: []int{1}},
		{tags: map[string]string{"kv_dtype": "f16"}, variants: []int{2}},
	}
	places := []string{"a/l1", "a/fs", "b/l1", "b/fs", "s3", "gcs"}
	locations := map[string]location{
		"a/l1": {server: "a"},
		"a/fs": {server: "a", l2: "fs"},
		"b/l1": {server: "b"},
		"b/fs": {server: "b", l2: "fs"},
		"s3":   {server: "b", l2: "s3", shared: true},
		"gcs":  {server: "a", l2: "gcs", shared: true},
	}
	l1Of := map[string][]string{"a": {"a/l1"}, "b": {"b/l1"}}
	placesOf := map[string][]string{"a": {"a/l1", "a/fs", "s3", "gcs"}, "b": {"b/l1", "b/fs", "s3"}}

	for seed := range uint64(150) {
		rnd := rand.New(rand.NewPCG(seed, 1))
		f := newFleetWithDecoys(t, ids)
		held := scatteredPrompt{}
		for range rnd.IntN(60) {
			c := scatteredChunk{
				variant: rnd.IntN(len(variants)), place: places[rnd.IntN(len(places))], chunk: rnd.IntN(numChunks),
			}
			held[c] = true
			at := locations[c.place]
			at.model = "m"
			at.tags = variants[c.variant]
			f.report(at, directory.Store, ids[:(c.chunk+1)*size], c.chunk)
		}
		if seed%2 == 0 {
			f.reload()
		}

		for _, request := range requests {
			var engines []routers.EnginePrefix
			for _, server := range []string{"a", "b", "a", "b"} {
				gpu := rnd.IntN(len(ids))
				engines = append(engines, routers.EnginePrefix{Server: server, GPU: gpu, CPU: gpu, Disk: gpu})
			}
			query := routers.Query{Tokens: ids, Model: "m", Tags: request.tags}
			matches := f.feed().FindAndExtend(&query, engines, nil)
			engines = append(engines, engineWithoutGPUPrefix("a", matches), engineWithoutGPUPrefix("b", matches))
			for _, e := range engines {
				wantCPU := held.extend(e.GPU, request.variants, l1Of[e.Server])
				wantDisk := held.extend(e.GPU, request.variants, placesOf[e.Server])
				if e.CPU != wantCPU || e.Disk != wantDisk {
					t.Fatalf("seed %d, tags %v: got %+v, want CPU %d and Disk %d",
						seed, request.tags, e, wantCPU, wantDisk)
				}
			}
		}
	}
}

// newFleetWithDecoys returns the servers a and b, which both mount the pool s3. Server a also mounts the pool gcs. They
// hold the prompt for another tenant and for a LoRA adapter, and neither copy may match.
func newFleetWithDecoys(t *testing.T, ids []uint32) *fleet {
	f := newFleet(t, size)
	f.register("a", "b")
	// A server mounts a pool by storing something in it.
	f.store(location{server: "a", model: "other", l2: "s3", shared: true}, prompt(2, 1))
	f.store(location{server: "b", model: "other", l2: "s3", shared: true}, prompt(3, 1))
	f.store(location{server: "a", model: "other", l2: "gcs", shared: true}, prompt(4, 1))

	f.store(location{server: "a", model: "m", salt: "tenant"}, ids)
	f.store(location{server: "b", model: "m", tags: map[string]string{"lora": "5b", "revision": "a"}}, ids)
	return f
}

// engineWithoutGPUPrefix converts a server's match, if it has one, to the equivalent result for an engine that has
// nothing cached itself.
func engineWithoutGPUPrefix(server string, matches []routers.PrefixMatch) routers.EnginePrefix {
	for _, match := range matches {
		if match.Server == server {
			return routers.EnginePrefix{Server: server, CPU: match.CPU, Disk: match.Disk}
		}
	}
	return routers.EnginePrefix{Server: server}
}

func TestAncestor_DescribesAChunkThatOnlyAPoolHolds(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	feed, ids := f.feed(), prompt(1, 2)
	revision := location{server: "a", model: "m", l2: "s3", shared: true, tags: map[string]string{"revision": "r"}}
	f.store(revision, ids)
	hashes, tags := string(f.hashes(ids)), string(chunks.NewTags(revision.tags))
	first, second := hashes[:32], hashes[32:]
	id := routers.ChunkID{Model: "m", Hash: second + tags}
	want := routers.Ancestor{Parent: first + tags, NumTokens: size, ChunkHash: second, InSharedPool: true}
	if got, known := feed.Ancestor(id, []string{"a"}); got != want || !known {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if got, _ := feed.Ancestor(id, []string{"a", "b"}); got.InSharedPool {
		t.Error("got InSharedPool for a server that does not mount the pool, want false")
	}
	if got, _ := feed.Ancestor(routers.ChunkID{Model: "m", Hash: second}, []string{"a"}); got.InSharedPool {
		t.Error("got InSharedPool for another variant, want false")
	}
}
