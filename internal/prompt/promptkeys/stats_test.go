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
		t.Errorf("before any lookup: %+v", s)
	}
	tokens := prompt(1, 512)
	f.Find(reg.Registry, Prompt{Tokens: tokens})
	if f.HasFound() {
		t.Error("a miss counts as a find")
	}
	reg.store("b", "builtin@seed=0", 256, tokens, 0)
	reg.store("a", "builtin@seed=0", 256, tokens, 1)
	f.Find(reg.Registry, Prompt{Tokens: tokens})
	if !f.HasFound() {
		t.Error("a find does not count")
	}
	now = now.Add(time.Second)
	reg.store("c", "builtin@0", 64, prompt(2, 64), 0)
	f.Find(reg.Registry, Prompt{Tokens: prompt(2, 64)})
	s := f.Stats(reg.Registry)
	if len(s.Profiles) != 2 || s.Found != 2 || s.ProbesHit != 2 {
		t.Fatalf("%+v", s)
	}
	x, y := s.Profiles[0], s.Profiles[1]
	if x.Name != "builtin@0" || x.ChunkSize != 64 || x.LastHit != at+1_000_000 || x.Hits != 1 ||
		!slices.Equal(x.Instances, []string{"c"}) {
		t.Errorf("first %+v", x)
	}
	if y.Name != "builtin@seed=0" || y.ChunkSize != 256 || y.LastHit != at ||
		!slices.Equal(y.Instances, []string{"a", "b"}) || y.Count != 2 || !y.InUse {
		t.Errorf("second %+v", y)
	}

	// An engine that returns with another seed is listed with its current profile.
	reg.Deregister(registry.WorkerRef{Instance: "b"}, at+2_000_000)
	reg.Deregister(registry.WorkerRef{Instance: "a"}, at+2_000_000)
	if s := f.Stats(reg.Registry); s.Profiles[1].Count != 0 || s.Profiles[1].Hits != 1 {
		t.Errorf("gone instances are still there: %+v", s.Profiles[1])
	}
	reg.store("b", "builtin@0", 64, prompt(2, 64), 0)
	f.Find(reg.Registry, Prompt{Tokens: prompt(2, 64)})
	if c := f.instances.candidate("b"); c == nil || c.name != "builtin@0" || c.size != 64 {
		t.Errorf("b is known under %+v", c)
	}
}

// TestInstances_Bounded checks that instances that are gone make room for others, with at
// most one search per minute.
func TestInstances_Bounded(t *testing.T) {
	reg, f := newFleet(t), newFinder(t, Options{})
	c := f.candidates[0]
	var now int64 = at
	for i := range maxInstances + 10 {
		f.instances.record(reg.Registry, fmt.Sprintf("i%d", i), c, now)
	}
	// The first search, at the limit, found that all of them are gone.
	if f.instances.count != 10 || f.instances.candidate("i0") != nil ||
		f.instances.candidate(fmt.Sprintf("i%d", maxInstances)) != c {
		t.Errorf("%d are remembered, want 10", f.instances.count)
	}
	for i := range maxInstances {
		f.instances.record(reg.Registry, fmt.Sprintf("j%d", i), c, now)
	}
	if f.instances.count != maxInstances {
		t.Errorf("%d are remembered, want %d", f.instances.count, maxInstances)
	}
	reg.store("kept", "builtin@0", 256, prompt(1, 256), 0)
	now += sweepIntervalMicros
	f.instances.record(reg.Registry, "kept", c, now)
	if f.instances.count != 1 || f.instances.candidate("kept") != c {
		t.Errorf("%d are remembered, want the one", f.instances.count)
	}
}
