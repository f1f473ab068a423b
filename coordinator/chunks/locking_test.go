package chunks

import (
	"encoding/binary"
	"testing"
)

// observedMemory is on the Go heap, and reports the table's calls of Prepare.
type observedMemory struct{ onPrepare func() }

func (m *observedMemory) Alloc(int) []byte { return nil }
func (m *observedMemory) Free([]byte)      {}
func (m *observedMemory) Prepare()         { m.onPrepare() }

// However large a write is, it lets readers in after a few chunks, and it faults in memory only between those steps.
func TestStore_HoldsTheLockForFewChunks(t *testing.T) {
	const numChunks = 20_000
	memory := &observedMemory{}
	table := New(Options{Memory: memory})
	stored := 0
	memory.onPrepare = func() {
		if !table.mu.TryRLock() {
			t.Fatal("memory is faulted in while readers are blocked")
		}
		defer table.mu.RUnlock()
		if step := table.rows.Len() - stored; step > prefetchBatchSize {
			t.Fatalf("%d chunks were stored under one lock, want at most %d", step, prefetchBatchSize)
		}
		stored = table.rows.Len()
	}
	run := Run{Ranks: 1, Size: 1}
	for i := range uint64(numChunks) {
		run.Hashes = binary.BigEndian.AppendUint64(run.Hashes, i)
	}
	family := SingleNodeLayout(Family{Model: "m", Width: 8}, 1)[0].Family
	table.Store(Holder{Instance: "a", Tier: L1}, []Family{family}, []Run{run})
	memory.onPrepare()
	if stored != numChunks {
		t.Errorf("got %d chunks, want %d", stored, numChunks)
	}
}
