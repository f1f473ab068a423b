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
	// want has the instance that a peer lookup returns, if any, and the first of a lookup's two hits.
	type want struct{ peer, firstHit string }
	check := func(when string, want want) {
		t.Helper()
		if hit, _ := reg.P2PLookup(WorkerRef{"requester", 0}, keys); hit.Instance != want.peer {
			t.Errorf("%s: peer = %q, want %q", when, hit.Instance, want.peer)
		}
		hits := lookup(reg, "", keys)
		wantSuspect := want.peer != "a" // a wins ties, so it loses only by being suspect
		if hits[0].Instance != want.firstHit || hits[1].Suspect != wantSuspect {
			t.Errorf("%s: hits = %+v, want %s first, and Suspect = %t for the second",
				when, hits, want.firstHit, wantSuspect)
		}
	}
	check("at first", want{peer: "a", firstHit: "a"})
	reg.SetPeerRefuses("b", "a:1", true)
	check("a's address is marked for another instance", want{peer: "a", firstHit: "a"})
	reg.SetPeerRefuses("a", "a:1", true)
	check("a refuses", want{peer: "b", firstHit: "b"})
	if info, _ := reg.Worker(WorkerRef{"a", 0}); info.Liveness != Suspect {
		t.Errorf("liveness of a = %s, want suspect", info.Liveness)
	}

	reg.SetPeerRefuses("b", "b:1", true)
	check("both refuse", want{peer: "", firstHit: "a"})
	reg.SetPeerRefuses("b", "b:1", false)
	if reg.Digest() != digest {
		t.Errorf("digest = %v, want %v (unchanged)", reg.Digest(), digest)
	}
	check("b has recovered", want{peer: "b", firstHit: "b"})
	register("a", "a:1", 60*second)
	check("a registered again", want{peer: "a", firstHit: "a"})
}
