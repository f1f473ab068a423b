package registry

import "testing"

// A rank that registered before rank 0 is not left over if it has stored since, even without a liveness report.
func TestLeftoverRanks_CountsCacheEvents(t *testing.T) {
	for _, tt := range []struct {
		rank1StoredAt Micros
		wantLeftovers int
	}{
		{rank1StoredAt: 2 * second, wantLeftovers: 1}, // before rank 0 registers
		{rank1StoredAt: 30 * second, wantLeftovers: 0},
	} {
		r := New(Options{Shards: 1})
		start := func(rank int64, registered, stored Micros) {
			w := WorkerRef{"a", rank}
			r.Register(Registration{WorkerRef: w, At: registered})
			r.ApplyOps(Ops{Stream: StreamRef{w, CPULocation}, Keys: []Key{1}, At: stored})
		}
		start(1, second, tt.rank1StoredAt)
		start(0, 5*second, 30*second)
		if got := r.LeftoverRanks(hour); len(got) != tt.wantLeftovers {
			t.Errorf("rank 1 stored at %d s: got leftovers %v, want %d", tt.rank1StoredAt/second, got, tt.wantLeftovers)
		}
	}
}
