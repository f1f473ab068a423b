package feed

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// The server's disk has one chunk of the prompt for two ranks, and two chunks from an earlier deployment with one.
func TestFindAndExtend_CountsOnlyChunksThatAnAttachedEngineCanLoad(t *testing.T) {
	const chunkSize, anyWorld = 2, 0
	dir := &directory.Directory{}
	dir.Register(directory.Registration{ID: "a", IP: "10.0.0.1", HTTPPort: 8080, RegistrationID: 1}, chunkSize)
	dir.Attached().Track("a")
	hasher, _ := tokens.New(tokens.Blake3, chunkSize)
	prompt, seq := []uint32{1, 2, 3, 4}, int64(0)
	store := func(world int, ids []uint32) {
		seq++
		dir.Apply(&directory.Batch{
			Instance: "a", Incarnation: 1, Tier: chunks.L2, Backend: "fs",
			Seq: seq, Type: directory.Store,
			Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(world, 0), Width: 32}},
			Runs:     []chunks.Run{{Ranks: 1<<world - 1, Size: 1, Hashes: hasher.Hashes(nil, ids)}},
		})
	}
	store(1, prompt)
	store(2, prompt[:chunkSize])
	f, err := New(Options{Directory: dir})
	if err != nil {
		t.Fatal(err)
	}
	wantMatch := func(when string, world, wantTokens int) {
		t.Helper()
		engines, got := []routers.EnginePrefix{{Pod: "e:8000", Server: "a"}}, 0
		query := routers.Query{Model: "m", Tokens: prompt, WorldSize: world}
		for _, match := range f.FindAndExtend(&query, engines, nil) {
			got = match.Disk
		}
		if got != wantTokens || engines[0].Disk != wantTokens {
			t.Errorf("%s: got %d tokens for the server and %d for its engine, want %d",
				when, got, engines[0].Disk, wantTokens)
		}
	}
	probe := func(engines ...attached.Engine) {
		dir.Attached().Set("a", append([]attached.Engine{}, engines...), dir.Attached().Activity("a"))
	}

	wantMatch("before a probe", anyWorld, 2*chunkSize)
	wantMatch("for a pod with two ranks", 2, chunkSize)
	probe(attached.Engine{Model: "m", World: 2})
	wantMatch("with an engine of two ranks", anyWorld, chunkSize)
	probe(attached.Engine{Model: "other", World: 1})
	wantMatch("with an engine of another model", anyWorld, 0)
	probe()
	wantMatch("after the engine was dropped", anyWorld, 0)

	requested := dir.Attached().Activity("a")
	store(1, []uint32{5, 6})
	wantMatch("after a new engine has stored a chunk", anyWorld, 2*chunkSize)
	dir.Attached().Set("a", []attached.Engine{}, requested)
	wantMatch("after a status from before that store", anyWorld, 2*chunkSize)
}
