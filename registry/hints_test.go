package registry

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// TestHints_WasEvicted tests that a key counts as evicted only if its last holder evicted it. Like all hints, this is
// local to a replica and not part of the digest.
func TestHints_WasEvicted(t *testing.T) {
	reg := New(Options{})
	a, b := WorkerRef{"a", 0}, WorkerRef{"b", 0}
	for _, ref := range []WorkerRef{a, b} {
		reg.Register(Registration{WorkerRef: ref})
		admit(reg, ref, CPULocation, keyRange(1, 10))
	}
	evict(reg, a, CPULocation, keyRange(1, 5))
	if reg.WasEvicted(1) {
		t.Error("WasEvicted(1) = true while b holds it, want false")
	}
	evict(reg, b, CPULocation, keyRange(1, 3))
	for _, k := range keyRange(1, 12) {
		if got, want := reg.WasEvicted(k), k <= 3; got != want {
			t.Errorf("WasEvicted(%d) = %t, want %t", k, got, want)
		}
	}
	reg.Register(Registration{WorkerRef: a, At: 2 * second}) // A restart drops its keys without evicts.
	reg.Sweep(1 << 20)
	if reg.WasEvicted(9) {
		t.Error("WasEvicted(9) = true after a restart, want false")
	}
	if got, want := reload(t, reg, Options{}).Digest(), reg.Digest(); got != want {
		t.Errorf("digest without hints = %v, want %v", got, want)
	}
}

// TestHints_Departed tests that the registry lists the most recently removed workers, newest first, and that snapshots
// omit the list.
func TestHints_Departed(t *testing.T) {
	reg := New(Options{})
	a, b := WorkerRef{"a", 0}, WorkerRef{"b", 1}
	reg.Register(Registration{WorkerRef: a, At: 1 * second})
	reg.Register(Registration{WorkerRef: b, At: 1 * second})
	admit(reg, a, CPULocation, keyRange(1, 3))
	admit(reg, a, "disk", keyRange(1, 2))
	if got := reg.Departed(); len(got) != 0 {
		t.Errorf("Departed() = %v, want none", got)
	}

	reg.ApplyLivenessReport(LivenessReport{At: 400 * second, Expired: []WorkerRef{a, {"unknown", 0}}})
	reg.Deregister(b, 500*second)
	reg.Deregister(b, 501*second) // already removed
	want := []Departed{{b, 500 * second, DepartedDeregistered, 0}, {a, 400 * second, DepartedExpired, 5}}
	if diff := cmp.Diff(want, reg.Departed()); diff != "" {
		t.Errorf("Departed() (-want +got):\n%s", diff)
	}
	for i := range maxDeparted {
		ref := WorkerRef{fmt.Sprint(i), 0}
		reg.Register(Registration{WorkerRef: ref, At: 600 * second})
		reg.Deregister(ref, 601*second)
	}
	got := reg.Departed()
	if len(got) != maxDeparted || got[0].Instance != fmt.Sprint(maxDeparted-1) || got[maxDeparted-1].Instance != "0" {
		t.Errorf("got %d departed workers from %v to %v, want the newest %d",
			len(got), got[0], got[len(got)-1], maxDeparted)
	}
	if got := reload(t, reg, Options{}).Departed(); len(got) != 0 {
		t.Errorf("got %d departed workers after a restore, want 0", len(got))
	}
}

func BenchmarkHints(b *testing.B) {
	reg := newFleet(10, 1, 1<<17)
	b.Run("WasEvicted", func(b *testing.B) {
		for b.Loop() {
			reg.WasEvicted(5)
		}
	})
}
