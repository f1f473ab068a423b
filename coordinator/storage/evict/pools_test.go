package evict_test

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// One server is written to without pause, while it restarts, leaders change and another server hangs.
func TestLimit_BoundsRealUsageAcrossFaults(t *testing.T) {
	const limit, perSecond = 400, 5
	for _, adapter := range []string{"fs", "fs_native", "s3", "valkey"} {
		for seed := range uint64(3) {
			if !testutil.Long() && seed > 0 {
				break
			}
			t.Run(fmt.Sprint(adapter, "/", seed), func(t *testing.T) {
				r := rand.New(rand.NewPCG(seed, 0))
				f := newFleet(t)
				busy, small, hung := f.addServer(adapter), f.addServer("fs"), f.addServer("fs")
				small.storeEach(0, limit)
				hung.storeEach(0, 2*limit)
				hung.DelayDeletes(time.Hour)
				busy.pin(0, 1, 1)
				f.enforce(limitOf(limit))
				next, filled := 0, false
				for second := range 600 {
					if busy.Running() {
						busy.storeEach(next, next+perSecond)
						next += perSecond
					}
					f.Run(time.Second)
					// The leader changes about every two minutes, and the server crashes about once a minute.
					switch n := r.IntN(60); {
					case n == 0 && second%2 == 0:
						f.Depose(2 * time.Second)
					case n == 1 && busy.Running():
						f.Run(reportTime) // Files whose reports are lost would not count.
						busy.Kill()
						f.After(time.Duration(r.IntN(40))*time.Second, busy.Start)
					}
					used := busy.disk.Len()
					filled = filled || used >= limit
					tooFew := filled && used < limit*7/10
					tooMany := used > limit+10*perSecond // The limit may lag by ten seconds of writes.
					if tooFew || tooMany {
						t.Fatalf("got %d files after %d s, with a limit of %d", used, second, limit)
					}
				}
				if !filled || !busy.has(0) || small.disk.Len() != limit {
					t.Errorf("reached the limit: %v, kept the pinned chunk: %v, files of the other pool: %d of %d",
						filled, busy.has(0), small.disk.Len(), limit)
				}
			})
		}
	}
}

func TestLimit_HoldsWhenIndexedFilesAreMissing(t *testing.T) {
	const limit, perSecond = 400, 5
	for _, missing := range []int{10, 150, limit} {
		f := newFleet(t)
		s := f.addServer("fs")
		s.storeEach(0, limit)
		s.removeFiles(0, missing)
		f.enforce(limitOf(limit))
		for next := limit; next < 6*limit; next += perSecond {
			s.storeEach(next, next+perSecond)
			f.Run(time.Second)
			if s.disk.Len() > limit+10*perSecond {
				t.Fatalf("%d missing: got %d files with a limit of %d", missing, s.disk.Len(), limit)
			}
		}
		f.Run(time.Minute)
		if f.indexed() != s.disk.Len() || f.indexed() < limit*8/10 {
			t.Errorf("%d missing: got %d keys and %d files, want both near %d", missing, f.indexed(), s.disk.Len(),
				limit)
		}
	}
}

// The round stays open until the request to the hung server times out, but the restarted one need not wait for that.
func TestLimit_RepeatsTheDeletesOfARestartedServerAtOnce(t *testing.T) {
	f := newFleet(t)
	hung, restarted := f.addServer("fs"), f.addServer("fs")
	for _, s := range []server{hung, restarted} {
		s.storeEach(0, 20)
		s.DelayDeletes(time.Hour)
	}
	f.enforce(limitOf(10))
	f.RunUntil(time.Minute, func() bool { return len(f.requests) == 2 })
	restarted.DelayDeletes(0)
	restarted.Restart()
	f.Run(5 * time.Second)
	if restarted.disk.Len() != 9 {
		t.Errorf("got %d files 5 s after the restart, want 9", restarted.disk.Len())
	}
}

func TestLimit_StartsNoRoundWhileTheTermIsEnding(t *testing.T) {
	f := newFleet(t)
	f.addServer("fs").storeEach(0, 20)
	f.Run(reportTime)
	f.ConfigureEviction(func(env *evict.Env) { env.Policy, env.Stopping = limitOf(10), func() bool { return true } })
	f.Run(time.Minute)
	if f.deleted != 0 {
		t.Errorf("got %d deletes, want none", f.deleted)
	}
}

func TestLimit_DependsOnTheAdapter(t *testing.T) {
	const capacity = 100
	f := newFleet(t)
	servers := map[string]server{}
	want := map[string]int{
		"fs":     45,       // 90% of its limit of 50
		"valkey": 81,       // 90% of the limit of 90 that its declared capacity yields
		"s3":     capacity, // It has no limit.
	}
	for adapter := range want {
		servers[adapter] = f.addServerOn(f.NewStore(adapter, capacity), nil)
		servers[adapter].storeEach(0, capacity)
	}
	f.enforce(l2policy.Policy{Limits: map[string]int64{"fs": 50 * chunkBytes, "valkey": l2policy.Declared}})
	f.Run(time.Minute)
	for adapter, files := range want {
		s, gone := servers[adapter], int64(capacity-files)
		evictions := l2policy.Evictions{Limit: l2policy.Amount{Keys: gone, Bytes: gone * chunkBytes}}
		if s.disk.Len() != files || !s.has(capacity-1) || s.report().Evicted != evictions {
			t.Errorf("%s: got %d files and %+v, want the newest %d", adapter, s.disk.Len(), s.report(), files)
		}
	}
}

func TestEvict_RemovesTheEndOfAPromptFirst(t *testing.T) {
	for name, bound := range bounds {
		f := newFleet(t)
		s := f.addServer("fs")
		bound(f, 50)
		for first := 0; first < 700; first += 7 { // Each prompt has seven consecutive chunks.
			s.Store(s.prompt(first, first+1, first+2, first+3, first+4, first+5, first+6))
			f.Run(10 * time.Second)
			for n := max(first-100, 0); n < first+7; n++ {
				if n%7 != 0 && s.has(n) && !s.has(n-1) {
					t.Fatalf("%s: chunk %d has outlived its parent", name, n)
				}
			}
		}
		if files := s.disk.Len(); files > 50 || files < 35 {
			t.Errorf("%s: got %d files, want 35 to 50", name, files)
		}
	}
}

func TestEvict_ReasonsDoNotAddUp(t *testing.T) {
	f := newFleet(t)
	s := f.addServer("fs")
	s.storeEach(0, 100)
	f.Run(reportTime)
	f.Directory().SetDefaultQuota(90 * chunkBytes)
	f.ConfigureEviction(func(env *evict.Env) { env.Policy, env.Interval = limitOf(90), evict.LimitInterval })
	f.Run(time.Minute)
	if s.disk.Len() != 80 || s.report().Evicted.Quota.Keys != 20 {
		t.Errorf("got %d files and %+v, want only the quota's 20 evictions", s.disk.Len(), s.report())
	}
}

func TestLimit_ReportsWhyItMakesNoProgress(t *testing.T) {
	for cause, set := range map[l2policy.Cause]func(s server, broken bool){
		l2policy.RequestsFail: server.RejectDeletes,
		l2policy.Unreported:   server.denyDeletes,
		l2policy.Paused:       func(s server, broken bool) { s.f.SetDisputed(broken) },
		l2policy.NoServer: func(s server, broken bool) {
			if broken {
				s.Stop()
			} else {
				s.Start()
			}
		},
		l2policy.Pinned: func(s server, broken bool) {
			if broken {
				s.pin(0, 15, 1)
			} else {
				s.pin(0, 15, -1)
			}
		},
	} {
		f := newFleet(t)
		s := f.addServer("fs")
		s.storeEach(0, 20)
		f.Run(reportTime)
		set(s, true)
		f.enforce(limitOf(10))
		f.Run(20 * time.Second)
		if s.report().LimitStall != nil {
			t.Errorf("%s: got a stall after 20 s, want none yet", cause)
		}
		for range 20 {
			f.Run(13 * time.Second)
			if s.report().LimitStall == nil || s.report().LimitStall.Cause != cause {
				t.Fatalf("got the stall %+v, want %s", s.report().LimitStall, cause)
			}
		}
		set(s, false)
		f.Run(time.Minute)
		if s.report().LimitStall != nil || s.disk.Len() > 10 {
			t.Errorf("%s: got %d files and the stall %+v after the fix", cause, s.disk.Len(), s.report().LimitStall)
		}
	}
}

func TestLimit_GivesAServerThatReturnsTimeToDelete(t *testing.T) {
	for _, absence := range []time.Duration{29 * time.Second, 5 * time.Minute} {
		f := newFleet(t)
		s := f.addServer("fs")
		s.storeEach(0, 20)
		f.Run(reportTime)
		s.Stop()
		f.enforce(limitOf(10))
		f.Run(absence)
		s.Start()
		for range 600 {
			f.Run(100 * time.Millisecond)
			if stall := s.report().LimitStall; stall != nil && stall.Cause != l2policy.NoServer {
				t.Fatalf("got the stall %+v after an absence of %v", stall, absence)
			}
		}
		if s.disk.Len() > 10 {
			t.Errorf("got %d files after an absence of %v, want at most 10", s.disk.Len(), absence)
		}
	}
}

func TestLimit_ForgetsTheFailuresOfAServerThatCrashed(t *testing.T) {
	f := newFleet(t)
	s := f.addServer("fs")
	s.storeEach(0, 20)
	f.Run(reportTime)
	s.Kill()
	f.enforce(limitOf(10))
	f.Run(40 * time.Second)
	if s.report().LimitStall == nil {
		t.Fatal("got no stall while the server is down")
	}
	s.RejectDeletes(true)
	s.Start()
	f.Run(10 * time.Second)
	if s.report().LimitStall != nil {
		t.Errorf("got the stall %+v right after the restart", s.report().LimitStall)
	}
	f.Run(time.Minute)
	if s.report().LimitStall == nil {
		t.Error("got no stall although the new process rejects deletes too")
	}
}

func TestExpiry_ForgetsTheFailuresOfAServerThatCrashed(t *testing.T) {
	f := newFleet(t)
	s := f.addServer("fs")
	s.storeEach(0, 1)
	s.RejectDeletes(true)
	f.enforce(l2policy.Policy{MaxIdle: 2 * time.Minute})
	f.Run(10 * time.Minute)
	if s.report().ExpiryStall == nil {
		t.Fatal("got no stall while deletes fail")
	}
	s.pin(0, 1, 1) // Nothing is left to expire, so no delete can end the stall.
	s.Restart()
	for range 30 {
		f.Run(10 * time.Second)
		if s.report().ExpiryStall != nil {
			t.Fatalf("got the stall %+v after the restart", s.report().ExpiryStall)
		}
	}
}

func TestExpiry_DeletesOnlyIdleChunks(t *testing.T) {
	const unused, readInL1, readInL2, pinned = 1, 2, 3, 4
	for _, maxIdle := range []time.Duration{2 * time.Minute, 30 * 24 * time.Hour, l2policy.MaxIdle} {
		f := newFleet(t)
		s := f.addServer("fs")
		withoutL2 := f.addServerOn(f.NewStore("", 0), func(o *simulation.ServerOptions) { o.BufferOnly = false })
		f.enforce(l2policy.Policy{MaxIdle: maxIdle})
		f.Run(f.Now().Truncate(time.Minute).Add(57 * time.Second).Sub(f.Now())) // The store ends its minute.
		s.storeEach(unused, pinned+1)
		withoutL2.storeEach(readInL1, readInL1+1)
		s.pin(pinned, pinned+1, 1)
		f.Run(reportTime)
		f.Suspend(maxIdle - time.Minute)
		withoutL2.Serve(s.prompt(readInL1))
		s.Serve(s.prompt(readInL2))
		f.Run(time.Minute - reportTime)
		if s.disk.Len() != 4 {
			t.Errorf("%v: got %d files at the deadline, want all", maxIdle, s.disk.Len())
		}
		f.Elect()
		f.Run(30 * time.Second)
		if s.has(unused) || s.disk.Len() != 3 || s.report().Evicted.Idle.Keys != 1 {
			t.Errorf("%v: got the deletes %q, want one for the unused chunk", maxIdle, f.takeRequests())
		}
	}
}

func TestExpiry_GivesChunksTimeToBeUsedAfterAnOutage(t *testing.T) {
	const hot, cold = 1, 2
	for _, restartDelay := range []time.Duration{0, time.Minute} {
		f := newFleet(t)
		s := f.addServer("fs")
		s.storeEach(hot, cold+1)
		f.enforce(l2policy.Policy{MaxIdle: time.Hour})
		s.Kill()
		f.Suspend(90 * time.Minute)
		f.After(restartDelay, s.Start)
		for minute := 1; minute <= 50; minute++ {
			f.After(time.Duration(minute)*time.Minute, func() { s.Serve(s.prompt(100)) })
		}
		f.Run(20 * time.Minute)
		f.Elect()
		f.Run(20 * time.Minute)
		s.Serve(s.prompt(hot))
		f.Run(25 * time.Minute)
		if got, want := f.takeRequests(), fmt.Sprintf("mp-0: [%d]", cold); got != want {
			t.Errorf("got the deletes %q, want %q", got, want)
		}
	}
}

func TestExpiry_WaitsForClusterTime(t *testing.T) {
	f := newFleet(t)
	f.addServer("fs").storeEach(0, 1)
	f.ConfigureEviction(func(env *evict.Env) {
		env.Policy.MaxIdle = time.Hour
		env.ClusterTime = func(now time.Time) (time.Time, bool) { return now.Add(48 * time.Hour), false }
	})
	f.Run(time.Minute)
	if f.deleted != 0 {
		t.Errorf("got %d deletes by the leader's own clock, want none", f.deleted)
	}
}

// The only way to tell missing files from denied deletes is to delete a file that exists, which must have expired.
func TestExpiry_NeverProbesWithALiveChunk(t *testing.T) {
	f := newFleet(t)
	s := f.addServer("fs")
	s.storeEach(0, 20)
	s.removeFiles(0, 20)
	f.enforce(l2policy.Policy{MaxIdle: 10 * time.Minute})
	f.Run(9 * time.Minute)
	s.storeEach(20, 30)
	f.Run(9 * time.Minute)
	if s.disk.Len() != 10 || s.report().ExpiryStall == nil {
		t.Errorf("got %d files and the stall %+v, want 10 and a stall", s.disk.Len(), s.report().ExpiryStall)
	}
	f.Run(6 * time.Minute)
	if s.disk.Len() != 0 || f.indexed() != 0 || s.report().ExpiryStall != nil {
		t.Errorf("got %d files, %d keys and %+v, want none", s.disk.Len(), f.indexed(), s.report())
	}
}
