package registry

import (
	"strings"
	"testing"
)

// TestSlots_AreReused tests that removed instances, workers and streams free their slots, so that the tables of a
// search do not grow with churn.
func TestSlots_AreReused(t *testing.T) {
	reg := New(Options{})
	ref := WorkerRef{"a", 0}
	for range 100 {
		reg.Register(Registration{WorkerRef: ref})
		admit(reg, ref, CPULocation, keyRange(1, 3))
		admit(reg, ref, "disk", keyRange(1, 3))
		reg.Register(Registration{WorkerRef: ref}) // A restart discards its streams.
		admit(reg, ref, CPULocation, keyRange(1, 3))
		reg.Deregister(ref, 0)
	}
	if i, w, s := reg.instanceSlots.next, reg.workerSlots.next, reg.streamSlots.next; i != 1 || w != 1 || s != 2 {
		t.Errorf("got %d instance, %d worker and %d stream slots, want 1, 1 and 2", i, w, s)
	}
}

// TestWorkers_IPv6Brackets tests that an IPv6 address is formatted and found alike with and without brackets.
func TestWorkers_IPv6Brackets(t *testing.T) {
	for ip, want := range map[string]string{
		"[::1]": "[::1]:81", "::1": "[::1]:81", "10.0.0.1": "10.0.0.1:81", "engine-1": "engine-1:81",
	} {
		r := New(Options{})
		r.Register(Registration{Instance: "i", IP: ip, Port: 81})
		if got := r.Workers("i")[0].Address(); got != want {
			t.Errorf("%s: Address() = %s, want %s", ip, got, want)
		}
		for _, query := range []string{strings.Trim(ip, "[]"), ip} {
			if found, ok := r.InstanceByIP(query); !ok || found != "i" || len(r.WorkersAt(query, 81)) != 1 {
				t.Errorf("%s: query %s found instance %q and workers %v, want i and one worker",
					ip, query, found, r.WorkersAt(query, 81))
			}
		}
	}
}
