package registry

import (
	"fmt"
	"testing"
)

func TestMarks_RemovedWorkersMakeRoom(t *testing.T) {
	keys := make([]Key, maxMarks/3)
	for i := range keys {
		keys[i] = Key(i)
	}
	c := newTestCache(t)
	c.begin(CommandCompress)
	for i, name := range []string{"live", "removed first", "removed last"} {
		c.ApplyLivenessReport(LivenessReport{At: Micros(i+1) * second})
		c.Register(Registration{WorkerRef: WorkerRef{name, 0}})
		c.must(c.mark(name, MarkCompressed, keys...))
		if name != "live" {
			c.Deregister(WorkerRef{name, 0}, hour)
		}
	}
	wantMarked := func(want map[string]bool) {
		t.Helper()
		for name := range want {
			if got := len(c.Marks(WorkerRef{name, 0})) > 0; got != want[name] {
				t.Errorf("engine %q: got marked = %t, want %t", name, got, want[name])
			}
		}
	}

	if err := c.mark("a", MarkCompressed, make([]Key, maxMarks)...); err == nil {
		t.Error("got no error for a change that cannot fit, want one")
	}
	c.state.Level = Level8
	if err := c.mark("a", MarkCompressed, keys...); err == nil {
		t.Error("got no error at level 8, want one")
	}
	wantMarked(map[string]bool{"live": true, "removed first": true, "removed last": true, "a": false})

	c.RaiseLevel(Level9)
	c.must(c.mark("a", MarkCompressed, keys...))
	wantMarked(map[string]bool{"live": true, "removed first": false, "removed last": true, "a": true})
}

// The sets are collected from a map, so without a tie-break, replicas would drop different ones and diverge.
func TestMarks_RoomIsMadeInTheSameOrder(t *testing.T) {
	const engines = 16
	keys := make([]Key, maxMarks/engines)
	for i := range keys {
		keys[i] = Key(i)
	}
	c := newTestCache(t)
	c.begin(CommandCompress)
	for i := range engines { // None is registered, and all were last seen at the same time.
		c.must(c.mark(fmt.Sprintf("gone-%02d", i), MarkCompressed, keys...))
	}
	for dropped := 1; dropped <= 4; dropped++ {
		for i := range keys {
			keys[i] += Key(len(keys))
		}
		c.must(c.mark("a", MarkCompressed, keys...))
		for i := range engines {
			name := fmt.Sprintf("gone-%02d", i)
			if got, want := c.HasMarks(WorkerRef{name, 0}, MarkCompressed), i < engines-dropped; got != want {
				t.Fatalf("after %d changes, %s: got marked = %t, want %t", dropped, name, got, want)
			}
		}
	}
}
