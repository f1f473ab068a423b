package loadgen

import (
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// TestStream checks that sequence numbers have no gaps, that no chunk is evicted before it is admitted, and that the
// percentage of evicts and the capacity are respected.
func TestStream(t *testing.T) {
	const (
		operations = 10_000
		tolerance  = 2 // chunks
	)
	for _, tt := range []struct {
		name               string
		evictPercent       int
		capacity, wantHeld uint64
	}{
		{name: "only admits", wantHeld: operations},
		{name: "a quarter are evicts", evictPercent: 25, wantHeld: operations / 2},
		{name: "half are evicts", evictPercent: 50, wantHeld: 0},
		{name: "limited capacity", capacity: 100, wantHeld: 100},
		{name: "limited capacity and evicts", evictPercent: 25, capacity: 100, wantHeld: 100},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := stream{instance: "i", row: 7, evicts: tt.evictPercent, capacity: tt.capacity}
			held := replayStream(t, &s, operations)
			if got := s.held(); got != held {
				t.Errorf("held() = %d, but the operations leave %d chunks", got, held)
			}
			if held > tt.wantHeld+tolerance || held+tolerance < tt.wantHeld {
				t.Errorf("got %d chunks, want about %d", held, tt.wantHeld)
			}
		})
	}
}

// replayStream applies a stream's operations to an empty cache, and returns the number of chunks that remain.
func replayStream(t *testing.T, s *stream, operations int64) uint64 {
	t.Helper()
	msg := lmcache.BatchedKVOperationMsg{Operations: make([]lmcache.KVOp, 100)}
	held := make(map[lmcache.Key]bool)
	for seq := int64(0); seq < operations; {
		s.next(&msg)
		for _, op := range msg.Operations {
			isAdmit := op.Kind == lmcache.Admit
			switch {
			case op.Seq != seq:
				t.Fatalf("got %+v, want the sequence number %d", op, seq)
			case isAdmit && held[op.Key]:
				t.Fatalf("%+v admits a chunk that is already held", op)
			case !isAdmit && !held[op.Key]:
				t.Fatalf("%+v evicts a chunk that is not held", op)
			case isAdmit:
				held[op.Key] = true
			default:
				delete(held, op.Key)
			}
			seq++
		}
	}
	return uint64(len(held))
}

// BenchmarkStream measures the cost of generating a message of 100 operations.
func BenchmarkStream(b *testing.B) {
	s := stream{instance: "bench-1", evicts: 25}
	m := lmcache.BatchedKVOperationMsg{Operations: make([]lmcache.KVOp, 100)}
	var buf []byte
	for b.Loop() {
		s.next(&m)
		buf = lmcache.AppendWith(buf[:0], &m, lmcache.Options{SignedKeys: true})
	}
	b.SetBytes(int64(len(buf)))
}
