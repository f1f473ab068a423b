package fsm

import (
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

// TestFSM_LateBatch tests that a batch is dropped as late if a newer one from the worker's next replica has overtaken
// it, and that its retry is a duplicate. A restore at any point must not change that.
func TestFSM_LateBatch(t *testing.T) {
	first, second := registry.SessionID{1}, registry.SessionID{2}
	batch := func(session registry.SessionID, number uint64, records ...any) []byte {
		return encodeBatch(WorkerBatch{Session: session, Number: number, At: sampleAt, Records: records})
	}
	ops := func(from int64, evict registry.Bitmap, keys ...registry.Key) registry.Ops {
		return registry.Ops{Stream: streamA, First: from, Keys: keys, Evict: evict, Numbered: true, At: sampleAt}
	}
	late := batch(first, 2, ops(1, nil, 11, 12), ops(3, nil, 13))
	log := [][]byte{
		batch(first, 1, registry.Registration{WorkerRef: workerA, At: sampleAt}, ops(0, nil, 10)),
		batch(second, 1, ops(4, registry.Bitmap{1}, 11, 14)), // 11 is evicted
		late,
		late,
		batch(second, 2, ops(6, nil, 15)),
	}
	for restoreBefore := range len(log) + 1 {
		f, _ := newFSM(t)
		for i, entry := range log {
			if i == restoreBefore {
				b := persist(t, f)
				f, _ = newFSM(t)
				if err := restore(f, b); err != nil {
					t.Fatal(err)
				}
			}
			got := f.Apply(command(uint64(i+1), entry)).(BatchResult)
			switch i {
			case 1:
				if !got.Records[0].Ops.Gap {
					t.Errorf("overtaking batch: got %+v, want a gap", got)
				}
			case 2:
				if got.Records[0].Ops.Late != 2 || got.Records[1].Ops.Late != 1 {
					t.Errorf("late batch: got %+v, want 2 and 1 late operations", got)
				}
			case 3:
				if !got.Duplicate {
					t.Errorf("retried batch: got %+v, want a duplicate", got)
				}
			case 4:
				if got.Records[0].Ops != (registry.OpsResult{}) {
					t.Errorf("next batch: got %+v, want no gap and nothing late", got)
				}
			}
		}
		reg := f.Registry()
		for key, holders := range map[registry.Key]int{10: 1, 11: 0, 12: 0, 13: 0, 14: 1, 15: 1} {
			if got := len(reg.Holders(key)); got != holders {
				t.Errorf("restored before entry %d: key %d: got %d holders, want %d", restoreBefore, key, got, holders)
			}
		}
		w, _ := reg.Worker(workerA)
		if l := w.Locations[0]; !l.Lossy || l.Gaps != 1 || l.NextSeq != 7 || reg.Totals().Late != 3 {
			t.Errorf("restored before entry %d: got %+v and %d late, want lossy, 1 gap, NextSeq 7 and 3 late",
				restoreBefore, l, reg.Totals().Late)
		}
	}
}
