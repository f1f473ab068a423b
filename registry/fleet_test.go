package registry

import (
	"strings"
	"testing"
)

// TestSeats_AreUsedAgain: workers that come and go do not make searches' tables grow.
func TestSeats_AreUsedAgain(t *testing.T) {
	reg := New(Options{})
	ref := WorkerRef{"a", 0}
	for range 100 {
		reg.Register(Registration{WorkerRef: ref})
		admit(reg, ref, CPULocation, keyRange(1, 3))
		admit(reg, ref, "disk", keyRange(1, 3))
		reg.Register(Registration{WorkerRef: ref}) // its streams end
		admit(reg, ref, CPULocation, keyRange(1, 3))
		reg.Deregister(ref, 0)
	}
	if i, w, s := reg.instanceSlots.next, reg.workerSlots.next, reg.streamSlots.next; i != 1 || w != 1 || s != 2 {
		t.Errorf("%d instance, %d worker and %d stream seats for one worker with two streams", i, w, s)
	}
}

// TestWorkers_Brackets: engines may register an IPv6 address with brackets, and are asked for without.
func TestWorkers_Brackets(t *testing.T) {
	for ip, address := range map[string]string{
		"[::1]": "[::1]:81", "::1": "[::1]:81", "10.0.0.1": "10.0.0.1:81", "engine-1": "engine-1:81",
	} {
		r := New(Options{})
		r.Register(Registration{WorkerRef: WorkerRef{Instance: "i"}, IP: ip, Port: 81})
		if got := r.Workers("i")[0].Address(); got != address {
			t.Errorf("%s: %s", ip, got)
		}
		for _, asked := range []string{strings.Trim(ip, "[]"), ip} {
			if found, ok := r.InstanceByIP(asked); !ok || found != "i" || len(r.WorkersAt(asked, 81)) != 1 {
				t.Errorf("%s is not found as %s", ip, asked)
			}
		}
	}
}
