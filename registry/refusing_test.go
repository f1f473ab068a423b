package registry

import "testing"

// TestSetPeerRefuses tests that a worker whose P2P port refuses connections is skipped by peer lookups and ranked last
// by lookups, until it recovers or registers again. The mark is not replicated.
func TestSetPeerRefuses(t *testing.T) {
	reg := New(Options{})
	keys := keyRange(1, 4)
	register := func(instance, url string, at Micros) {
		reg.Register(Registration{WorkerRef: WorkerRef{instance, 0}, IP: instance, PeerInitURL: &url, At: at})
		admit(reg, WorkerRef{instance, 0}, CPULocation, keys)
	}
	register("a", "a:1", second)
	register("b", "b:1", second)
	digest := reg.Digest()
	check := func(when, wantPeer, wantFirst string) {
		t.Helper()
		if hit, _ := reg.P2PLookup(WorkerRef{"requester", 0}, keys); hit.Instance != wantPeer {
			t.Errorf("%s: peer = %q, want %q", when, hit.Instance, wantPeer)
		}
		hits := lookup(reg, "", keys)
		wantSuspect := wantPeer != "a" // a wins ties, so it loses only by being suspect
		if hits[0].Instance != wantFirst || hits[1].Suspect != wantSuspect {
			t.Errorf("%s: hits = %+v, want %s first, and Suspect = %t for the second",
				when, hits, wantFirst, wantSuspect)
		}
	}
	check("at first", "a", "a")
	reg.SetPeerRefuses("b", "a:1", true)
	check("a's address is marked for another instance", "a", "a")
	reg.SetPeerRefuses("a", "a:1", true)
	check("a refuses", "b", "b")
	if info, _ := reg.Worker(WorkerRef{"a", 0}); info.Liveness != Suspect {
		t.Errorf("liveness of a = %s, want suspect", info.Liveness)
	}

	reg.SetPeerRefuses("b", "b:1", true)
	check("both refuse", "", "a")
	reg.SetPeerRefuses("b", "b:1", false)
	if reg.Digest() != digest {
		t.Errorf("digest = %v, want %v (unchanged)", reg.Digest(), digest)
	}
	check("b has recovered", "b", "b")
	register("a", "a:1", 60*second)
	check("a registered again", "a", "a")
}
