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

func TestLimit_AppliesToAProvisionalServerSeparately(t *testing.T) {
	for _, confirms := range []bool{true, false} {
		f := newFleet(t, limitOf(100))
		servers := f.addSharedPool("fs", 2)
		a, b := servers[0], servers[1]
		a.attach(func(a *topology.Attachment) { a.Confirmed = true })
		b.attach(func(a *topology.Attachment) { a.Provisional = true })
		a.storeEach(0, 80)
		b.storeEach(100, 220)
		f.elect(2 * time.Second)
		if f.runFor(5 * time.Minute); a.countFiles(0, 80) != 80 || b.countFiles(100, 220) != 90 {
			t.Errorf("got %d and %d files, want 80 and 90", a.countFiles(0, 80), b.countFiles(100, 220))
		}
		if confirms {
			b.attach(func(a *topology.Attachment) { a.Confirmed = true })
			f.runFor(10 * time.Second)
		} else {
			f.runFor(maxDoubt - 4*time.Minute)
		}
		if len(a.files) != 90 {
			t.Errorf("confirmed: %t; got %d files in the end, want 90", confirms, len(a.files))
		}
	}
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

func TestEvict_IgnoresFilesFromAnUnprovenDirectory(t *testing.T) {
	for _, why := range []reason{overLimit, overQuota} {
		f := newFleetWithRoomFor(t, why, 100)
		s := f.addServer("a", "fs")
		s.attach(func(a *topology.Attachment) { a.Unproven = true })
		s.storeEach(0, 50)
		s.leave(100, 200)
		f.runFor(2 * time.Second)
		s.scan("m")
		f.elect(0)
		if f.runFor(time.Minute); f.deleted != 0 {
			t.Errorf("reason %d: got %d deletes before the directory was confirmed", why, f.deleted)
		}
		if why == overLimit {
			f.runFor(maxDoubt) // A full disk prevents the writes that would confirm it.
		} else {
			s.attach(func(*topology.Attachment) {})
		}
		if f.runFor(time.Minute); len(s.files) > 100 || s.countFiles(0, 50) != 50 {
			t.Errorf("reason %d: got %d files, want at most 100, and all new ones", why, len(s.files))
		}
	}
}

func TestQuota_CountsAFileOfOverlappingPoolsOnce(t *testing.T) {
	for other, wantDeletes := range map[string]bool{"x": false, "": true} {
		f := newFleetWithRoomFor(t, overQuota, 100)
		for _, id := range []string{"a", "b"} {
			s := f.addServer(id, "fs")
			s.attach(func(a *topology.Attachment) { a.SharesWith = other })
			s.storeEach(0, 60)
		}
		f.elect(2 * time.Second)
		if f.runFor(time.Minute); (f.deleted > 0) != wantDeletes {
			t.Errorf("shared with %q: got %d deletes", other, f.deleted)
		}
	}
}
