//go:build !race

package registry

import "testing"

// TestLookup_AllocatesNothingPerKey tests that a lookup does not allocate once its pooled buffers have grown. The race
// detector empties pools at random, so this file excludes it.
func TestLookup_AllocatesNothingPerKey(t *testing.T) {
	reg := newFleet(50, 2, 64)
	keys := keyRange(1, 65)
	search := func() {
		s := reg.NewSearch("")
		for _, k := range keys {
			if !s.Next(k) {
				break
			}
		}
		s.Close()
	}
	peerLookup := func() { reg.P2PLookup(WorkerRef{"requester", 0}, keys) }
	search()
	peerLookup()
	if n := testing.AllocsPerRun(100, search); n >= 1 {
		t.Errorf("search: got %v allocations, want 0", n)
	}
	if n := testing.AllocsPerRun(100, peerLookup); n >= 1 {
		t.Errorf("peer lookup: got %v allocations, want 0", n)
	}
}
