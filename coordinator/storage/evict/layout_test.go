package evict_test

import (
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// withUnservedFiles returns a server that has stored the chunks 0 to 49, on a disk with further ones of another model.
func withUnservedFiles(t *testing.T, count int) server {
	f := newFleet(t)
	s := f.addServer("fs")
	f.Commit(mpfsm.EncodeLayout(topology.Update{})) // This starts the record of served models.
	s.storeEach(0, 50)
	other := s
	other.Server = s.Engine(otherModel)
	other.leave(1000, 1000+count)
	f.Run(reportTime)
	s.Scan()
	return s
}

func TestUnserved_CountsAsUsageButIsNotEvicted(t *testing.T) {
	// The fleet has 50 files of its own. A pool above its limit is reduced to 90% of it, so a limit of 70 leaves 63
	// files. Unserved files count toward a limit unless they alone exceed it, and never toward a quota. A tenant above
	// its quota loses a fifth of its files.
	for name, tt := range map[string]struct {
		policy            l2policy.Policy
		quota             int64
		unserved, wantOwn int
	}{
		"limit":                       {policy: limitOf(70), unserved: 30, wantOwn: 33},
		"limit that cannot be met":    {policy: limitOf(70), unserved: 5000, wantOwn: 50},
		"limit below the fleet's own": {policy: limitOf(40), unserved: 5000, wantOwn: 36},
		"expiry":                      {policy: l2policy.Policy{MaxIdle: 2 * time.Minute}, unserved: 30},
		"tenant within its quota":     {quota: 60, unserved: 30, wantOwn: 50},
		"tenant above its quota":      {quota: 45, unserved: 30, wantOwn: 40},
	} {
		s := withUnservedFiles(t, tt.unserved)
		if tt.quota > 0 {
			s.f.Directory().SetDefaultQuota(tt.quota * chunkBytes)
		}
		s.f.enforce(tt.policy)
		s.f.Run(10 * time.Minute)
		if own := s.countFiles(0, 50); own != tt.wantOwn || s.disk.Len()-own != tt.unserved {
			t.Errorf("%s: got %d own files and %d others, want %d and %d", name, own, s.disk.Len()-own, tt.wantOwn,
				tt.unserved)
		}
		report := s.report()
		if report.UnservedBytes != int64(tt.unserved)*chunkBytes ||
			!slices.Equal(report.UnservedModels, []string{otherModel}) {
			t.Errorf("%s: got the report %+v", name, report)
		}
	}
}

func TestUnserved_IsEvictedWithConsentOrOnceServed(t *testing.T) {
	for name, allow := range map[string]func(server){
		"consent": func(s server) {
			policy := limitOf(100)
			policy.Unserved = []string{"the*"}
			s.f.enforce(policy)
		},
		"served": func(s server) {
			abort := s.Engine(otherModel).Lookup(s.prompt(2000))
			abort()
		},
	} {
		s := withUnservedFiles(t, 200)
		s.f.enforce(limitOf(100))
		s.f.Run(time.Minute)
		allow(s)
		s.f.Run(time.Minute)
		if s.disk.Len() != 90 || s.countFiles(0, 50) != 50 || s.report().UnservedBytes != 0 {
			t.Errorf("%s: got %d files and %+v, want 90, with all of the newest 50", name, s.disk.Len(), s.report())
		}
	}
}

func TestPolicies_NothingIsEvictedUntilAllAreKnown(t *testing.T) {
	strict := limitOf(10)
	strict.MaxIdle = 2 * time.Minute
	f := newFleet(t)
	s := f.addServer("fs")
	s.storeEach(0, 100)
	var all l2policy.Policies
	f.ConfigureEviction(func(env *evict.Env) {
		env.Policy, env.Policies = strict, func() l2policy.Policies { return all }
	})
	for _, step := range []struct {
		policies l2policy.Policies
		want     int
	}{
		{policies: nil, want: 100},
		{policies: l2policy.Policies{strict, limitOf(50)}, want: 45}, // 90% of the higher limit, and no expiry
		{policies: l2policy.Policies{strict}, want: 0},
	} {
		all = step.policies
		f.Run(10 * time.Minute)
		if s.disk.Len() != step.want {
			t.Errorf("with %v: got %d files, want %d", all, s.disk.Len(), step.want)
		}
	}
}

func TestLimit_DeletesThatAScanRefutesFreeNothing(t *testing.T) {
	// fs_native reports no delete of an old file. fs reports some deletes, so its other files seem to be gone.
	for _, adapter := range []string{"fs_native", "fs"} {
		f := newFleet(t)
		s := f.addServer(adapter)
		s.leave(0, 60)
		s.disk.FailDeletes(func(o mpmodel.Object) bool { return f.numbers[o.Hash] < 60 })
		next := 100
		runAndScan := func() {
			for range 30 {
				s.storeEach(next, next+1)
				next++
				f.Run(10 * time.Second)
			}
			s.Scan()
		}
		f.enforce(limitOf(20))
		for range 3 {
			runAndScan()
		}
		for range 10 {
			f.Run(time.Minute)
			f.RunUntil(reportTime, func() bool { return f.indexed() == s.disk.Len() }) // A probe may be on its way.
			stall := s.report().LimitStall
			if f.indexed() != s.disk.Len() || stall == nil || stall.Cause != l2policy.Ineffective {
				t.Fatalf("%s: got %d keys for %d files, and the stall %+v", adapter, f.indexed(), s.disk.Len(), stall)
			}
		}

		s.disk.FailDeletes(nil)
		runAndScan()
		s.leave(1000, 1060)
		s.Scan()
		f.Run(time.Minute)
		if s.disk.Len() > 20 || f.indexed() != s.disk.Len() || s.report().LimitStall != nil {
			t.Errorf("%s: got %d keys, %d files and %+v after the fix", adapter, f.indexed(), s.disk.Len(), s.report())
		}
	}
}

func TestLimit_OneFileThatReturnsRefutesNoDeletes(t *testing.T) {
	f := newFleet(t)
	s := f.addServer("fs_native")
	s.leave(0, 20)
	s.storeEach(20, 21)
	f.Run(reportTime)
	s.Scan()
	f.enforce(limitOf(20))
	f.Run(time.Minute)
	if s.disk.Len() != 18 { // 90% of the limit
		t.Fatalf("got %d files, want 18", s.disk.Len())
	}
	returns := 0 // the first chunk that was evicted
	for s.has(returns) {
		returns++
	}
	s.leave(100, 110)
	s.leave(returns, returns+1)
	s.Scan()
	for range 60 {
		f.Run(time.Second)
		if s.report().LimitStall != nil {
			t.Fatalf("got the stall %+v", s.report().LimitStall)
		}
	}
}

func TestLimit_TrustsDeletesAgainAfterAScanDuringTheirRound(t *testing.T) {
	f := newFleet(t)
	s, slow := f.addServer("fs_native"), f.addServer("fs")
	s.leave(0, 60)
	s.denyDeletes(true)
	f.enforce(limitOf(20))
	s.Scan()
	f.Run(5 * time.Second)

	// The dispute makes both servers delete in one round, which the slow one keeps open.
	f.SetDisputed(true)
	s.Scan()
	s.denyDeletes(false)
	slow.storeEach(100, 130)
	slow.DelayDeletes(20 * time.Second)
	f.Run(3 * time.Second)
	f.SetDisputed(false)
	f.Run(3 * time.Second)
	s.Scan()
	f.Run(time.Minute)

	s.storeEach(200, 210)
	f.Run(time.Minute)
	if files := s.disk.Len() + slow.disk.Len(); f.indexed() != files {
		t.Errorf("got %d keys for %d files", f.indexed(), files)
	}
}

func TestLimit_KeepsCountingFilesThatAnAdapterHasForgotten(t *testing.T) {
	f := newFleet(t)
	s := f.addServer("nixl_store_dynamic")
	pool := directory.Pool{Instance: s.ID(), Backend: "nixl_store_dynamic"}
	s.storeEach(0, 56)
	f.Run(reportTime)
	if len(pools.Unmanaged(f.Directory(), pool)) > 0 {
		t.Error("the pool is unmanaged before the restart")
	}
	s.Restart()
	s.disk.FailDeletes(func(o mpmodel.Object) bool { return f.numbers[o.Hash] < 56 })
	s.storeEach(100, 164)
	f.enforce(limitOf(64))
	f.Run(10 * time.Minute)
	if f.indexed() != s.disk.Len() || f.indexed() > 64 || len(pools.Unmanaged(f.Directory(), pool)) == 0 {
		t.Errorf("got %d keys for %d files, want an unmanaged pool within its limit", f.indexed(), s.disk.Len())
	}
}

func TestLimit_SendsNoDeleteToAnAdapterThatCannotDelete(t *testing.T) {
	f := newFleet(t)
	s := f.addServer("sagemaker-hyperpod")
	s.storeEach(0, 20)
	f.enforce(limitOf(10))
	f.Run(time.Minute)
	unmanaged := pools.Unmanaged(f.Directory(), directory.Pool{Instance: s.ID(), Backend: "sagemaker-hyperpod"})
	if f.deleted > 0 || len(unmanaged) != 1 {
		t.Errorf("got %d deletes and the unmanaged pools %v, want none and one", f.deleted, unmanaged)
	}
}

// A delete for the second adapter would remove the file of the first.
func TestLimit_SendsNoDeleteForASecondAdapter(t *testing.T) {
	f := newFleet(t)
	s := f.addReporter()
	for _, shared := range []bool{false, true} {
		s.Shared = shared
		s.send(directory.Batch{Holder: s.Holder, Type: directory.Config})
		s.report(directory.Store, hashesOf(0, 50))
	}
	f.enforce(l2policy.Policy{Limits: map[string]int64{"mp-0/fs": 100 * chunkBytes, "shared/fs": 10 * chunkBytes}})
	f.Run(10 * time.Minute)
	local, nfs := directory.Pool{Instance: "mp-0", Backend: "fs"}, directory.Pool{Backend: "fs"}
	unmanaged := pools.Unmanaged(f.Directory(), local, nfs)
	if _, found := unmanaged[nfs]; f.deleted > 0 || !found || len(unmanaged) != 1 {
		t.Errorf("got %d deletes and the unmanaged pools %v, want none and the shared one", f.deleted, unmanaged)
	}
}
