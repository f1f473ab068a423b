package disks_test

import (
	"errors"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

type noPurges struct{ diskscan.Purges }

func (noPurges) Running() (bool, error) { return false, nil }

// sidecar returns a sidecar of the server that has mounted path.
func (d *disk) sidecar(path string, location diskscan.Location) *diskscan.Sidecar {
	return &diskscan.Sidecar{
		Scan: diskscan.Scan{
			Cluster: d, Instance: d.id, Locate: func(diskscan.Target) diskscan.Location { return location },
			Now: d.sim.Now, Sleep: d.sim.Run,
		},
		Open: func() (diskscan.Directory, error) { return d.open(path) }, Purges: noPurges{},
	}
}

// wantScan runs a sidecar once.
func (f *fleet) wantScan(sidecar *diskscan.Sidecar, confirmed, settled bool) {
	f.t.Helper()
	result, err := sidecar.Run(f.t.Context())
	if err != nil || result.Confirmed != confirmed || sidecar.Settled() != settled {
		f.t.Errorf("got %+v, settled: %t, error %v; want confirmed: %t, settled: %t",
			result, sidecar.Settled(), err, confirmed, settled)
	}
}

func (d *disk) wantUnconfirmed(want string) {
	d.t.Helper()
	pool, _ := pools.Reached(d.Directory, d.id, "fs")
	if got := pools.Unconfirmed(d.Directory, pool); got != want {
		d.t.Errorf("got the unconfirmed server %q in the pool of %s, want %q", got, d.id, want)
	}
}

func TestSidecar_NeedsTheServersOwnFilesAsProof(t *testing.T) {
	f := newFleet(t)
	a := f.startWithDisk("a")
	f.run(5 * time.Second)
	a.write(keys(0, 20)...)
	sidecar := a.sidecar(a.path, diskscan.SamePath)
	f.wantScan(sidecar, false, false)
	f.wantPools(map[string]int{"a/fs": 20})
	a.store(keys(20, 27)...)
	f.wantScan(sidecar, false, false)
	a.wantScanned(false)

	a.store(key(27))
	f.wantScan(sidecar, true, true)
	a.wantUnconfirmed("")
	f.wantPools(map[string]int{"a/fs": 28})
}

func TestSidecar_ConfirmationHoldsUntilTheStoreOrTheLocationChanges(t *testing.T) {
	for _, change := range []string{"nothing", "store", "location"} {
		f, dir := newFleet(t), t.TempDir()
		a := f.mount("a", dir, "/cache", false)
		f.run(5 * time.Second)
		a.write(keys(0, 5)...)
		f.wantScan(a.sidecar(dir, diskscan.SameDirectory), true, true)

		basePath := "/cache"
		switch change {
		case "store":
			f.storeIDs[dir] = diskscan.StoreID{ID: "local:other", Boot: "boot"}
		case "location":
			basePath = "/other"
		}
		a = f.mount("a", dir, basePath, false)
		f.run(5 * time.Second)
		f.wantScan(a.sidecar(dir, diskscan.SamePath), change == "nothing", change == "nothing")
	}
}

func TestSidecar_OnAnotherVolumeNeverConfirmsIt(t *testing.T) {
	f := newFleet(t)
	a, b := f.mount("a", t.TempDir(), "/nfs", true), f.mount("b", t.TempDir(), "/nfs", true)
	f.run(5 * time.Second)
	a.write(keys(0, 10)...)
	a.store(keys(10, 30)...)
	sidecar := b.sidecar(a.path, diskscan.SamePath)
	f.wantScan(sidecar, false, false)
	b.wantUnconfirmed("b")
	b.store(keys(30, 40)...)
	if _, err := sidecar.Run(t.Context()); !errors.Is(err, diskscan.ErrWrongDirectory) {
		t.Errorf("got the error %v, want %v", err, diskscan.ErrWrongDirectory)
	}
	f.wantPools(map[string]int{"shared/fs": 30})
}

func TestSidecar_SeparatesStoresBeforeTheyHaveFiles(t *testing.T) {
	for _, sameStore := range []bool{true, false} {
		f := newFleet(t)
		dirs := []string{t.TempDir(), t.TempDir()}
		want := map[string]int{"shared/fs": 10, "shared/fs#2": 12}
		if sameStore {
			dirs[1], want = dirs[0], map[string]int{"shared/fs": 22}
		}
		a, b := f.mount("a", dirs[0], "/nfs", true), f.mount("b", dirs[1], "/nfs", true)
		f.run(5 * time.Second)
		f.wantScan(a.sidecar(a.path, diskscan.SamePath), false, false)
		f.wantScan(b.sidecar(b.path, diskscan.SamePath), false, false)
		a.store(keys(0, 10)...)
		b.store(keys(10, 22)...)
		f.wantPools(want)
	}
}

func TestSidecar_SeparatesStoresBeforeItsFirstListingEnds(t *testing.T) {
	for _, location := range []diskscan.Location{diskscan.SamePath, diskscan.SameDirectory} {
		f := newFleet(t)
		a, b := f.mount("a", t.TempDir(), "/nfs", true), f.mount("b", t.TempDir(), "/nfs", true)
		f.run(5 * time.Second)
		a.store(keys(0, 10)...)
		a.scan()
		b.store(keys(10, 30)...)
		b.beforeKeys = func() { f.wantPools(map[string]int{"shared/fs": 10, "shared/fs#2": 20}) }
		f.wantScan(b.sidecar(b.path, location), true, true)
	}
}

func TestSidecar_WithTheWrongMountReturnsItsServerToThePool(t *testing.T) {
	f, dir := newFleet(t), t.TempDir()
	a, b := f.mount("a", dir, "/nfs", true), f.mount("b", dir, "/nfs", true)
	f.run(5 * time.Second)
	f.wantScan(a.sidecar(dir, diskscan.SameDirectory), true, true)
	sidecar := b.sidecar(t.TempDir(), diskscan.SamePath)
	f.wantScan(sidecar, false, false)
	b.store(keys(0, 10)...)
	if _, err := sidecar.Run(t.Context()); !errors.Is(err, diskscan.ErrWrongDirectory) {
		t.Errorf("got the error %v, want %v", err, diskscan.ErrWrongDirectory)
	}
	f.wantPools(map[string]int{"shared/fs": 10})
}

func TestSidecar_OfANewStoreLeavesThePoolsKeysAlone(t *testing.T) {
	f := newFleet(t)
	a, b := f.mount("a", t.TempDir(), "/nfs", true), f.mount("b", t.TempDir(), "/nfs", true)
	f.run(5 * time.Second)
	a.store(keys(0, 20)...)
	a.scan()
	b.write(keys(20, 50)...)
	f.wantScan(b.sidecar(b.path, diskscan.SameDirectory), true, true)
	f.wantPools(map[string]int{"shared/fs": 20, "shared/fs#2": 30})
}

func TestSidecar_StopsTrustingAnOutdatedCopy(t *testing.T) {
	for _, location := range []diskscan.Location{diskscan.UnknownLocation, diskscan.SamePath, diskscan.OtherDirectory} {
		f := newFleet(t)
		a := f.startWithDisk("a")
		f.run(5 * time.Second)
		a.store(keys(0, 20)...)
		sidecar := a.sidecar(a.path, diskscan.SameDirectory)
		f.wantScan(sidecar, true, true)

		a.path = t.TempDir()
		a.store(keys(20, 30)...)
		sidecar.Scan.Locate = func(diskscan.Target) diskscan.Location { return location }
		if result, err := sidecar.Run(t.Context()); err == nil && result.Confirmed {
			t.Errorf("location %d: got %+v, want the directory to be unconfirmed", location, result)
		}
		f.wantPools(map[string]int{"a/fs": 30})
	}
}
