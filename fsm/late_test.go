package fsm

import (
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

// TestFSM_LateBatch tests that a batch is dropped as late if a newer one from the worker's next replica has overtaken
// it, and that its retry is a duplicate. A restore at any point must not change that.
func TestFSM_LateBatch(t *testing.T) {
	oldReplica, newReplica := registry.SessionID{1}, registry.SessionID{2}
	batch := func(session registry.SessionID, number uint64, records ...any) []byte {
		return encodeBatch(WorkerBatch{Session: session, Number: number, At: sampleAt, Records: records})
	}
	ops := func(o registry.Ops) registry.Ops {
		o.Stream = streamA
		o.Numbered = true
		o.At = sampleAt
		return o
	}
	evictFirstKey := registry.Bitmap{0b01}

	// The worker sends seven operations. Those with the sequence numbers 1 to 3 are delayed on the old replica.
	initial := batch(oldReplica, 1,
		registry.Registration{WorkerRef: workerA, At: sampleAt},
		ops(registry.Ops{First: 0, Keys: []registry.Key{10}}))
	late := batch(oldReplica, 2,
		ops(registry.Ops{First: 1, Keys: []registry.Key{11, 12}}),
		ops(registry.Ops{First: 3, Keys: []registry.Key{13}}))
	overtaking := batch(newReplica, 1, ops(registry.Ops{First: 4, Keys: []registry.Key{11, 14}, Evict: evictFirstKey}))
	next := batch(newReplica, 2, ops(registry.Ops{First: 6, Keys: []registry.Key{15}}))
	log := [][]byte{initial, overtaking, late, late, next}

	for restoreBefore := range len(log) + 1 {
		t.Run(fmt.Sprintf("restore before entry %d", restoreBefore), func(t *testing.T) {
			f, results := applyWithRestore(t, log, restoreBefore)
			if got := results[1]; !got.Records[0].Ops.Gap {
				t.Errorf("overtaking batch: got %+v, want a gap", got)
			}
			if got := results[2]; got.Records[0].Ops.Late != 2 || got.Records[1].Ops.Late != 1 {
				t.Errorf("late batch: got %+v, want 2 and 1 late operations", got)
			}
			if got := results[3]; !got.Duplicate {
				t.Errorf("retried batch: got %+v, want a duplicate", got)
			}
			if got := results[4]; got.Records[0].Ops != (registry.OpsResult{}) {
				t.Errorf("next batch: got %+v, want no gap and nothing late", got)
			}

			// The keys of the late batch were never admitted.
			reg := f.Registry()
			for key, holders := range map[registry.Key]int{10: 1, 11: 0, 12: 0, 13: 0, 14: 1, 15: 1} {
				if got := len(reg.Holders(key)); got != holders {
					t.Errorf("key %d: got %d holders, want %d", key, got, holders)
				}
			}
			w, _ := reg.Worker(workerA)
			if l := w.Locations[0]; !l.Lossy || l.Gaps != 1 || l.NextSeq != 7 || reg.Totals().Late != 3 {
				t.Errorf("got %+v and %d late, want lossy, 1 gap, NextSeq 7 and 3 late", l, reg.Totals().Late)
			}
		})
	}
}

// applyWithRestore applies worker batches, and returns their results. Before the batch at the position restoreBefore,
// if there is one, it replaces the FSM with one that is restored from a snapshot.
func applyWithRestore(t *testing.T, batches [][]byte, restoreBefore int) (*FSM, []BatchResult) {
	t.Helper()
	f, _ := newFSM(t)
	var results []BatchResult
	for i, entry := range batches {
		if i == restoreBefore {
			snapshot := persist(t, f)
			f, _ = newFSM(t)
			if err := restore(f, snapshot); err != nil {
				t.Fatal(err)
			}
		}
		results = append(results, f.Apply(command(uint64(i+1), entry)).(BatchResult))
	}
	return f, results
}
