package evict

import (
	"encoding/binary"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
	"github.com/kvctrl/kvctrl/internal/l2policy"
)

// leave creates files that no running process has stored, and that no event reports.
func (s *server) leave(first, end uint64) {
	for chunk := first; chunk < end; chunk++ {
		s.files[chunk] = -1
	}
}

// scan makes the index agree with the server's files. The unindexed ones belong to a model, and are a day old.
func (s *server) scan(model string) {
	pool := directory.PoolOf(&s.Holder)
	unindexed := maps.Clone(s.files)
	var missing []uint64
	s.dir.Chunks().Walk(pool.Holder(), func(key chunks.Key) {
		chunk := binary.BigEndian.Uint64(key.Hash)
		if delete(unindexed, chunk); !s.has(chunk) {
			missing = append(missing, chunk)
		}
	})
	repair := directory.Repair{
		Number: s.dir.RepairState().Listing.Number + 1, Pool: pool, Server: s.Instance, Scan: true,
		Bits: directory.FilterBits(0), Now: s.now.UnixMilli(),
		WrittenAt: []int64{s.now.Add(-24 * time.Hour).UnixMilli()},
	}
	step := func(step directory.RepairStep, numbers ...uint64) {
		b := s.batch(chunks.L2, directory.Store, numbers...)
		b.Families[0].Model = model
		repair.Step, repair.Families, repair.Runs = step, b.Families, b.Runs
		s.dir.Repair(&repair)
	}
	step(directory.Begin)
	step(directory.Remove, missing...)
	step(directory.Add, slices.Sorted(maps.Keys(unindexed))...)
	step(directory.Complete)
}

// countFiles returns the number of files from first up to end.
func (s *server) countFiles(first, end uint64) (n int) {
	for chunk := first; chunk < end; chunk++ {
		if s.has(chunk) {
			n++
		}
	}
	return n
}

// withUnservedFiles returns a server that has stored the chunks 0 to 49, on a disk with further ones of another model.
func withUnservedFiles(t *testing.T, policy l2policy.Policy, count uint64) *server {
	f := newFleet(t, policy)
	s := f.addServer("a", "fs")
	f.dir.UpdateLayout(topology.Update{})
	s.storeEach(0, 50)
	s.leave(1000, 1000+count)
	f.runFor(2 * time.Second)
	s.scan("theirs")
	f.elect(0)
	return s
}

func TestUnserved_CountsAsUsageButIsNotEvicted(t *testing.T) {
	for name, c := range map[string]struct {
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
		s := withUnservedFiles(t, c.policy, uint64(c.unserved))
		if c.quota > 0 {
			s.dir.SetDefaultQuota(c.quota * chunkBytes)
		}
		s.runFor(10 * time.Minute)
		if own := s.countFiles(0, 50); own != c.wantOwn || len(s.files)-own != c.unserved {
			t.Errorf("%s: got %d own files and %d others, want %d and %d", name, own, len(s.files)-own, c.wantOwn,
				c.unserved)
		}
		report := s.report()
		if report.UnservedBytes != int64(c.unserved)*chunkBytes ||
			!slices.Equal(report.UnservedModels, []string{"theirs"}) {
			t.Errorf("%s: got the report %+v", name, report)
		}
	}
}

func TestUnserved_IsEvictedWithConsentOrOnceServed(t *testing.T) {
	for name, allow := range map[string]func(*server){
		"consent": func(s *server) {
			s.env.Policy.Unserved = []string{"the*"}
			s.elect(0)
		},
		"served": func(s *server) {
			b := s.batch(chunks.L1, directory.Access, 2000)
			b.Families[0].Model = "theirs"
			s.send(b)
		},
	} {
		s := withUnservedFiles(t, limitOf(100), 200)
		s.runFor(time.Minute)
		allow(s)
		if s.runFor(time.Minute); len(s.files) != 90 || s.countFiles(0, 50) != 50 || s.report().UnservedBytes != 0 {
			t.Errorf("%s: got %d files and %+v, want 90, with all of the newest 50", name, len(s.files), s.report())
		}
	}
}

func TestPolicies_NothingIsEvictedUntilAllAreKnown(t *testing.T) {
	strict := limitOf(10)
	strict.MaxIdle = 2 * time.Minute
	f := newFleet(t, strict)
	var all l2policy.Policies
	f.env.Policies = func() l2policy.Policies { return all }
	s := f.addServer("a", "fs")
	s.storeEach(0, 100)
	f.elect(0)
	for _, step := range []struct {
		policies l2policy.Policies
		want     int
	}{{nil, 100}, {l2policy.Policies{strict, limitOf(50)}, 45}, {l2policy.Policies{strict}, 0}} {
		all = step.policies
		if f.runFor(10 * time.Minute); len(s.files) != step.want {
			t.Errorf("with %v: got %d files, want %d", all, len(s.files), step.want)
		}
	}
}

func TestLimit_DeletesThatAScanRefutesFreeNothing(t *testing.T) {
	// fs_native reports no delete of an old file. fs reports some deletes, so its other files seem to be gone.
	for _, backend := range []string{"fs_native", "fs"} {
		f := newFleet(t, limitOf(20))
		s := f.addServer("a", backend)
		s.leave(0, 60)
		s.stuck = map[uint64]bool{}
		for chunk := range s.files {
			s.stuck[chunk] = true
		}
		next := uint64(100)
		runAndScan := func() {
			for range 30 {
				s.store(next)
				next++
				f.runFor(10 * time.Second)
			}
			s.scan("m")
		}
		f.elect(0)
		for range 3 {
			runAndScan()
		}
		for range 10 {
			f.runFor(time.Minute)
			keys, stall := f.dir.Chunks().Keys(), s.report().LimitStall
			if keys != int64(len(s.files)) || stall == nil || stall.Cause != l2policy.Ineffective {
				t.Fatalf("%s: got %d keys for %d files, and the stall %+v", backend, keys, len(s.files), stall)
			}
		}

		s.stuck = nil
		runAndScan()
		s.leave(1000, 1060)
		s.scan("m")
		f.runFor(time.Minute)
		keys := f.dir.Chunks().Keys()
		if len(s.files) > 20 || keys != int64(len(s.files)) || s.report().LimitStall != nil {
			t.Errorf("%s: got %d keys, %d files and %+v after the fix", backend, keys, len(s.files), s.report())
		}
	}
}

func TestLimit_KeepsCountingFilesThatAnAdapterHasForgotten(t *testing.T) {
	f := newFleet(t, limitOf(64))
	s := f.addServer("a", "nixl_store_dynamic")
	pool := directory.PoolOf(&s.Holder)
	s.storeEach(0, 56)
	if f.runFor(2 * time.Second); len(pools.Unmanaged(f.dir, pool)) > 0 {
		t.Error("the pool is unmanaged before the restart")
	}
	s.restart()
	s.storeEach(100, 164)
	f.elect(0)
	f.runFor(10 * time.Minute)
	keys := f.dir.Chunks().Keys()
	if keys != int64(len(s.files)) || keys > 64 || len(pools.Unmanaged(f.dir, pool)) == 0 {
		t.Errorf("got %d keys for %d files, want an unmanaged pool within its limit", keys, len(s.files))
	}
}

// A delete for the second adapter would remove the file of the first.
func TestLimit_SendsNoDeleteForASecondAdapter(t *testing.T) {
	policy := l2policy.Policy{Limits: map[string]int64{"a/fs": 100 * chunkBytes, "shared/fs": 10 * chunkBytes}}
	f := newFleet(t, policy)
	s := f.addServer("a", "fs")
	for _, shared := range []bool{false, true} {
		s.Shared = shared
		s.send(directory.Batch{Holder: s.Holder, Type: directory.Config})
		s.storeEach(0, 50)
	}
	f.elect(0)
	f.runFor(10 * time.Minute)
	local, nfs := directory.Pool{Instance: "a", Backend: "fs"}, directory.Pool{Backend: "fs"}
	unmanaged := pools.Unmanaged(f.dir, local, nfs)
	if _, found := unmanaged[nfs]; f.deleted > 0 || !found || len(unmanaged) != 1 {
		t.Errorf("got %d deletes and the unmanaged pools %v, want none and the shared one", f.deleted, unmanaged)
	}
}
