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
func (f *fixture) reportBuffers(id string, s span) {
	for rank := range ranks {
		f.reportRank(id, l1, rank, s, func(b *directory.Batch) {
			var hashes []byte
			for hash := range slices.Chunk(b.Runs[0].Hashes, 8) {
				hashes = append(append(hashes, hash...), "16 random bytes."...)
			}
			b.Runs[0].Hashes, b.Families[0].Width = hashes, 8+16
		})
	}
}

type chunkCounts struct{ computed, recomputed uint64 }

// recomputeCase is a scenario for TestRecomputed. Before it acts, server a has computed the chunks 0 to 9.
type recomputeCase struct {
	name string
	p2p  bool
	act  func(*fixture)
	want chunkCounts // without those first ten chunks
}

// computeCases have servers that store chunks which they have not loaded.
var computeCases = []recomputeCase{
	{
		name: "new chunks",
		act:  func(f *fixture) { f.compute("b", span{first: 10, count: 5}) },
		want: chunkCounts{computed: 5, recomputed: 0},
	},
	{
		name: "chunks in another L1",
		act:  func(f *fixture) { f.compute("b", span{first: 6, count: 10}) },
		want: chunkCounts{computed: 10, recomputed: 4},
	},
	{
		name: "chunks on another disk",
		act: func(f *fixture) {
			f.report("a", disk, span{first: 20, count: 3})
			f.compute("b", span{first: 20, count: 3})
			f.report("b", disk, span{first: 20, count: 3})
		},
		want: chunkCounts{computed: 3, recomputed: 3},
	},
	{
		name: "chunks on the disk of a server that has left",
		act: func(f *fixture) {
			f.report("a", disk, span{first: 0, count: 10})
			f.directory.Deregister("a", 0, 0)
			f.compute("b", span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 10, recomputed: 0},
	},
	{
		name: "the buffers of a serde",
		act: func(f *fixture) {
			f.compute("b", span{first: 6, count: 10})
			f.reportBuffers("b", span{first: 6, count: 10})
		},
		want: chunkCounts{computed: 10, recomputed: 4},
	},
	{
		name: "an MLA model, of which two ranks in eight store",
		act: func(f *fixture) {
			inWorldOf8 := func(b *directory.Batch) { b.Families[0].Ranks = chunks.KVRank(8, 0) }
			for _, server := range []string{"a", "b"} {
				f.reportRank(server, l1, 0, span{first: 20, count: 5}, inWorldOf8)
				f.reportRank(server, l1, 4, span{first: 20, count: 5}, inWorldOf8)
			}
		},
		want: chunkCounts{computed: 10, recomputed: 5},
	},
	{
		name: "a multi-node engine",
		act: func(f *fixture) {
			f.directory.SetMultiNodeEngines([][]string{{"a", "b"}})
			f.compute("b", span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
	{
		name: "events that are applied before the election",
		act: func(f *fixture) {
			f.elect(noLeader)
			f.compute("b", span{first: 0, count: 10})
			f.elect(0)
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
}

// loadCases have servers that load chunks, which must not count as computed.
var loadCases = []recomputeCase{
	{
		name: "a load from the own disk",
		act: func(f *fixture) {
			f.report("b", disk, span{first: 0, count: 10})
			f.load("b", span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
	{
		name: "a load from shared storage",
		act: func(f *fixture) {
			f.report("a", bucket, span{first: 0, count: 10})
			f.load("b", span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
	{
		name: "a load from storage that is not declared as shared",
		act: func(f *fixture) {
			f.report("a", disk, span{first: 0, count: 10})
			f.load("b", span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
	{
		name: "a load of files that the index lacks",
		act: func(f *fixture) {
			f.load("b", span{first: 20, count: 10})
			f.compute("b", span{first: 30, count: 2})
		},
		want: chunkCounts{computed: 2, recomputed: 0},
	},
	{
		name: "a recomputation after a load of such files",
		act: func(f *fixture) {
			f.load("b", span{first: 20, count: 10})
			f.settle()
			f.compute("b", span{first: 0, count: 4})
		},
		want: chunkCounts{computed: 4, recomputed: 4},
	},
	{
		name: "a recomputation long after a failed load",
		act: func(f *fixture) {
			f.report("b", disk, span{first: 30, count: 1})
			f.countLoad("b", 10)
			time.Sleep(2 * maxLoadTime)
			f.compute("b", span{first: 0, count: 4})
		},
		want: chunkCounts{computed: 4, recomputed: 4},
	},
	{
		name: "new chunks before a load in a backlog of reports",
		p2p:  true,
		act: func(f *fixture) {
			f.report("b", disk, span{first: 30, count: 1})
			f.countLoad("b", 10)
			time.Sleep(2 * maxLoadTime)
			f.change("b", func(s *fakeServer) { s.reportDelay = 2 * maxLoadTime })
			for chunk := range 6 {
				f.compute("b", span{first: 10 + chunk, count: 1})
				time.Sleep(minRoundLength)
			}
			f.report("b", l1, span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 6, recomputed: 0},
	},
	{
		name: "a load from a peer",
		p2p:  true,
		act:  func(f *fixture) { f.load("b", span{first: 0, count: 10}) },
		want: chunkCounts{computed: 0, recomputed: 0},
	},
	{
		name: "a load whose events arrive late",
		p2p:  true,
		act: func(f *fixture) {
			f.countLoad("b", 10)
			f.settle()
			f.report("b", l1, span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
	{
		name: "a load whose events reach the next leader",
		p2p:  true,
		act: func(f *fixture) {
			f.report("b", disk, span{first: 30, count: 1})
			f.countLoad("b", 10)
			f.elect(1)
			f.report("b", l1, span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
	{
		name: "loads and recomputations with P2P",
		p2p:  true,
		act: func(f *fixture) {
			f.report("b", disk, span{first: 30, count: 5})
			f.load("b", span{first: 30, count: 5})
			f.settle()
			f.load("b", span{first: 0, count: 7})
			f.compute("b", span{first: 7, count: 5})
		},
		want: chunkCounts{computed: 5, recomputed: 3},
	},
	{
		name: "loads and recomputations before the first scrape",
		p2p:  true,
		act: func(f *fixture) {
			f.start("c", withP2P)
			f.load("c", span{first: 0, count: 7})
			f.compute("c", span{first: 7, count: 5})
		},
		want: chunkCounts{computed: 5, recomputed: 3},
	},
	{
		name: "a load through a serde",
		act: func(f *fixture) {
			f.reportBuffers("b", span{first: 20, count: 10})
			f.load("b", span{first: 20, count: 10})
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
}

// counterFaultCases have servers whose counters cannot be scraped, at least for a while.
var counterFaultCases = []recomputeCase{
	{
		name: "stores while scrapes time out",
		p2p:  true,
		act: func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.renderTime = time.Hour })
			f.load("b", span{first: 0, count: 7})
			f.compute("b", span{first: 7, count: 5})
			time.Sleep(3 * time.Minute)
			f.change("b", func(s *fakeServer) { s.renderTime = 0 })
			time.Sleep(3 * time.Minute)
		},
		want: chunkCounts{computed: 5, recomputed: 3},
	},
	{
		name: "a restart while scrapes fail",
		p2p:  true,
		act: func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.failure = errors.New("connection refused") })
			f.load("b", span{first: 0, count: 10})
			f.settle()
			f.start("b", withP2P)
			f.compute("b", span{first: 10, count: 5})
		},
		want: chunkCounts{computed: 5, recomputed: 0},
	},
	{
		name: "L2 without counters",
		act: func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.failure = errors.New("connection refused") })
			f.report("b", disk, span{first: 30, count: 1})
			f.load("b", span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
	{
		name: "P2P without counters",
		p2p:  true,
		act: func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.failure = errors.New("timed out") })
			f.load("b", span{first: 0, count: 10})
			f.compute("b", span{first: 10, count: 5})
		},
		want: chunkCounts{computed: 0, recomputed: 0},
	},
	{
		name: "no counters and nowhere to load from",
		act: func(f *fixture) {
			f.change("b", func(s *fakeServer) { s.failure = errors.New("timed out") })
			f.compute("b", span{first: 0, count: 10})
		},
		want: chunkCounts{computed: 10, recomputed: 10},
	},
}

func TestRecomputed(t *testing.T) {
	for _, c := range slices.Concat(computeCases, loadCases, counterFaultCases) {
		t.Run(c.name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				f.start("a", c.p2p)
				f.start("b", c.p2p)
				f.compute("a", span{first: 0, count: 10})
				f.settle()
				c.act(f)
				f.settle()
				f.elect(2)
				got := f.settle().Models["m"].Total
				if got.Computed != (10+c.want.computed)*chunkSize || got.Recomputed != c.want.recomputed*chunkSize {
					t.Errorf("got %d computed and %d recomputed chunks, want %d and %d",
						got.Computed/chunkSize, got.Recomputed/chunkSize, 10+c.want.computed, c.want.recomputed)
				}
			})
		})
	}
}

// Until its second rank has reported, a new model looks like one of which only the first rank stores.
func TestComputed_RoundEndsBetweenTheRanksOfANewModel(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.start("a", withoutP2P)
		f.settle()
		f.reportRank("a", l1, 0, span{first: 0, count: 10})
		time.Sleep(minRoundLength)
		f.reportRank("a", l1, 1, span{first: 0, count: 10})
		if got := f.settle().Total.Computed; got != 10*chunkSize {
			t.Errorf("got %d computed chunks, want 10", got/chunkSize)
		}
	})
}

func TestComputed_ModelWithSharedRanksWaitsOnlyOnce(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.start("a", withoutP2P)
		time.Sleep(minRoundLength / 3) // so that no step coincides with a round
		for _, stored := range []span{{first: 0, count: 10}, {first: 10, count: 20}} {
			f.settle()
			f.reportRank("a", l1, 0, stored)
			f.reportRank("a", l1, 0, stored, func(b *directory.Batch) { b.Families[0].Model = "another" })
		}
		time.Sleep(minRoundLength)
		f.elect(1)
		if got := f.settle().Total.Computed; got != 60*chunkSize {
			t.Errorf("got %d computed chunks of two models, want 60", got/chunkSize)
		}
	})
}

// The next round finds no chunk of the model, so it cannot confirm that only one rank stores them.
func TestComputed_UnconfirmedRanksApplyOnlyToTheirOwnKeys(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		deletes := func(b *directory.Batch) { b.Type = directory.Delete }
		f.start("a", withoutP2P)
		time.Sleep(minRoundLength / 3) // so that no step coincides with a round
		f.settle()
		f.reportRank("a", l1, 0, span{first: 0, count: 10})
		time.Sleep(minRoundLength)
		f.reportRank("a", l1, 0, span{first: 0, count: 10}, deletes)
		if got := f.settle().Total.Computed; got != 10*chunkSize {
			t.Errorf("got %d computed chunks from one rank, want 10", got/chunkSize)
		}

		for rank := range 2 {
			f.reportRank("a", l1, rank, span{first: 10, count: 20})
			f.reportRank("a", l1, rank, span{first: 10, count: 20}, deletes)
		}
		if got := f.settle().Total.Computed; got != 30*chunkSize {
			t.Errorf("got %d computed chunks after both ranks have stored some, want 30", got/chunkSize)
		}
	})
}

func TestComputed_RoundEndsBetweenTheRanksOfAClear(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		deletes := func(b *directory.Batch) { b.Type = directory.Delete }
		f.start("a", withoutP2P)
		time.Sleep(minRoundLength / 3)
		for _, stored := range []span{{first: 0, count: 10}, {first: 10, count: 10}} {
			f.settle()
			f.reportRank("a", l1, 0, stored)
			f.reportRank("a", l1, 1, stored)
		}
		f.reportRank("a", l1, 1, span{first: 0, count: 20}, deletes)
		time.Sleep(minRoundLength)
		f.reportRank("a", l1, 0, span{first: 0, count: 20}, deletes)
		if got := f.settle().Total.Computed; got != 20*chunkSize {
			t.Errorf("got %d computed chunks, want 20", got/chunkSize)
		}
	})
}

// The steps are those of a server that recomputes, computes and loads one prompt each. A round can end after any of
// them, with a successful or a failed scrape.
func TestRecomputed_DoesNotDependOnWhereRoundsEnd(t *testing.T) {
	recomputed := span{first: 0, count: 3}
	fresh := span{first: 100, count: 5}
	loaded := span{first: 10, count: 8}
	const rank0, rank1 = 0, 1
	report := func(rank int, s span) func(*fixture) {
		return func(f *fixture) { f.reportRank("b", l1, rank, s) }
	}
	countLoad := func(f *fixture) { f.countLoad("b", loaded.count) }
	for name, steps := range map[string][]func(*fixture){
		"in order": {
			report(rank0, recomputed), report(rank1, recomputed),
			report(rank1, fresh), report(rank0, fresh),
			countLoad, report(rank0, loaded), report(rank1, loaded),
		},
		"interleaved": {
			report(rank0, recomputed), report(rank0, fresh), report(rank1, fresh), countLoad,
			func(f *fixture) {
				report(rank1, recomputed)(f)
				report(rank0, loaded)(f)
			},
			report(rank1, loaded),
		},
	} {
		for ends := range 1 << len(steps) { // Each bit ends a round after one step.
			withFixture(t, func(t *testing.T, f *fixture) {
				f.useOneReplica()
				f.start("a", withP2P)
				f.start("b", withP2P)
				f.compute("a", span{first: 0, count: 20})
				for i, step := range steps {
					step(f)
					if ends>>i&1 == 0 {
						continue
					}
					if (ends+i)%3 == 0 { // A third of the scrapes fail.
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
			d.Register(directory.Registration{ID: "a", RegistrationID: 1}, chunkSize)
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
