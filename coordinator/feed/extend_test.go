package feed

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/routers"
)

// TestFindAndExtend_AgreesWithReferenceModel scatters the chunks of a prompt over tiers, pools, tenants and variants,
// and compares each engine's prefix with a chunk-by-chunk search.
func TestFindAndExtend_AgreesWithReferenceModel(t *testing.T) {
	const numChunks = 6
	ids := prompt(1, numChunks)
	variants := []map[string]string{nil, {"revision": "a"}, {"revision": "b", "kv_dtype": "f16"}}
	// Server a mounts both pools, and server b mounts only pool s3.
	places := []location{
		{server: "a"}, {server: "a", l2: "fs"}, {server: "b"}, {server: "b", l2: "fs"},
		{server: "b", l2: "s3", shared: true}, {server: "a", l2: "gcs", shared: true},
	}
	l1Of := map[string][]int{"a": {0}, "b": {2}} // indexes in places
	sourcesOf := map[string][]int{"a": {0, 1, 4, 5}, "b": {2, 3, 4}}
	type placement struct{ variant, place, chunk int }

	for seed := range uint64(150) {
		rnd, f := rand.New(rand.NewPCG(seed, 1)), newFleet(t, size)
		f.register("a", "b")
		for _, mount := range append([]location{{server: "a", l2: "s3", shared: true}}, places[4:]...) {
			mount.model = "other"
			f.store(mount, prompt(uint32(2+len(f.contents)), 1))
		}
		f.store(location{server: "a", model: "m", salt: "tenant"}, ids)
		f.store(location{server: "b", model: "m", tags: map[string]string{"lora": "5b", "revision": "a"}}, ids)
		held := map[placement]bool{}
		for range rnd.IntN(60) {
			p := placement{rnd.IntN(len(variants)), rnd.IntN(len(places)), rnd.IntN(numChunks)}
			held[p] = true
			at := places[p.place]
			at.model, at.tags = "m", variants[p.variant]
			f.report(at, directory.Store, ids[:(p.chunk+1)*size], p.chunk)
		}
		if seed%2 == 0 {
			f.reload()
		}

		for _, request := range []struct {
			tags     map[string]string
			variants []int
		}{{nil, []int{0, 1, 2}}, {variants[1], []int{1}}, {map[string]string{"kv_dtype": "f16"}, []int{2}}} {
			usable := func(gpuTokens int, sources []int) int {
				longest := gpuTokens
				for _, variant := range request.variants {
					chunk := gpuTokens / size
					for slices.ContainsFunc(sources, func(i int) bool { return held[placement{variant, i, chunk}] }) {
						chunk++
					}
					longest = max(longest, chunk*size)
				}
				return longest
			}
			var engines []routers.EnginePrefix
			for _, server := range []string{"a", "b", "a", "b"} {
				gpu := rnd.IntN(len(ids))
				engines = append(engines, routers.EnginePrefix{Server: server, GPU: gpu, CPU: gpu, Disk: gpu})
			}
			q := routers.Query{Tokens: ids, Model: "m", Tags: request.tags}
			found := f.feed().FindAndExtend(&q, engines, nil)
			for _, server := range []string{"a", "b"} {
				withoutGPU := routers.EnginePrefix{Server: server}
				i := slices.IndexFunc(found, func(r routers.PrefixMatch) bool { return r.Server == server })
				if i >= 0 {
					withoutGPU.CPU, withoutGPU.Disk = found[i].CPU, found[i].Disk
				}
				engines = append(engines, withoutGPU)
			}
			for _, e := range engines {
				wantCPU, wantDisk := usable(e.GPU, l1Of[e.Server]), usable(e.GPU, sourcesOf[e.Server])
				if e.CPU != wantCPU || e.Disk != wantDisk {
					t.Fatalf("seed %d, tags %v: got %+v, want CPU %d and Disk %d",
						seed, request.tags, e, wantCPU, wantDisk)
				}
			}
		}
	}
}

func TestAncestor_DescribesAChunkThatOnlyAPoolHolds(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	feed, ids := f.feed(), prompt(1, 2)
	revision := location{server: "a", model: "m", l2: "s3", shared: true, tags: map[string]string{"revision": "r"}}
	f.store(revision, ids)
	hashes, tags := string(f.hashes(ids)), string(chunks.NewTags(revision.tags))
	id := routers.ChunkID{Model: "m", Hash: hashes[32:] + tags}
	want := routers.Ancestor{Parent: hashes[:32] + tags, NumTokens: size, ChunkHash: hashes[32:], InSharedPool: true}
	if got, known := feed.Ancestor(id, []string{"a"}); got != want || !known {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if got, _ := feed.Ancestor(id, []string{"a", "b"}); got.InSharedPool {
		t.Error("got InSharedPool for a server that does not mount the pool, want false")
	}
	if got, _ := feed.Ancestor(routers.ChunkID{Model: "m", Hash: hashes[32:]}, []string{"a"}); got.InSharedPool {
		t.Error("got InSharedPool for another variant, want false")
	}
}
