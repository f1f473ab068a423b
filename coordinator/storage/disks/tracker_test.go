package disks_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/storage/disks"
)

const randomID = "0b0e7a52-5d0c-4a0e-9d55-6d1c1f5a9b11"

func TestTracker_NewIDInheritsOnlyTheSameDisk(t *testing.T) {
	for _, tt := range []struct {
		name, oldID, ip string
		port            int64
		path            string
		pause           time.Duration
		inherits        bool
	}{
		{"same address and path", "old", "10.0.0.1", 8080, "/cache/", 0, true},
		{"another port", "old", "10.0.0.1", 8081, "/cache", 0, true},
		{"another path", "old", "10.0.0.1", 8080, "/other", 0, false},
		{"another host", "old", "10.0.0.2", 8080, "/cache", 0, false},
		{"a random ID returns the next day", randomID, "10.0.0.1", 8080, "/cache", 24 * time.Hour, true},
		{"a chosen ID's address is reused the next day", "old", "10.0.0.1", 8080, "/cache", 24 * time.Hour, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFleet(t)
			old := f.start(tt.oldID, "10.0.0.1", 8080, "/cache")
			old.store(keys(0, 10)...)
			f.run(3 * time.Second)
			lastUsed := f.Chunks().LastUsed(key(3))
			old.stop()
			f.run(tt.pause)
			f.elect()
			f.start("new", tt.ip, tt.port, tt.path).store(keys(8, 12)...)
			f.run(3 * time.Second)

			if tt.inherits {
				f.wantKeys(map[string]int64{"new": 12})
			} else {
				f.wantKeys(map[string]int64{tt.oldID: 10, "new": 4})
			}
			if got := f.Chunks().LastUsed(key(3)); got != lastUsed {
				t.Errorf("got the last use %d, want %d as before", got, lastUsed)
			}
		})
	}
}

func TestTracker_CrashLoopAndLateEvents(t *testing.T) {
	f := newFleet(t)
	for i := range 3 { // The leader has no time to ask any of them.
		s := f.start(fmt.Sprint("run-", i), "10.0.0.1", 8080, "/cache")
		s.store(key(i))
		if i == 0 {
			s.process.SetBacklog(10 * time.Second)
			s.store(key(7))
		}
		s.stop()
	}
	f.start("last", "10.0.0.1", 8080, "/cache")
	f.run(3 * time.Second)
	f.wantKeys(map[string]int64{"last": 3})

	f.run(2 * time.Minute)
	f.wantKeys(map[string]int64{"last": 4})

	entries := f.entries
	f.elect()
	f.run(time.Hour)
	if f.entries != entries {
		t.Errorf("got %d entries for an unchanged fleet, want none", f.entries-entries)
	}
}

func TestTracker_WaitsForACrashedPredecessorAtAnotherPort(t *testing.T) {
	f := newFleet(t)
	old := f.start("old", "10.0.0.1", 8080, "/cache")
	old.store(keys(0, 10)...)
	f.run(3 * time.Second)
	old.process.Kill()
	f.start("new", "10.0.0.1", 8081, "/cache")
	f.run(20 * time.Second)
	f.wantKeys(map[string]int64{"old": 10})

	f.run(15 * time.Second)
	f.wantKeys(map[string]int64{"new": 10})
}

func TestTracker_KnownServersKeepTheirOwnDisks(t *testing.T) {
	f := newFleet(t)
	a, b := f.start("a", "10.0.0.1", 8080, "/cache"), f.start("b", "10.0.0.2", 8080, "/cache")
	a.store(keys(0, 3)...)
	b.store(keys(3, 5)...)
	f.run(3 * time.Second)
	a.stop()
	b.stop()
	f.start("b", "10.0.0.1", 8080, "/cache") // Kubernetes has given it the address of the other pod.
	f.run(5 * time.Minute)
	f.wantKeys(map[string]int64{"a": 3, "b": 2})
}

func TestTracker_ContainersOnOneHostAreToldApartByPort(t *testing.T) {
	f := newFleet(t)
	a, b := f.start("a", "10.0.0.1", 8080, "/cache"), f.start("b", "10.0.0.1", 8081, "/cache")
	a.store(keys(0, 3)...)
	b.store(keys(3, 5)...)
	f.run(3 * time.Second)
	a.stop()
	b.stop()
	f.start("c", "10.0.0.1", 8082, "/cache")
	f.run(3 * time.Second)
	f.start("b2", "10.0.0.1", 8081, "/cache")
	f.run(3 * time.Second)
	f.wantKeys(map[string]int64{"a": 3, "b2": 2})
}

func TestTracker_InheritsOnlyAfterTheServerHasResponded(t *testing.T) {
	f := newFleet(t)
	old := f.start("old", "10.0.0.1", 8080, "/cache")
	old.store(key(0))
	old.stop()
	s := f.start("new", "10.0.0.1", 8080, "/cache")
	s.closed = true
	f.run(5 * time.Second)
	f.wantKeys(map[string]int64{"old": 1})
	s.closed = false
	f.run(20 * time.Second)
	f.wantKeys(map[string]int64{"new": 1})
}

func TestTracker_DropsADiskThatNeverReturns(t *testing.T) {
	f := newFleet(t)
	gone, back := f.start("gone", "10.0.0.1", 8080, "/cache"), f.start("back", "10.0.0.2", 8080, "/cache")
	gone.store(keys(0, 3)...)
	back.store(keys(3, 5)...)
	gone.stop()
	back.stop()
	f.run(disks.Retention - time.Hour)
	back = f.start("back", "10.0.0.2", 8080, "/cache")
	f.run(3 * time.Second)
	back.stop()
	f.wantKeys(map[string]int64{"gone": 3, "back": 2})

	f.sim.Suspend(2 * time.Hour) // The cluster is down, and servers need time to register with the next leader.
	f.elect()
	f.run(disks.MinTermForDrop / 2)
	f.wantKeys(map[string]int64{"gone": 3, "back": 2})
	f.run(disks.MinTermForDrop)
	f.wantKeys(map[string]int64{"back": 2})
	f.run(time.Minute)
	if recorded, _ := f.Disks(); len(recorded) != 1 || recorded[0].Instance != "back" {
		t.Errorf("got the records %+v, want only that of server back", recorded)
	}
}

func TestTracker_ReportClearsAbsence(t *testing.T) {
	f := newFleet(t)
	s := f.start("mp-0", "10.0.0.1", 8080, "/cache")
	s.store(key(0))
	f.run(3 * time.Second)
	s.process.Expire()
	isAbsent := func() bool {
		recorded, _ := f.Disks()
		if len(recorded) != 1 {
			t.Fatalf("got the records %+v, want one", recorded)
		}
		return recorded[0].AbsentSince != 0
	}
	f.run(disks.Interval)
	if !isAbsent() {
		t.Fatal("got no absence for an expired server")
	}
	s.store(key(1))
	f.step()
	if _, registered := f.Server("mp-0"); registered || isAbsent() {
		t.Errorf("got registered %t and absent %t after a report, want neither", registered, isAbsent())
	}
}

// A pass visits the whole fleet, so the retries of servers that do not respond must not cause one.
func TestTracker_RetriesWithoutAPass(t *testing.T) {
	f := newFleet(t)
	for i := range 100 {
		f.start(fmt.Sprint("s", i), fmt.Sprint("10.0.0.", i), 8080, "/cache").closed = true
	}
	f.run(2 * disks.Interval) // The first update of the layout takes two passes.
	passes := map[time.Time]bool{}
	f.run(disks.QuietInterval)
	for range 2*disks.QuietInterval/disks.Interval - 1 {
		f.run(disks.Interval)
		passes[f.tracker.LastPass()] = true
	}
	if len(passes) != 2 {
		t.Errorf("got %d passes in %v, want 2", len(passes), 2*disks.QuietInterval)
	}
	for _, s := range f.servers {
		if s.asked < 2 {
			t.Fatalf("a server was asked %d times, want a retry", s.asked)
		}
	}
}
