package registry

import "testing"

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
	want := func(when, peer, first string) {
		t.Helper()
		if hit, _ := reg.P2PLookup(WorkerRef{"asker", 0}, keys); hit.Instance != peer {
			t.Errorf("%s: the peer is %q, want %q", when, hit.Instance, peer)
		}
		hits := lookup(reg, "", keys)
		if hits[0].Instance != first || hits[1].Suspect != (peer != "a" || first != "a") {
			t.Errorf("%s: %+v, want %s first", when, hits, first)
		}
	}
	want("at first", "a", "a")
	reg.SetPeerRefuses("b", "a:1", true) // another machine's address of this name
	want("a's address refuses elsewhere", "a", "a")
	reg.SetPeerRefuses("a", "a:1", true)
	want("a refuses", "b", "b")
	if info, _ := reg.Worker(WorkerRef{"a", 0}); info.Liveness != Suspect {
		t.Errorf("a refuses connections and is %s", info.Liveness)
	}
	reg.SetPeerRefuses("b", "b:1", true)
	want("both refuse", "", "a")
	reg.SetPeerRefuses("b", "b:1", false)
	if reg.Digest() != digest {
		t.Error("a port that refuses is in the digest")
	}
	want("b answers again", "b", "b")
	register("a", "a:1", 60*second)
	want("a registered again", "a", "a")
}
