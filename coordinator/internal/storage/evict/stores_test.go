package evict

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
	"github.com/kvctrl/kvctrl/registry"
)

// attach records the store of a server's adapter.
func (s *server) attach(edit func(*topology.Attachment)) {
	registered, _ := s.dir.Server(s.Instance)
	a := topology.Attachment{
		Adapter: topology.Adapter{Server: s.Instance, Type: s.Backend, Shared: s.Shared},
		Backend: s.Backend, Registration: registered.Lease,
	}
	edit(&a)
	changes := []topology.Change{{Action: topology.Attach, Attachment: a}}
	s.dir.UpdateLayout(topology.Update{Revision: s.dir.Layout().Revision(), Changes: changes})
}

// The index of 0.5.0 has no locations, and lists all shared stores of a type as one pool.
func TestLimit_WaitsForTheLocationsAfterAnUpgrade(t *testing.T) {
	for _, level := range []int{registry.Level6 - 1, registry.Level6} {
		f := newFleet(t, limitOf(100))
		servers := f.addSharedPool("fs", 2)
		servers[0].storeEach(0, 80)
		servers[1].storeEach(100, 180)
		servers[0].dir.Level = func() int { return level }
		f.elect(2 * time.Second)
		if f.runFor(newcomerTime / 2); f.deleted != 0 {
			t.Errorf("level %d: got %d deletes before the servers could report their locations", level, f.deleted)
		}
		if f.runFor(newcomerTime); f.deleted != 70 {
			t.Errorf("level %d: got %d deletes without any location, want 70", level, f.deleted)
		}
	}
}

func TestQuota_CountsEachFileOnce(t *testing.T) {
	type record = func(*topology.Attachment)
	id := func(store, boot string) record {
		return func(a *topology.Attachment) { a.Store, a.Boot = store, boot }
	}
	overlap := func(a *topology.Attachment) { a.SharesWith = "x" }
	for _, tt := range []struct {
		name        string
		a, b        record
		bAdapter    string
		bOnlyScans  bool
		wantDeletes bool
	}{
		{name: "one store", a: id("nfs", ""), b: id("nfs", ""), bAdapter: "fs"},
		{name: "one store with both adapters", a: id("nfs", ""), b: id("nfs", ""), bAdapter: "fs_native"},
		{name: "overlap of level 6", a: overlap, b: overlap, bAdapter: "fs"},
		{name: "found without IDs", a: id("", ""), b: id("", ""), bAdapter: "fs_native", bOnlyScans: true},
		{name: "written without IDs", a: id("", ""), b: id("", ""), bAdapter: "fs", wantDeletes: true},
		{name: "two disks", a: id("1", "a"), b: id("2", "b"), bAdapter: "fs", bOnlyScans: true, wantDeletes: true},
	} {
		f := newFleetWithRoomFor(t, overQuota, 100)
		a, b := f.addServer("a", "fs"), f.addServer("b", tt.bAdapter)
		a.attach(tt.a)
		b.attach(tt.b)
		a.storeEach(0, 60)
		if tt.bOnlyScans {
			b.leave(0, 60)
			b.scan("m")
		} else {
			b.storeEach(0, 60)
		}
		f.elect(2 * time.Second)
		if f.runFor(time.Minute); (f.deleted > 0) != tt.wantDeletes {
			t.Errorf("%s: got %d deletes", tt.name, f.deleted)
		}
	}
}
