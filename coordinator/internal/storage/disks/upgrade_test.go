package disks_test

import (
	"errors"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
	"github.com/kvctrl/kvctrl/internal/l2/diskscan"
	"github.com/kvctrl/kvctrl/registry"
)

// editRecord changes the server's record, as a leader of release 0.6.0 would have.
func (d *disk) editRecord(edit func(*topology.Attachment)) {
	a := pools.Record(d.Directory, d.id, d.pool())
	edit(&a)
	d.apply(coordinator.EncodeLayout(topology.Update{
		Revision: d.Layout().Revision(), Changes: []topology.Change{{Action: topology.Attach, Attachment: a}},
	}))
}

// withoutStoreIDs makes a scan skip the steps that release 0.6.0 lacks.
type withoutStoreIDs struct{ *disk }

func (c withoutStoreIDs) ReadIndex(start func(diskscan.Target), keys func(*diskscan.Group)) error {
	return c.disk.ReadIndex(func(target diskscan.Target) {
		target.StoreIDs = false
		start(target)
	}, keys)
}

func TestUpgrade_ScanWithoutStoreIDConfirmsAnUnprovenDirectory(t *testing.T) {
	for _, level := range []int{registry.Level6, registry.Level7} {
		f := newFleetAt(t, level)
		a := f.startWithDisk("a")
		f.run(5 * time.Second)
		a.store(keys(0, 10)...)
		sidecar := a.sidecar(a.path, diskscan.SamePath)
		sidecar.Scan.Cluster = withoutStoreIDs{a}
		f.wantScan(sidecar, true, true)

		a.editRecord(func(a *topology.Attachment) { a.Withheld = true })
		a.wantUnconfirmed("a")
		f.wantScan(sidecar, true, true)
		a.wantUnconfirmed("")
	}
}

func TestUpgrade_KnownSharingDoesNotLookLikeTheWrongDirectory(t *testing.T) {
	f, dir := newFleetAt(t, registry.Level6), t.TempDir()
	a, b := f.mount("a", dir, "/nfs", false), f.mount("b", dir, "/nfs", false)
	f.run(5 * time.Second)
	a.store(keys(0, 10)...)
	b.store(keys(10, 40)...)
	a = f.mount("a", dir, "/nfs", false) // It restarts, and stays idle.
	f.run(5 * time.Second)

	scan := a.sidecar(dir, diskscan.SamePath).Scan
	scan.Cluster = withoutStoreIDs{a}
	scan.Directory, _ = f.open(dir)
	if _, err := scan.Run(t.Context()); !errors.Is(err, diskscan.ErrWrongDirectory) {
		t.Errorf("got the error %v before the sharing was recorded, want %v", err, diskscan.ErrWrongDirectory)
	}
	a.editRecord(func(a *topology.Attachment) { a.SharesWith = "b" })
	if _, err := scan.Run(t.Context()); err != nil {
		t.Error(err)
	}
	f.wantPools(map[string]int{"a/fs": 10, "b/fs": 30})
}
