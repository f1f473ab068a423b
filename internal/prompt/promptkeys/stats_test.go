package promptkeys

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

func TestStats(t *testing.T) {
	now := time.UnixMicro(at)
	reg, f := newFleet(t), newFinder(t, Options{ChunkSizes: []int{256, 64}, Now: func() time.Time { return now }})
	if s := f.Stats(reg.Registry); s.Mode != Auto || len(s.Profiles) != 0 || s.Found != 0 ||
		!slices.Equal(s.ChunkSizes, []int{256, 64}) {
		t.Errorf("before any lookup: got %+v, want the configuration and no profiles", s)
	}

	tokens := promptOf(1, 512)
	f.Find(reg.Registry, Prompt{Tokens: tokens})
	if f.HasFound() {
		t.Error("HasFound() = true after a miss, want false")
	}
	reg.store(cached{instance: "b", profile: "builtin@seed=0", tokens: tokens})
	reg.store(cached{instance: "a", profile: "builtin@seed=0", tokens: tokens, chunks: 1})
	f.Find(reg.Registry, Prompt{Tokens: tokens})
	if !f.HasFound() {
		t.Error("HasFound() = false after a hit, want true")
	}

	// Profiles are listed with the most recent hit first.
	now = now.Add(time.Second)
	reg.store(cached{instance: "c", profile: "builtin@0", chunkSize: 64, tokens: promptOf(2, 64)})
	f.Find(reg.Registry, Prompt{Tokens: promptOf(2, 64)})
	s := f.Stats(reg.Registry)
	if len(s.Profiles) != 2 || s.Found != 2 || s.ProbesHit != 2 {
		t.Fatalf("got %+v, want two profiles, each found once", s)
	}
	newer, older := s.Profiles[0], s.Profiles[1]
	if newer.Name != "builtin@0" || newer.ChunkSize != 64 || newer.LastHit != at+1_000_000 ||
		newer.Hits != 1 || !slices.Equal(newer.Instances, []string{"c"}) {
		t.Errorf("got the first profile %+v, want that of c, with one hit", newer)
	}
	if older.Name != "builtin@seed=0" || older.ChunkSize != 256 || older.LastHit != at ||
		!slices.Equal(older.Instances, []string{"a", "b"}) || older.Count != 2 || !older.InUse {
		t.Errorf("got the second profile %+v, want that of a and b, in use", older)
	}

	// An engine that returns with another seed is listed with its current profile.
	reg.Deregister(registry.WorkerRef{Instance: "b"}, at+2_000_000)
	reg.Deregister(registry.WorkerRef{Instance: "a"}, at+2_000_000)
	if s := f.Stats(reg.Registry); s.Profiles[1].Count != 0 || s.Profiles[1].Hits != 1 {
		t.Errorf("after the deregistrations: got %+v, want no instances and one hit", s.Profiles[1])
	}
	reg.store(cached{instance: "b", profile: "builtin@0", chunkSize: 64, tokens: promptOf(2, 64)})
	f.Find(reg.Registry, Prompt{Tokens: promptOf(2, 64)})
	if c := f.instances.candidate("b"); c == nil || c.name != "builtin@0" || c.size != 64 {
		t.Errorf("got the profile %+v for b, want builtin@0 with chunks of 64", c)
	}
}

// TestInstances_Bounded checks that the number of tracked instances is limited. At the limit, a sweep removes those
// that are not registered, but at most once per interval.
func TestInstances_Bounded(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{})
	c := f.candidates[0]
	var now int64 = at

	// None of these instances is registered, so the sweep at the limit leaves only the ten that follow it.
	for i := range maxInstances + 10 {
		f.instances.record(reg.Registry, fmt.Sprintf("i%d", i), c, now)
	}
	if f.instances.count != 10 || f.instances.candidate("i0") != nil ||
		f.instances.candidate(fmt.Sprintf("i%d", maxInstances)) != c {
		t.Errorf("got %d tracked instances, want 10", f.instances.count)
	}

	// There is no second sweep within the interval.
	for i := range maxInstances {
		f.instances.record(reg.Registry, fmt.Sprintf("j%d", i), c, now)
	}
	if f.instances.count != maxInstances {
		t.Errorf("got %d tracked instances, want %d", f.instances.count, maxInstances)
	}

	// The next sweep makes room for a registered instance.
	reg.store(cached{instance: "kept", profile: "builtin@0", tokens: promptOf(1, 256)})
	now += sweepIntervalMicros
	f.instances.record(reg.Registry, "kept", c, now)
	if f.instances.count != 1 || f.instances.candidate("kept") != c {
		t.Errorf("got %d tracked instances, want only the registered one", f.instances.count)
	}
}
