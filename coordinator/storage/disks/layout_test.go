package disks_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// mount starts a server that writes to dir, and that reports the given base_path.
func (f *fleet) mount(id, dir, basePath string, shared bool) *disk {
	return &disk{server: f.register(&server{id: id, path: dir, basePath: basePath, shared: shared}, "host-"+id, 8080)}
}

// wantPools checks the number of keys in each pool that has keys, servers or a mark.
func (f *fleet) wantPools(want map[string]int) {
	f.t.Helper()
	got := map[string]int{}
	for _, pool := range f.Pools() {
		got[pools.Name(f.Directory, pool)] += 0 // An empty pool is listed too.
		f.Chunks().Walk(pool.Holder(), func(chunks.Key) { got[pools.Name(f.Directory, pool)]++ })
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		f.t.Errorf("got the pools %v, want %v", got, want)
	}
}

func TestLayout_SharedStoresAreToldApartByLocation(t *testing.T) {
	f := newFleet(t)
	east, west := f.mount("east", t.TempDir(), "/east", true), f.mount("west", t.TempDir(), "/west", true)
	east.store(keys(0, 10)...)
	west.store(keys(10, 30)...) // before the leader knows the paths
	f.run(5 * time.Second)
	west.store(keys(0, 5)...)
	f.wantPools(map[string]int{"shared/fs": 10, "shared/fs#2": 25})

	west.stop()
	replacement := f.mount("west-2", west.path, "/west", true)
	f.run(5 * time.Second)
	replacement.delete(slices.Concat(keys(0, 5), keys(10, 20))...)
	f.wantPools(map[string]int{"shared/fs": 10, "shared/fs#2": 10})

	east.delete(keys(0, 10)...)
	east.stop()
	if name := pools.Name(f.Directory, directory.Pool{Backend: "fs#2"}); name != "shared/fs" {
		t.Errorf("the only shared pool is named %s", name)
	}
}

func TestLayout_ScanSplitsStoresWithEqualPaths(t *testing.T) {
	for _, first := range []int{0, 2} {
		f := newFleet(t)
		zoneA, zoneB := t.TempDir(), t.TempDir()
		servers := []*disk{
			f.mount("a1", zoneA, "/nfs", true), f.mount("a2", zoneA, "/nfs", true), f.mount("b1", zoneB, "/nfs", true),
		}
		f.run(5 * time.Second)
		for i, s := range servers { // Each server stores ten keys of its own, and ten that all of them have.
			s.store(keys(10*i+10, 10*i+20)...)
			s.store(keys(0, 10)...)
		}
		f.wantPools(map[string]int{"shared/fs": 40})

		// The first scan cannot know where the files of the other zone are.
		if _, err := servers[first].tryScan(servers[first].path); !errors.Is(err, diskscan.ErrAmbiguous) {
			t.Errorf("got the error %v, want %v", err, diskscan.ErrAmbiguous)
		}
		f.wantPools(map[string]int{"shared/fs": 40})
		for range 2 {
			for _, s := range servers {
				_, _ = s.tryScan(s.path)
			}
		}
		// Zone A has 30 keys and zone B 20. The zone that was scanned first keeps the original pool.
		want := map[string]int{"shared/fs": 30, "shared/fs#2": 20}
		if first == 2 {
			want = map[string]int{"shared/fs": 20, "shared/fs#2": 30}
		}
		f.wantPools(want)
		for _, s := range servers {
			s.scan()
		}
	}
}

func TestLayout_ScanMergesOneStoreWithTwoPaths(t *testing.T) {
	f, dir := newFleet(t), t.TempDir()
	a, b := f.mount("a", dir, "/mnt/a", true), f.mount("b", dir, "/mnt/b", true)
	f.run(5 * time.Second)
	a.store(keys(0, 10)...)
	b.store(keys(10, 20)...)
	a.scan()
	b.scan()
	f.mount("c", dir, "/mnt/b", true)
	f.run(5 * time.Second)
	b.store(key(20))
	f.wantPools(map[string]int{"shared/fs": 21})
}

func TestLayout_CleanupDoesNotSplitAStore(t *testing.T) {
	f, dir := newFleet(t), t.TempDir()
	a, b := f.mount("a", dir, "/nfs", true), f.mount("b", dir, "/nfs", true)
	f.run(5 * time.Second)
	a.store(keys(0, 20)...)
	b.store(keys(20, 40)...)
	a.unlink(keys(15, 25)...)
	a.scan()
	f.wantPools(map[string]int{"shared/fs": 30})
}

func TestLayout_UndeclaredSharingIsCountedOnceUntilItIsDeclared(t *testing.T) {
	f, dir := newFleet(t), t.TempDir()
	var servers []*disk
	for i := range 3 {
		s := f.mount(fmt.Sprint("mp-", i), dir, "/nfs", false)
		s.store(keys(10*i, 10*i+10)...)
		servers = append(servers, s)
	}
	servers[0].write(keys(30, 35)...)
	f.run(5 * time.Second)
	for _, s := range servers {
		s.scan()
	}
	for _, s := range servers {
		if s.scan().SharesWith == "" || pools.Overlap(f.Directory, s.pool()) == "" || f.Scanned(s.pool()) {
			t.Errorf("%s is taken for the only user of its directory", s.id)
		}
	}
	f.wantPools(map[string]int{"mp-0/fs": 15, "mp-1/fs": 10, "mp-2/fs": 10})

	// Two servers keep their IDs, and one is replaced.
	for i, id := range []string{"mp-0", "mp-1", "mp-3"} {
		servers[i].stop()
		servers[i] = f.mount(id, dir, "/nfs", true)
	}
	f.run(5 * time.Second)
	servers[0].scan()
	f.run(time.Minute)
	f.wantPools(map[string]int{"shared/fs": 35})
	if other := pools.Overlap(f.Directory, servers[0].pool()); other != "" {
		t.Errorf("the shared pool still overlaps with %s", other)
	}
}

func TestLayout_ConcurrentFirstScansCountOldFilesOnce(t *testing.T) {
	f, dir := newFleet(t), t.TempDir()
	a, b := f.mount("a", dir, "/nfs", false), f.mount("b", dir, "/nfs", false)
	f.run(5 * time.Second)
	a.force, b.force = true, true
	a.write(keys(0, 20)...)
	b.once(diskscan.StepBegin, func() { a.scan() })
	b.scan()
	f.wantPools(map[string]int{"a/fs": 20, "b/fs": 0})
}

func TestLayout_DisksWithTheSameFilesAreDifferentStores(t *testing.T) {
	f := newFleet(t)
	a, b := f.startWithDisk("a"), f.startWithDisk("b")
	f.run(5 * time.Second)
	a.write(keys(0, 10)...)
	a.store(keys(10, 20)...)
	b.store(keys(0, 10)...)
	b.scan()
	if other := a.scan().SharesWith; other != "" {
		t.Errorf("the disk is taken for that of %s", other)
	}
	f.wantPools(map[string]int{"a/fs": 20, "b/fs": 10})
}

func TestLayout_WrongDirectoryRecordsNoOverlap(t *testing.T) {
	f := newFleet(t)
	a, b := f.startWithDisk("a"), f.startWithDisk("b")
	f.run(5 * time.Second)
	a.store(keys(0, 10)...)
	a.scan()
	_, err := b.tryScan(a.path)
	if !errors.Is(err, diskscan.ErrWrongDirectory) || !strings.Contains(err.Error(), `"shared": true`) {
		t.Errorf("got the error %v", err)
	}
	if other := pools.Overlap(f.Directory, a.pool()); other != "" {
		t.Errorf("a overlaps with %s", other)
	}
}

func TestLayout_PoolBecomesPrivate(t *testing.T) {
	f, dir := newFleet(t), t.TempDir()
	for i, id := range []string{"old", "a"} {
		s := f.mount(id, dir, "/cache", true)
		f.run(5 * time.Second)
		s.store(keys(10*i, 10*i+10)...)
		s.stop()
	}
	f.mount("a", dir, "/cache", false)
	f.run(5 * time.Second)
	f.wantKeys(map[string]int64{"a": 20})
}

// A purge is verified once it has inspected every pool, so the pool of an absent disk must not disappear.
func TestLayout_AbsentDiskKeepsItsIndexAlthoughAnotherHasTheSameFiles(t *testing.T) {
	for shared, want := range map[bool]map[string]int{
		false: {"absent/fs": 300, "present/fs": 320},
		true:  {"shared/fs": 300, "shared/fs#2": 320},
	} {
		f := newFleet(t)
		absent := f.mount("absent", t.TempDir(), "/east", shared)
		present := f.mount("present", t.TempDir(), "/west", shared)
		f.run(5 * time.Second)
		absent.store(keys(0, 300)...)
		present.write(keys(0, 300)...)
		present.store(keys(300, 320)...)
		absent.scan()
		absent.stop()
		present.scan()
		f.wantPools(want)
	}
}

func TestLayout_MigratesAnIndexOfLevel5(t *testing.T) {
	f, nfs := newFleetAt(t, registry.Level5), t.TempDir()
	east, west := f.mount("east", t.TempDir(), "/east", true), f.mount("west", t.TempDir(), "/west", true)
	a, b := f.mount("a", nfs, "/nfs", false), f.mount("b", nfs, "/nfs", false)
	for i, s := range []*disk{east, west, a, b} {
		s.store(keys(10*i, 10*i+10)...)
	}
	a.scan()
	b.scan()
	f.run(5 * time.Second)
	f.wantPools(map[string]int{"shared/fs": 20, "a/fs": 20, "b/fs": 20})

	f.apply(fsm.EncodeRaiseLevel(registry.NewestLevel))
	f.elect()
	f.run(time.Minute)
	for _, s := range []*disk{a, b, a} {
		s.scan()
	}
	f.wantPools(map[string]int{"shared/fs": 10, "shared/fs#2": 10, "a/fs": 10, "b/fs": 10})
	if layout := f.Directory.Layout(); !layout.HasServed("org/m") || layout.HasServed("other") {
		t.Errorf("got the served models %v", layout.Models())
	}
}

func TestLayout_RepeatedUpdateChangesNothing(t *testing.T) {
	f := newFleet(t)
	f.mount("a", t.TempDir(), "/nfs", true).store(keys(0, 10)...)
	attach := func(revision uint64, backend string) []byte {
		a := topology.Attachment{Server: "a", Type: "fs", Shared: true, Backend: backend}
		return mpfsm.EncodeLayout(topology.Update{
			Revision: revision, Changes: []topology.Change{{Action: topology.Attach, Attachment: a}},
		})
	}
	for _, entry := range [][]byte{attach(0, "fs#2"), attach(1, "fs#3"), attach(0, "fs#2")} {
		f.apply(entry)
	}
	if got := f.Pools(); len(got) != 1 || got[0].Backend != "fs#3" {
		t.Errorf("got the pools %v", got)
	}
}

func TestLayout_DeleteDoesNotMakeAModelServed(t *testing.T) {
	f := newFleet(t)
	s := f.mount("a", t.TempDir(), "/nfs", true)
	f.run(5 * time.Second)
	theirs := key(1)
	theirs.Model = "theirs"
	s.write(theirs)
	engine, prompt := s.promptOf(key(0))
	engine.Store(prompt)
	s.delete(theirs) // One report has both events.
	if layout := f.Directory.Layout(); !layout.HasServed("org/m") || layout.HasServed("theirs") {
		t.Errorf("got the served models %v", layout.Models())
	}
}
