package mpfsm

import (
	"math/rand/v2"
	"strings"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
)

func TestSnapshot_IsPointInTimeDuringConcurrentWrites(t *testing.T) {
	r := newReplica()
	rnd := rand.New(rand.NewPCG(1, 1))
	for range 500 {
		r.apply(anyEntry(rnd, nil))
	}
	state := r.plane.Capture()
	want := state.Digest()
	done := make(chan struct{})
	var readers sync.WaitGroup
	for range 2 {
		readers.Go(func() {
			for {
				select {
				case <-done:
					return
				default:
					everyRead(r.plane.Directory)
					r.digest()
				}
			}
		})
	}
	var section []byte
	readers.Go(func() {
		for part := range state.Parts() {
			section = append(section, part...)
		}
		state.Release()
	})
	for range 1000 {
		r.apply(anyEntry(rnd, nil))
	}
	close(done)
	readers.Wait()
	if got, err := restored(Plane{&directory.Directory{}}, section); err != nil || got != want {
		t.Errorf("the snapshot has digest %v, want %v: %v", got, want, err)
	}
}

func everyRead(d *directory.Directory) {
	d.State()
	d.Streams()
	d.BatchStats()
	d.Capacities()
	d.Quotas()
	d.Quota("mp-1")
	d.DefaultQuota()
	d.Pins("", "", 0, 10)
	d.ChunkTokens([]byte("hash-1"))
	d.TokenCount([]byte("hash-1"))
	d.CurrentGeneration()
	d.ActiveReporters()
	d.HasExpiredStreams(0)
	d.IsActive("mp-1")
	d.Position("mp-1")
}

func TestSnapshot_LoadsFromManyPartsThatShareOneBuffer(t *testing.T) {
	r := newReplica()
	rnd := rand.New(rand.NewPCG(1, 1))
	// Fill the state with enough placements, token IDs and pins for several blocks of each.
	for seq := range int64(20) {
		batch := stored(rnd, seq+1, 4000, 1)
		var keys []chunks.Key
		for i := range 500 {
			hash := batch.Runs[0].Hashes[32*i : 32*i+32]
			batch.Contents = append(batch.Contents,
				directory.ChunkTokens{Hash: hash, Tokens: []uint32{uint32(i), rnd.Uint32()}})
			keys = append(keys, chunks.Key{Hash: hash, Model: strings.Repeat("m", 100), Rank: chunks.KVRank(1, 0)})
		}
		generation := uint64(seq / 15) // The last five batches go to a second generation of token IDs.
		r.apply(oldEvents(generation, []directory.Batch{batch}))
		r.apply(EncodePins(rnd.Uint64(), keys, 1))
	}
	state := r.plane.Capture()
	defer state.Release()
	into := Plane{&directory.Directory{}}
	l := into.Loader()
	parts := 0
	memory := make([]byte, fsm.MaxPlanePart) // Clearing it corrupts any data that the loader has not copied.
	for part := range state.Parts() {
		clear(memory)
		if err := l.Add(memory[:copy(memory, part)]); err != nil {
			t.Fatal(err)
		}
		parts++
	}
	clear(memory)
	d, install, err := l.Finish()
	if err != nil || d != state.Digest() || parts < 10 {
		t.Fatalf("%d parts, digest %v, want %v: %v", parts, d, state.Digest(), err)
	}
	install()
	loaded := &replica{plane: into}
	if everything(loaded) != everything(r) {
		t.Error("got a different state after loading, want the captured state")
	}
}
