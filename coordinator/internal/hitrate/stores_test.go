package hitrate

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// reportBuffers reports the temporary L1 buffers that a serde uses for some chunks.
func (f *fixture) reportBuffers(id string, first, count int) {
	for rank := range ranks {
		f.reportRank(id, l1, rank, first, count, func(b *directory.Batch) {
			var hashes []byte
			for hash := range slices.Chunk(b.Runs[0].Hashes, 8) {
				hashes = append(append(hashes, hash...), "16 random bytes."...)
			}
			b.Runs[0].Hashes, b.Families[0].Width = hashes, 8+16
		})
	}
}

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
		{"a load from storage that is not declared as shared", false, func(f *fixture) {
			f.report("a", disk, 0, 10)
			f.load("b", 0, 10)
		}, 0, 0},
		{"a load of files that the index lacks", false, func(f *fixture) {
			f.load("b", 20, 10)
			f.compute("b", 30, 2)
		}, 2, 0},
		{"a recomputation after a load of such files", false, func(f *fixture) {
			f.load("b", 20, 10)
			f.settle()
			f.compute("b", 0, 4)
		}, 4, 4},
		{"a recomputation long after a failed load", false, func(f *fixture) {
			f.report("b", disk, 30, 1)
			f.countLoad("b", 10)
			time.Sleep(2 * maxLoadTime)
			f.compute("b", 0, 4)
		}, 4, 4},
		{"new chunks before a load in a backlog of reports", true, func(f *fixture) {
			f.report("b", disk, 30, 1)
			f.countLoad("b", 10)
			time.Sleep(2 * maxLoadTime)
			f.change("b", func(s *fakeServer) { s.reportDelay = 2 * maxLoadTime })
			for chunk := range 6 {
				f.compute("b", 10+chunk, 1)
				time.Sleep(minRoundLength)
			}
			f.report("b", l1, 0, 10)
		}, 6, 0},
		{"stores while scrapes time out", true, func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.renderTime = time.Hour })
			f.load("b", 0, 7)
			f.compute("b", 7, 5)
			time.Sleep(3 * time.Minute)
			f.change("b", func(s *fakeServer) { s.renderTime = 0 })
			time.Sleep(3 * time.Minute)
		}, 5, 3},
		{"a restart while scrapes fail", true, func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.failure = errors.New("connection refused") })
			f.load("b", 0, 10)
			f.settle()
			f.start("b", true)
			f.compute("b", 10, 5)
		}, 5, 0},
		{"L2 without counters", false, func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.failure = errors.New("connection refused") })
			f.report("b", disk, 30, 1)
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
		{"no counters and nowhere to load from", false, func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.failure = errors.New("timed out") })
			f.compute("b", 0, 10)
		}, 10, 10},
		{"the buffers of a serde", false, func(f *fixture) {
			f.compute("b", 6, 10)
			f.reportBuffers("b", 6, 10)
		}, 10, 4},
		{"a load through a serde", false, func(f *fixture) {
			f.reportBuffers("b", 20, 10)
			f.load("b", 20, 10)
		}, 0, 0},
		{"an MLA model, of which two ranks in eight store", false, func(f *fixture) {
			inWorldOf8 := func(b *directory.Batch) { b.Families[0].Ranks = chunks.KVRank(8, 0) }
			for _, server := range []string{"a", "b"} {
				f.reportRank(server, l1, 0, 20, 5, inWorldOf8)
				f.reportRank(server, l1, 4, 20, 5, inWorldOf8)
			}
		}, 10, 5},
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

// The steps are those of a server that recomputes, computes and loads one prompt each. A round can end after any of
// them, with a successful or a failed scrape.
func TestRecomputed_DoesNotDependOnWhereRoundsEnd(t *testing.T) {
	const recomputed, fresh, loaded = 0, 100, 10 // the first chunks of the prompts
	report := func(rank, first, count int) func(*fixture) {
		return func(f *fixture) { f.reportRank("b", l1, rank, first, count) }
	}
	countLoad := func(f *fixture) { f.countLoad("b", 8) }
	for name, steps := range map[string][]func(*fixture){
		"in order": {report(0, recomputed, 3), report(1, recomputed, 3), report(1, fresh, 5), report(0, fresh, 5),
			countLoad, report(0, loaded, 8), report(1, loaded, 8)},
		"interleaved": {report(0, recomputed, 3), report(0, fresh, 5), report(1, fresh, 5), countLoad,
			func(f *fixture) {
				report(1, recomputed, 3)(f)
				report(0, loaded, 8)(f)
			}, report(1, loaded, 8)},
	} {
		for ends := range 1 << len(steps) { // Each bit ends a round after one step.
			withFixture(t, func(t *testing.T, f *fixture) {
				f.useOneReplica()
				f.start("a", true)
				f.start("b", true)
				f.compute("a", 0, 20)
				for i, step := range steps {
					step(f)
					if ends>>i&1 == 0 {
						continue
					}
					if (ends+i)%3 == 0 {
						f.change("b", func(s *fakeServer) { s.failure = errors.New("connection reset") })
					}
					time.Sleep(minRoundLength)
					f.change("b", func(s *fakeServer) { s.failure = nil })
				}
				if got := f.settle().Total; got.Computed != (20+3+5)*chunkSize || got.Recomputed != 3*chunkSize {
					t.Errorf("%s, round ends %07b: got %d computed and %d recomputed tokens, want %d and %d",
						name, ends, got.Computed, got.Recomputed, (20+3+5)*chunkSize, 3*chunkSize)
				}
			})
		}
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
