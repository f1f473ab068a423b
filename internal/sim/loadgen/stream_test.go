package loadgen

import (
	"testing"

	"github.com/kvctrl/kvctrl/lmcache"
)

// TestStream checks that numbers have no gaps, that no chunk is evicted before it is
// admitted, and that the percentage of evicts and the capacity are respected.
func TestStream(t *testing.T) {
	for _, c := range []struct {
		evicts             int
		capacity, wantHeld uint64
	}{{0, 0, 10_000}, {25, 0, 5000}, {50, 0, 0}, {0, 100, 100}, {25, 100, 100}} {
		s := stream{instance: "i", row: 7, evicts: c.evicts, capacity: c.capacity}
		m := lmcache.BatchedKVOperationMsg{Operations: make([]lmcache.KVOp, 100)}
		held := make(map[lmcache.Key]bool)
		for seq := int64(0); seq < 10_000; {
			s.next(&m)
			for _, op := range m.Operations {
				if op.Seq != seq || held[op.Key] == (op.Kind == lmcache.Admit) {
					t.Fatalf("%+v: operation %d is %+v, its key held before: %v", c, seq, op, held[op.Key])
				}
				if op.Kind == lmcache.Admit {
					held[op.Key] = true
				} else {
					delete(held, op.Key)
				}
				seq++
			}
		}
		if got := s.held(); got != uint64(len(held)) || got > c.wantHeld+2 || got+2 < c.wantHeld {
			t.Errorf("%+v: %d chunks are held, by its own account %d", c, len(held), got)
		}
	}
}

// BenchmarkStream measures the cost of generating a message of 100 operations.
func BenchmarkStream(b *testing.B) {
	s := stream{instance: "bench-1", evicts: 25}
	m, buf := lmcache.BatchedKVOperationMsg{Operations: make([]lmcache.KVOp, 100)}, []byte(nil)
	for b.Loop() {
		s.next(&m)
		buf = lmcache.AppendWith(buf[:0], &m, lmcache.Options{SignedKeys: true})
	}
	b.SetBytes(int64(len(buf)))
}
