package hitrate

import (
	"errors"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestRecomputed(t *testing.T) {
	// In each case, server a has computed the chunks 0 to 9 before. The results are in chunks, and exclude those.
	for _, c := range []struct {
		name                 string
		p2p                  bool
		act                  func(*fixture)
		computed, recomputed uint64
	}{
		{"new chunks", false, func(f *fixture) { f.compute("b", 10, 5) }, 5, 0},
		{"chunks in another L1", false, func(f *fixture) { f.compute("b", 6, 10) }, 10, 4},
		{"chunks on another disk", false, func(f *fixture) {
			f.report("a", disk, 20, 3)
			f.compute("b", 20, 3)
			f.report("b", disk, 20, 3)
		}, 3, 3},
		{"chunks on the disk of a server that has left", false, func(f *fixture) {
			f.report("a", disk, 0, 10)
			f.directory.Deregister("a", 0, 0)
			f.compute("b", 0, 10)
		}, 10, 0},
		{"a load from the own disk", false, func(f *fixture) {
			f.report("b", disk, 0, 10)
			f.load("b", 0, 10)
		}, 0, 0},
		{"a load from shared storage", false, func(f *fixture) {
			f.report("a", bucket, 0, 10)
			f.load("b", 0, 10)
		}, 0, 0},
		{"a load from a peer", true, func(f *fixture) { f.load("b", 0, 10) }, 0, 0},
		{"a load whose events arrive late", true, func(f *fixture) {
			f.countLoad("b", 10)
			f.settle()
			f.report("b", l1, 0, 10)
		}, 0, 0},
		{"a load whose events reach the next leader", true, func(f *fixture) {
			f.report("b", disk, 30, 1)
			f.countLoad("b", 10)
			f.elect(1)
			f.report("b", l1, 0, 10)
		}, 0, 0},
		{"loads and recomputations with P2P", true, func(f *fixture) {
			f.report("b", disk, 30, 5)
			f.load("b", 30, 5)
			f.settle()
			f.load("b", 0, 7)
			f.compute("b", 7, 5)
		}, 5, 3},
		{"loads and recomputations before the first scrape", true, func(f *fixture) {
			f.start("c", true)
			f.load("c", 0, 7)
			f.compute("c", 7, 5)
		}, 5, 3},
		{"P2P without counters", true, func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.failure = errors.New("timed out") })
			f.load("b", 0, 10)
			f.compute("b", 10, 5)
		}, 0, 0},
		{"no P2P and no counters", false, func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.failure = errors.New("timed out") })
			f.compute("b", 0, 10)
		}, 10, 10},
		{"a multi-node engine", false, func(f *fixture) {
			f.directory.SetMultiNodeEngines([][]string{{"a", "b"}})
			f.compute("b", 0, 10)
		}, 0, 0},
		{"events that are applied before the election", false, func(f *fixture) {
			f.elect(-1)
			f.compute("b", 0, 10)
			f.elect(0)
		}, 0, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				f.start("a", c.p2p)
				f.start("b", c.p2p)
				f.compute("a", 0, 10)
				f.settle()
				c.act(f)
				f.settle()
				f.elect(2)
				got := f.settle().Models["m"].Total
				if got.Computed != (10+c.computed)*chunkSize || got.Recomputed != c.recomputed*chunkSize {
					t.Errorf("got %d computed and %d recomputed chunks, want %d and %d",
						got.Computed/chunkSize, got.Recomputed/chunkSize, 10+c.computed, c.recomputed)
				}
			})
		})
	}
}

// BenchmarkApplyStores measures what the watcher adds to applying a batch of 32 new chunks.
func BenchmarkApplyStores(b *testing.B) {
	for _, name := range []string{"unwatched", "watched"} {
		b.Run(name, func(b *testing.B) {
			d := &directory.Directory{}
			d.Register(directory.Registration{ID: "a", Lease: 1}, chunkSize)
			if name == "watched" {
				d.ObserveDeletes(newStoreWatcher(d))
			}
			holder := l1
			holder.Instance = "a"
			for seq := 1; b.Loop(); seq++ {
				d.ApplyOrdered(storeBatch(holder, int64(seq), 1<<ranks-1, 32*seq, 32), 0)
			}
		})
	}
}
