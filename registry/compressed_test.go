package registry

import (
	"maps"
	"math/rand/v2"
	"testing"
)

// TestCompressedIndex_CountsEveryMark tests that the index's counts match the marks after every random change. A count
// that is too low would let a router send a request that crashes an engine, and one that is too high slows lookups.
func TestCompressedIndex_CountsEveryMark(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	r := New(Options{Shards: 1})
	r.RaiseLevel(NewestLevel)
	r.CreateEvent(EventCreate{ID: "c"})
	for step := range 5000 {
		// With only 3 ranks and 8 keys, the changes often affect the same marks.
		ref := StreamRef{WorkerRef{"a", rng.Int64N(3)}, CPULocation}
		keys := []Key{Key(rng.IntN(8)), Key(rng.IntN(8))}
		switch n := rng.IntN(20); {
		case n == 0: // The worker restarts.
			r.Register(Registration{WorkerRef: ref.WorkerRef, At: Micros(step) * hour})
		case n == 1: // A full sync lists only these keys.
			r.SyncStart(SyncStart{Stream: ref, SyncID: "s", TotalKeys: 2, BatchCount: 1})
			r.SyncBatch(SyncBatch{Stream: ref, SyncID: "s", Keys: keys})
			r.SyncEnd(SyncEnd{Stream: ref, SyncID: "s", TotalKeys: 2})
		case n < 8: // Each key is admitted or evicted.
			r.ApplyOps(Ops{Stream: ref, Keys: keys, Evict: Bitmap{byte(rng.IntN(4))}})
		default: // A command adds or removes marks.
			change := MarkChange{
				Target:    Target{"a", CPULocation},
				Ranks:     []int64{ref.Worker},
				Keys:      keys,
				Head:      rng.Uint64N(4),
				Kind:      markKinds[rng.IntN(len(markKinds))],
				Evictions: rng.Int64N(5) - 2, // from -2 to 2
			}
			if err := r.RecordEffects(EventEffects{ID: "c", Marks: []MarkChange{change}}); err != nil {
				t.Fatal(err)
			}
		}

		chunks, prompts := countCompressionMarks(r)
		if got := &r.marks.compressed; !maps.Equal(got.chunks, chunks) || !maps.Equal(got.prompts, prompts) {
			t.Fatalf("step %d: got %v and %v, want %v and %v", step, got.chunks, got.prompts, chunks, prompts)
		}
	}
}

// countCompressionMarks computes the counts of a compressedIndex from the marks themselves.
func countCompressionMarks(r *Registry) (chunks map[Key]int32, prompts map[uint64]int32) {
	chunks = map[Key]int32{}
	prompts = map[uint64]int32{}
	for w := range r.marks.byWorker {
		for _, set := range r.Marks(w) {
			for _, m := range set.Marks {
				switch set.Kind {
				case MarkCompressed:
					chunks[m.Key]++
				case MarkCompressedPrompt:
					prompts[m.Head]++
				}
			}
		}
	}
	return chunks, prompts
}
