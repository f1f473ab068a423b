package registry

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func evict(reg *Registry, ref WorkerRef, location string, keys []Key) {
	o := Ops{Stream: StreamRef{ref, location}, Keys: keys, Evict: make(Bitmap, len(keys)/8+1)}
	for i := range keys {
		o.Evict[i/8] |= 1 << (i % 8)
	}
	reg.ApplyOps(o)
}

func TestHints_WasEvicted(t *testing.T) {
	reg := New(Options{})
	a, b := WorkerRef{"a", 0}, WorkerRef{"b", 0}
	for _, ref := range []WorkerRef{a, b} {
		reg.Register(Registration{WorkerRef: ref})
		admit(reg, ref, CPULocation, keyRange(1, 10))
	}
	evict(reg, a, CPULocation, keyRange(1, 5))
	if reg.WasEvicted(1) {
		t.Error("b holds 1, and it is called evicted")
	}
	evict(reg, b, CPULocation, keyRange(1, 3))
	for _, k := range keyRange(1, 12) {
		if got, want := reg.WasEvicted(k), k <= 3; got != want {
			t.Errorf("WasEvicted(%d) is %v, want %v", k, got, want)
		}
	}
	reg.Register(Registration{WorkerRef: a, At: 2 * second}) // its keys go, unevicted
	reg.Sweep(1 << 20)
	if reg.WasEvicted(9) {
		t.Error("9 was dropped with a process, and is called evicted")
	}
	if digest := reg.Digest(); reload(t, reg, Options{}).Digest() != digest {
		t.Error("hints are in the digest")
	}
}

func TestHints_Departed(t *testing.T) {
	reg := New(Options{})
	a, b := WorkerRef{"a", 0}, WorkerRef{"b", 1}
	reg.Register(Registration{WorkerRef: a, At: 1 * second})
	reg.Register(Registration{WorkerRef: b, At: 1 * second})
	admit(reg, a, CPULocation, keyRange(1, 3))
	admit(reg, a, "disk", keyRange(1, 2))
	if got := reg.Departed(); len(got) != 0 {
		t.Errorf("departed before anybody went: %v", got)
	}
	reg.ApplyLivenessReport(LivenessReport{At: 400 * second, Expired: []WorkerRef{a, {"unknown", 0}}})
	reg.Deregister(b, 500*second)
	reg.Deregister(b, 501*second) // nobody
	want := []Departed{{b, 500 * second, DepartedDeregistered, 0}, {a, 400 * second, DepartedExpired, 5}}
	if diff := cmp.Diff(want, reg.Departed()); diff != "" {
		t.Errorf("-want +got\n%s", diff)
	}
	for i := range maxDeparted {
		ref := WorkerRef{fmt.Sprint(i), 0}
		reg.Register(Registration{WorkerRef: ref, At: 600 * second})
		reg.Deregister(ref, 601*second)
	}
	got := reg.Departed()
	if len(got) != maxDeparted || got[0].Instance != fmt.Sprint(maxDeparted-1) || got[maxDeparted-1].Instance != "0" {
		t.Errorf("%d departed, from %v to %v", len(got), got[0], got[len(got)-1])
	}
	if got := reload(t, reg, Options{}).Departed(); len(got) != 0 {
		t.Errorf("%d departed after a restore, want none: they are no state", len(got))
	}
}

func BenchmarkHints(b *testing.B) {
	reg := fleet(10, 1, 1<<17)
	b.Run("WasEvicted", func(b *testing.B) {
		for b.Loop() {
			reg.WasEvicted(5)
		}
	})
}
