package evict_test

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// attach records the store of a server's private adapter.
func (s server) attach(edit func(*topology.Attachment)) {
	d, adapter := s.f.Directory(), s.Cache().Config().Adapter
	registered, _ := d.Server(s.ID())
	a := topology.Attachment{
		Server: s.ID(), Type: adapter, Backend: adapter,
		Registration: registered.RegistrationID,
	}
	edit(&a)
	changes := []topology.Change{{Action: topology.Attach, Attachment: a}}
	s.f.Commit(mpfsm.EncodeLayout(topology.Update{Revision: d.Layout().Revision(), Changes: changes}))
}

// The index of 0.5.0 has no locations, and lists all shared stores of a type as one pool.
func TestLimit_WaitsForTheLocationsAfterAnUpgrade(t *testing.T) {
	f := newFleet(t)
	servers := f.addSharedPool("fs", 2)
	servers[0].storeEach(0, 80)
	servers[1].storeEach(100, 180)
	f.enforce(limitOf(100))
	f.Run(evict.NewcomerTime / 2)
	if f.deleted != 0 {
		t.Errorf("got %d deletes before the servers could report their locations", f.deleted)
	}
	f.Run(evict.NewcomerTime)
	if f.deleted != 70 { // The pool shrinks from 160 keys to 90% of its limit.
		t.Errorf("got %d deletes without any location, want 70", f.deleted)
	}
}

func TestQuota_CountsEachFileOnce(t *testing.T) {
	// Two servers list the same 60 chunks. The quota of 100 is exceeded only if their files count separately. id takes
	// a store ID and a boot ID.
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
		f := newFleet(t)
		a, b := f.addServer("fs"), f.addServer(tt.bAdapter)
		a.attach(tt.a)
		b.attach(tt.b)
		a.storeEach(0, 60)
		if tt.bOnlyScans {
			b.leave(0, 60)
			f.Run(reportTime)
			b.Scan()
		} else {
			b.storeEach(0, 60)
		}
		f.enforceQuota(100, 0.2)
		f.Run(time.Minute)
		if (f.deleted > 0) != tt.wantDeletes {
			t.Errorf("%s: got %d deletes", tt.name, f.deleted)
		}
	}
}
