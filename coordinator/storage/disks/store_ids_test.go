package disks_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

// wantUnaccounted checks which departed servers keep a purge from being verified, apart from their pools.
func (f *fleet) wantUnaccounted(want ...string) {
	f.t.Helper()
	var got []string
	for _, a := range pools.Unaccounted(f.Directory) {
		got = append(got, a.Server)
	}
	if !slices.Equal(got, want) {
		f.t.Errorf("got the unaccounted servers %v, want %v", got, want)
	}
}

func TestStoreID_DecidesWhetherANewServerInherits(t *testing.T) {
	local := func(boot string) diskscan.StoreID { return diskscan.StoreID{ID: "local:1", Boot: boot} }
	named := diskscan.StoreID{ID: "name:cache"}
	for _, tt := range []struct {
		name          string
		before, after diskscan.StoreID
		// isCopy is true if the new directory has only the files from before the first server.
		isCopy, inherits bool
	}{
		{name: "same machine", before: local("a"), after: local("a"), inherits: true},
		{name: "volume or snapshot on another machine", before: local("a"), after: local("b")},
		{name: "clone on another machine", before: local("a"), after: local("b"), isCopy: true},
		{name: "same name", before: named, after: named, inherits: true},
		{name: "copied name", before: named, after: named, isCopy: true},
		{name: "same files under another ID", before: local("a"), after: diskscan.StoreID{ID: "local:2", Boot: "a"}},
		{name: "no ID"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFleet(t)
			old := f.startWithDisk("old")
			f.storeIDs[old.path] = tt.before
			f.run(5 * time.Second)
			old.write(keys(0, 100)...)
			old.store(keys(100, 120)...)
			old.scan()
			old.stop()

			dir := old.path
			if tt.isCopy {
				dir = t.TempDir()
			}
			f.storeIDs[dir] = tt.after
			next := f.mount("new", dir, "/cache", false)
			next.location = diskscan.SameDirectory
			next.write(keys(0, 100)...)
			f.run(5 * time.Second)
			result := next.scan()

			want := map[string]int64{"new": result.Files}
			if !tt.inherits {
				want["old"] = 120
			}
			f.wantKeys(want)
			if (result.Previous == "old") != tt.inherits {
				t.Errorf("got the previous server %q", result.Previous)
			}
			if tt.inherits {
				f.run(time.Minute)
				f.wantPools(map[string]int{"new/fs": 120})
				f.wantUnaccounted()
			}
		})
	}
}

func TestStoreID_DiskKeepsItsIndexAtTheSameAddressAfterAReboot(t *testing.T) {
	f := newFleet(t)
	old := f.startWithDisk("old")
	f.run(5 * time.Second)
	old.store(keys(0, 20)...)
	old.scan()
	old.stop()

	f.storeIDs[old.path] = diskscan.StoreID{ID: "local:" + old.path, Boot: "next boot"}
	next := &disk{server: &server{id: "new", path: old.path}, location: diskscan.SameDirectory}
	f.register(next.server, "host-old", 8080)
	f.run(5 * time.Second)
	next.scan()
	f.wantPools(map[string]int{"new/fs": 20})
	f.wantUnaccounted()
}

// The snapshot has every file of the absent disk, but a purge that empties it has not reached that disk.
func TestStoreID_AbsentDiskOutlivesItsSnapshotUntilItIsForgotten(t *testing.T) {
	for _, tt := range []struct {
		shared        bool
		before, after map[string]int
	}{
		{false, map[string]int{"a/fs": 40, "b/fs": 40}, map[string]int{"b/fs": 40}},
		{true, map[string]int{"shared/fs": 40, "shared/fs#2": 40}, map[string]int{"shared/fs": 40}},
	} {
		f := newFleet(t)
		a, b := f.mount("a", t.TempDir(), "/cache", tt.shared), f.mount("b", t.TempDir(), "/cache", tt.shared)
		for _, s := range []*disk{a, b} {
			f.storeIDs[s.path], s.location = diskscan.StoreID{ID: "local:1", Boot: s.id}, diskscan.SameDirectory
		}
		f.run(5 * time.Second)
		a.store(keys(0, 40)...)
		b.write(keys(0, 40)...)
		a.scan()
		a.stop()
		b.scan()
		f.wantPools(tt.before)
		f.wantUnaccounted("a")

		f.apply(mpfsm.EncodeForget("a", f.stamp()))
		f.wantPools(tt.after)
		f.wantUnaccounted()
	}
}

func TestStoreID_ForgetKeepsASharedPoolThatOthersMayUse(t *testing.T) {
	for _, store := range []string{"local with another server", "network"} {
		f, dir := newFleet(t), t.TempDir()
		if store == "network" {
			f.storeIDs[dir] = diskscan.StoreID{ID: "net:1"}
		}
		a, b := f.mount("a", dir, "/cache", true), f.mount("b", dir, "/cache", true)
		f.run(5 * time.Second)
		a.store(keys(0, 10)...)
		a.scan()
		b.scan()
		if store == "network" {
			b.stop()
		}
		f.apply(mpfsm.EncodeForget("a", f.stamp()))
		f.wantPools(map[string]int{"shared/fs": 10})
	}
}

func TestStoreID_ReplacementThatScansEarlyInheritsLater(t *testing.T) {
	f := newFleet(t)
	crashed := f.startWithDisk("crashed")
	replacement := f.mount("replacement", crashed.path, "/mount", false)
	f.run(5 * time.Second)
	crashed.store(keys(0, 200)...)
	crashed.scan()
	replacement.store(keys(200, 202)...)
	replacement.scan()
	f.wantKeys(map[string]int64{"crashed": 200, "replacement": 2})

	crashed.stop()
	replacement.scan()
	f.wantKeys(map[string]int64{"replacement": 202})
	replacement.wantScanned(true)
}

func TestStoreID_OverridesTheAddressOfADisk(t *testing.T) {
	for _, isSameDisk := range []bool{true, false} {
		f := newFleet(t)
		old := f.mount("old", t.TempDir(), "/cache", false)
		f.run(5 * time.Second)
		old.store(keys(0, 10)...)
		old.scan()
		old.stop()

		next := &disk{server: &server{id: "new", path: t.TempDir(), basePath: "/cache"}}
		if isSameDisk {
			next.path = old.path
		}
		f.register(next.server, "host-old", 8080)
		f.run(5 * time.Second)
		next.store(keys(10, 30)...)
		next.scan()
		if isSameDisk {
			f.wantUnaccounted()
		} else {
			f.wantUnaccounted("old")
		}
	}
}

func TestStoreID_AccountsForADepartedServerOfASharedPool(t *testing.T) {
	f, dir := newFleet(t), t.TempDir()
	a := f.mount("a", dir, "/nfs", true)
	scanned, unscanned := f.mount("b", dir, "/nfs", true), f.mount("c", dir, "/nfs", true)
	f.run(5 * time.Second)
	a.store(keys(0, 10)...)
	a.scan()
	scanned.scan()
	scanned.stop()
	unscanned.stop()
	f.mount("unlocated", dir, "/nfs", true).stop()
	f.wantUnaccounted("c", "unlocated")
	f.apply(mpfsm.EncodeForget("c", f.stamp()))
	f.wantUnaccounted("unlocated")
}

func TestStoreID_ClonesOnDifferentMachinesAreDifferentStores(t *testing.T) {
	for shared, want := range map[bool]map[string]int{
		false: {"a/fs": 110, "b/fs": 110},
		true:  {"shared/fs": 110, "shared/fs#2": 110},
	} {
		f := newFleet(t)
		servers := []*disk{f.mount("a", t.TempDir(), "/cache", shared), f.mount("b", t.TempDir(), "/cache", shared)}
		f.run(5 * time.Second)
		for i, s := range servers {
			f.storeIDs[s.path] = diskscan.StoreID{ID: "local:1", Boot: s.id}
			s.write(keys(0, 100)...)
			s.store(keys(100+10*i, 110+10*i)...)
		}
		for _, s := range slices.Concat(servers, servers) {
			_, _ = s.tryScan(s.path)
		}
		f.wantPools(want)
	}
}

func TestStoreID_CopiedNameMakesThePoolAmbiguousUntilItIsChanged(t *testing.T) {
	for shared, want := range map[bool]map[string]int{
		false: {"a/fs": 11, "b/fs": 11},
		true:  {"shared/fs": 11, "shared/fs#2": 11},
	} {
		f := newFleet(t)
		a, b := f.mount("a", t.TempDir(), "/cache", shared), f.mount("b", t.TempDir(), "/cache", shared)
		f.run(5 * time.Second)
		for i, s := range []*disk{a, b} {
			f.storeIDs[s.path] = diskscan.StoreID{ID: "name:cache"}
			s.store(keys(10*i, 10*i+10)...)
			_, _ = s.tryScan(s.path)
		}
		for _, s := range []*disk{a, b} {
			s.write(key(99))
			result, err := s.tryScan(s.path)
			_, isAmbiguous := pools.Ambiguous(f.Directory, s.pool())
			if !errors.Is(err, diskscan.ErrAmbiguous) || result.Added+result.Removed > 0 || !isAmbiguous {
				t.Errorf("shared %t: got %+v and the error %v, want an ambiguous pool", shared, result, err)
			}
		}

		f.storeIDs[b.path] = diskscan.StoreID{ID: "name:other"}
		b.scan()
		if found, isAmbiguous := pools.Ambiguous(f.Directory, a.pool()); isAmbiguous {
			t.Errorf("shared %t: got %+v after the name was changed", shared, found)
		}
		a.scan()
		f.wantPools(want)
	}
}

func TestStoreID_NamingAStoreKeepsItsIndex(t *testing.T) {
	f, dir := newFleet(t), t.TempDir()
	f.mount("gone", dir, "/nfs", true).store(keys(0, 10)...)
	a, b := f.mount("a", dir, "/nfs", true), f.mount("b", dir, "/nfs", true)
	f.run(5 * time.Second)
	f.servers["gone"].stop()
	a.store(keys(10, 20)...)
	b.store(keys(20, 30)...)
	a.scan()
	b.scan()

	f.storeIDs[dir] = diskscan.StoreID{ID: "name:nfs"}
	a.scan()
	b.scan()
	f.wantPools(map[string]int{"shared/fs": 30})
}
