package prompts

import (
	"bytes"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// Two servers with different revisions hold random ranges of a prompt, which may continue an engine's GPU prefix.
func TestFind_AgreesWithHashingTheWholePrompt(t *testing.T) {
	const chunkSize, numChunks = 4, 4*hashBatchChunks + 5
	ids := make([]uint32, numChunks*chunkSize+1)
	for i := range ids {
		ids[i] = uint32(i)
	}
	algorithms := []string{"blake3", "builtin", "sha256_cbor@seed=0", "xxhash@seed=0"}
	stoppedEarly := 0
	for seed := range 200 {
		random := rand.New(rand.NewPCG(uint64(seed), 0))
		// nearBatchEnd returns a number of chunks that is within 1 of a multiple of hashBatchChunks.
		nearBatchEnd := func() int { return max(random.IntN(5)*hashBatchChunks+random.IntN(3)-1, 0) }
		d := &directory.Directory{}
		finder := New(d, algorithms[seed%len(algorithms)], chunkSize)
		var got, want Search
		if err := finder.Hash(ids, &want); err != nil {
			t.Fatal(err)
		}
		var wantEngines []routers.EnginePrefix
		for i, id := range []string{"a", "b"} {
			d.Register(directory.Registration{ID: id, IP: "10.0.0.1", HTTPPort: int64(i + 1),
				RegistrationID: uint64(i + 1)},
				chunkSize)

			// The server holds the chunks from first up to end. In half of the cases, those begin the prompt.
			first := random.IntN(2) * nearBatchEnd()
			end := min(first+nearBatchEnd()+1, numChunks)
			tags := chunks.NewTags(map[string]string{"revision": id})
			worldSize := i + 1
			ranks := chunks.SingleNodeLayout(chunks.Family{Model: "m", Tags: tags, Width: want.Width}, worldSize)[0]
			held := chunks.Run{Ranks: ranks.All, Size: 1, Hashes: want.Hashes[first*want.Width : end*want.Width]}
			l1 := chunks.Holder{Instance: id, Tier: chunks.L1, Backend: "dram"}
			d.Chunks().Store(l1, []chunks.Family{ranks.Family}, []chunks.Run{held})

			// The GPU prefix of its engine ends just inside the first of those chunks.
			var engine routers.EnginePrefix
			engine.Server, engine.GPU = id, first*chunkSize+1
			wantEngines = append(wantEngines, engine)
		}

		selector, gotEngines := Selector{Model: "m"}, slices.Clone(wantEngines)
		finder.Match(selector, wantEngines, &want)
		if err := finder.Find(ids, selector, gotEngines, &got); err != nil {
			t.Fatal(err)
		}
		if len(got.Servers) != 2 || !reflect.DeepEqual(got.Servers, want.Servers) {
			t.Fatalf("seed %d: got the servers %+v, want two: %+v", seed, got.Servers, want.Servers)
		}
		if !reflect.DeepEqual(gotEngines, wantEngines) {
			t.Fatalf("seed %d: got the engines %+v, want %+v", seed, gotEngines, wantEngines)
		}
		if !bytes.HasPrefix(want.Hashes, got.Hashes) {
			t.Fatalf("seed %d: got the hashes %x, want a prefix of %x", seed, got.Hashes, want.Hashes)
		}
		if len(got.Hashes) < len(want.Hashes) {
			stoppedEarly++
		}
	}
	if stoppedEarly == 0 {
		t.Error("Find hashed the whole prompt for every seed, want it to stop after a miss")
	}
}
