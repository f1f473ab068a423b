package evict

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/l2policy"
)

// One server is written to without pause, while servers restart, leaders change and another server hangs.
func TestLimit_BoundsRealUsageAcrossFaults(t *testing.T) {
	const limit, perSecond = 400, 5
	for _, backend := range []string{"fs", "fs_native", "s3", "valkey"} {
		for seed := range uint64(3) {
			t.Run(fmt.Sprint(backend, "/", seed), func(t *testing.T) {
				r := rand.New(rand.NewPCG(seed, 0))
				f := newFleet(t, limitOf(limit))
				busy, small, hung := f.addServer("busy", backend), f.addServer("small", "fs"), f.addServer("hung", "fs")
				small.storeEach(0, limit)
				hung.storeEach(0, 2*limit)
				hung.hangs = true
				f.dir.ChangePins(1, []chunks.Key{keyOf(0)}, 1)
				f.elect(0)
				next, filled := uint64(0), false
				for second := range 600 {
					if !busy.down {
						busy.storeEach(next, next+perSecond)
						next += perSecond
					}
					f.runFor(time.Second)
					switch n := r.IntN(60); {
					case n == 0 && second%2 == 0:
						f.elect(2 * time.Second)
					case n == 1 && !busy.down:
						busy.down = true
						f.after(time.Duration(r.IntN(40))*time.Second, busy.restart)
					}
					used := len(busy.files)
					if filled = filled || used >= limit; used > limit+10*perSecond || filled && used < limit*7/10 {
						t.Fatalf("got %d files after %d s, with a limit of %d", used, second, limit)
					}
				}
				if !filled || !busy.has(0) || len(small.files) != limit {
					t.Errorf("reached the limit: %v, kept the pinned chunk: %v, files of the other pool: %d of %d",
						filled, busy.has(0), len(small.files), limit)
				}
			})
		}
	}
}

func TestLimit_HoldsWhenIndexedFilesAreMissing(t *testing.T) {
	const limit, perSecond = 400, 5
	for _, missing := range []uint64{10, 150, limit} {
		f := newFleet(t, limitOf(limit))
		s := f.addServer("a", "fs")
		s.storeEach(0, limit)
		for chunk := range missing {
			delete(s.files, chunk)
		}
		f.elect(0)
		for next := uint64(limit); next < 6*limit; next += perSecond {
			s.storeEach(next, next+perSecond)
			if f.runFor(time.Second); len(s.files) > limit+10*perSecond {
				t.Fatalf("%d missing: got %d files with a limit of %d", missing, len(s.files), limit)
			}
		}
		f.runFor(time.Minute)
		if indexed := f.dir.Chunks().Keys(); indexed != int64(len(s.files)) || indexed < limit*8/10 {
			t.Errorf("%d missing: got %d keys and %d files, want both near %d", missing, indexed, len(s.files), limit)
		}
	}
}

func TestLimit_DependsOnTheAdapter(t *testing.T) {
	f := newFleet(t, l2policy.Policy{Limits: map[string]int64{"fs": 50 * chunkBytes, "valkey": l2policy.Declared}})
	want := map[string]int{"fs": 45, "valkey": 16, "s3": 100}
	for backend := range want {
		f.addServer(backend, backend).storeEach(0, 100)
	}
	f.elect(0)
	f.runFor(time.Minute)
	for backend, files := range want {
		s := f.servers[backend]
		evicted := l2policy.Amount{Keys: int64(100 - files), Bytes: int64(100-files) * chunkBytes}
		if len(s.files) != files || !s.has(99) || s.report().Evicted != (l2policy.Evictions{Limit: evicted}) {
			t.Errorf("%s: got %d files and %+v, want the newest %d", backend, len(s.files), s.report(), files)
		}
	}
}

func TestEvict_RemovesTheEndOfAPromptFirst(t *testing.T) {
	for _, reason := range []reason{overLimit, overQuota} {
		f := newFleet(t, limitOf(50))
		if reason == overQuota {
			f.env.Policy = l2policy.Policy{}
			f.dir.SetDefaultQuota(50 * chunkBytes)
		}
		s := f.addServer("a", "fs")
		f.elect(0)
		for first := uint64(0); first < 700; first += 7 {
			s.store(first, first+1, first+2, first+3, first+4, first+5, first+6)
			f.runFor(10 * time.Second)
			for chunk := range s.files {
				if chunk%7 != 0 && !s.has(chunk-1) {
					t.Fatalf("reason %d: chunk %d has outlived its parent", reason, chunk)
				}
			}
		}
		if len(s.files) > 50 || len(s.files) < 35 {
			t.Errorf("reason %d: got %d files, want 35 to 50", reason, len(s.files))
		}
	}
}

func TestEvict_ReasonsDoNotAddUp(t *testing.T) {
	f := newFleet(t, limitOf(90))
	f.env.Every = limitInterval
	f.dir.SetDefaultQuota(90 * chunkBytes)
	s := f.addServer("a", "fs")
	s.storeEach(0, 100)
	f.elect(time.Second)
	if f.runFor(time.Minute); len(s.files) != 80 || s.report().Evicted.Quota.Keys != 20 {
		t.Errorf("got %d files and %+v, want only the quota's 20 evictions", len(s.files), s.report())
	}
}

func TestLimit_ReportsWhyItMakesNoProgress(t *testing.T) {
	var pinned []chunks.Key
	for chunk := range uint64(15) {
		pinned = append(pinned, keyOf(chunk))
	}
	for cause, set := range map[l2policy.Cause]func(s *server, broken bool){
		l2policy.RequestsFail: func(s *server, broken bool) { s.down = broken },
		l2policy.Unreported:   func(s *server, broken bool) { s.denied = broken },
		l2policy.Paused:       func(s *server, broken bool) { s.paused = broken },
		l2policy.NoServer: func(s *server, broken bool) {
			if s.dir.Deregister("a", 0, 1); !broken {
				s.restart()
			}
		},
		l2policy.Pinned: func(s *server, broken bool) {
			if broken {
				s.dir.ChangePins(1, pinned, 1)
			} else {
				s.dir.ChangePins(2, pinned, -1)
			}
		},
	} {
		f := newFleet(t, limitOf(10))
		s := f.addServer("a", "fs")
		s.storeEach(0, 20)
		f.runFor(time.Second)
		set(s, true)
		f.elect(0)
		if f.runFor(20 * time.Second); s.report().LimitStall != nil {
			t.Errorf("%s: got a stall after 20 s, want none yet", cause)
		}
		for range 20 {
			if f.runFor(13 * time.Second); s.report().LimitStall == nil || s.report().LimitStall.Cause != cause {
				t.Fatalf("got the stall %+v, want %s", s.report().LimitStall, cause)
			}
		}
		set(s, false)
		if f.runFor(time.Minute); s.report().LimitStall != nil || len(s.files) > 10 {
			t.Errorf("%s: got %d files and the stall %+v after the fix", cause, len(s.files), s.report().LimitStall)
		}
	}
}

func TestExpiry_DeletesOnlyIdleChunks(t *testing.T) {
	const unused, readInL1, readInL2, pinned = 1, 2, 3, 4
	for _, maxIdle := range []time.Duration{2 * time.Minute, 30 * 24 * time.Hour, l2policy.MaxIdle} {
		f := newFleet(t, l2policy.Policy{MaxIdle: maxIdle})
		s := f.addServer("a", "fs")
		f.runFor(58 * time.Second) // The store is at the end of its minute.
		s.storeEach(unused, pinned+1)
		f.dir.ChangePins(1, []chunks.Key{keyOf(pinned)}, 1)
		f.runFor(maxIdle - time.Minute)
		f.elect(0)
		s.send(s.batch(chunks.L1, directory.Access, readInL1))
		s.send(s.batch(chunks.L2, directory.Access, readInL2))
		if f.runFor(time.Minute); len(s.files) != 4 {
			t.Errorf("%v: got %d files at the deadline, want all", maxIdle, len(s.files))
		}
		f.elect(time.Second)
		if f.runFor(30 * time.Second); s.has(unused) || len(s.files) != 3 || s.report().Evicted.Idle.Keys != 1 {
			t.Errorf("%v: got the files %v, want all but the unused one", maxIdle, s.files)
		}
	}
}

func TestExpiry_GivesChunksTimeToBeUsedAfterAnOutage(t *testing.T) {
	const hot, cold = 1, 2
	for _, reportDelay := range []time.Duration{0, time.Minute} {
		f := newFleet(t, l2policy.Policy{MaxIdle: time.Hour})
		s := f.addServer("a", "fs")
		s.storeEach(hot, cold+1)
		f.runFor(90 * time.Minute)
		f.elect(0)
		f.after(reportDelay, s.restart)
		for minute := 1; minute <= 50; minute++ {
			f.after(time.Duration(minute)*time.Minute, func() { s.store(100) })
		}
		f.runFor(20 * time.Minute)
		f.elect(time.Second)
		f.runFor(20 * time.Minute)
		s.send(s.batch(chunks.L1, directory.Access, hot))
		if f.runFor(25 * time.Minute); !s.has(hot) || s.has(cold) {
			t.Errorf("got the files %v, want the hot one but not the cold one", s.files)
		}
	}
}

func TestExpiry_WaitsForClusterTime(t *testing.T) {
	f := newFleet(t, l2policy.Policy{MaxIdle: time.Hour})
	f.env.ClusterTime = func(now time.Time) (time.Time, bool) { return now.Add(48 * time.Hour), false }
	f.addServer("a", "fs").store(1)
	f.elect(0)
	if f.runFor(time.Minute); f.deleted != 0 {
		t.Errorf("got %d deletes by the leader's own clock, want none", f.deleted)
	}
}

// The only way to tell missing files from denied deletes is to delete a file that exists, which must have expired.
func TestExpiry_NeverProbesWithALiveChunk(t *testing.T) {
	f := newFleet(t, l2policy.Policy{MaxIdle: 10 * time.Minute})
	s := f.addServer("a", "fs")
	s.storeEach(0, 20)
	clear(s.files)
	f.elect(0)
	f.runFor(9 * time.Minute)
	s.storeEach(20, 30)
	if f.runFor(9 * time.Minute); len(s.files) != 10 || s.report().ExpiryStall == nil {
		t.Errorf("got %d files and the stall %+v, want 10 and a stall", len(s.files), s.report().ExpiryStall)
	}
	if f.runFor(6 * time.Minute); len(s.files) != 0 || f.dir.Chunks().Keys() != 0 || s.report().ExpiryStall != nil {
		t.Errorf("got %d files, %d keys and %+v, want none", len(s.files), f.dir.Chunks().Keys(), s.report())
	}
}

// fullPools returns a fleet whose pools are at their limits, and a function that stores further chunks for a second.
// The chunks have been used in random order.
func fullPools(t testing.TB, pools, keysPerPool, perSecond int) (f *fleet, write func()) {
	policy := limitOf(int64(keysPerPool))
	policy.MaxIdle = 7 * 24 * time.Hour
	f = newFleet(t, policy)
	var servers []*server
	for i := range pools {
		servers = append(servers, f.addServer(fmt.Sprint("mp-", i), "fs"))
		servers[i].files = nil
	}
	next := uint64(0)
	store := func(s *server, count int) {
		numbers := make([]uint64, count)
		for i := range numbers {
			numbers[i], next = next, next+1
		}
		s.send(s.batch(chunks.L2, directory.Store, numbers...))
	}
	r := rand.New(rand.NewPCG(1, 0))
	const batch = 1000
	for range keysPerPool / batch {
		for _, s := range servers {
			store(s, batch)
		}
		f.runFor(time.Second)
	}
	for range pools * keysPerPool / batch {
		numbers := make([]uint64, batch)
		for i := range numbers {
			numbers[i] = r.Uint64N(next)
		}
		servers[0].send(servers[0].batch(chunks.L2, directory.Access, numbers...))
		f.runFor(10 * time.Millisecond)
	}
	f.runFor(time.Second)
	f.elect(0)
	return f, func() {
		for _, s := range servers {
			store(s, perSecond)
		}
		f.runFor(time.Second)
	}
}

func TestLimit_DoesNotScanForEachRound(t *testing.T) {
	f, write := fullPools(t, 10, 20_000, 0)
	batches := 0
	f.env.Stopping = func() bool { batches++; return false } // A scan calls it once per 1,024 rows.
	f.env.Policy = limitOf(19_000)
	f.elect(0)
	for range 60 {
		write()
	}
	if scans := batches / 195; scans != 1 || f.dir.Chunks().Keys() != 171_000 {
		t.Errorf("got %d scans and %d keys, want 1 scan for all pools and 171000 keys", scans, f.dir.Chunks().Keys())
	}
}

// BenchmarkHoldLimits holds 100 pools with 10 million keys at their limits, with expiry enabled, for ten minutes of
// virtual time. The CPU time includes applying the store and delete events, but not HTTP and Raft.
func BenchmarkHoldLimits(b *testing.B) {
	const pools, keysPerPool, seconds = 100, 100_000, 600
	for _, perSecond := range []int{10, 100} {
		b.Run(fmt.Sprintf("stores=%d/s", pools*perSecond), func(b *testing.B) {
			f, write := fullPools(b, pools, keysPerPool, perSecond)
			before := processorTime(b)
			for b.Loop() {
				for range seconds {
					write()
				}
			}
			b.ReportMetric(100*(processorTime(b)-before).Seconds()/float64(seconds*b.N), "%core")
			b.ReportMetric(float64(f.deleted)/float64(seconds*b.N), "deletes/s")
			for _, pool := range ListPools(f.dir.Chunks(), nil) {
				if pool.Keys > int64(keysPerPool+10*perSecond) || pool.Keys < keysPerPool*7/10 {
					b.Errorf("got %d keys in %v, with a limit of %d", pool.Keys, pool.Pool, keysPerPool)
				}
			}
		})
	}
}
