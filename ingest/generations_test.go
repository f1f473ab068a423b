package ingest

import (
	"testing"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/lmcache"
)

// TestGenerations checks that workers of all protocol generations work side by side.
func TestGenerations(t *testing.T) {
	old := func(m lmcache.Message, gen lmcache.Gen) []byte {
		return lmcache.AppendWith(nil, m, lmcache.Options{Gen: gen, SignedKeys: true})
	}
	admit := func(instance string, key lmcache.Key) *lmcache.KVAdmitMsg {
		return &lmcache.KVAdmitMsg{InstanceID: instance, WorkerID: 1, Key: key, Location: "LocalDiskBackend"}
	}
	r := start(t, nil)
	p := r.push()
	// A (0.3.3) and B (0.3.9): everything on PUSH, distributed_url, one event a message.
	p.raw(old(registerMsg("A"), lmcache.Gen0303))
	p.raw(old(admit("A", 1), lmcache.Gen0303))
	p.raw(old(admit("A", 2), lmcache.Gen0303))
	p.raw(old(registerMsg("B"), lmcache.Gen0309))
	p.raw(old(heartbeatMsg("B"), lmcache.Gen0309))
	p.raw(old(admit("B", 1), lmcache.Gen0309))
	p.raw(old(&lmcache.KVEvictMsg{InstanceID: "B", WorkerID: 1, Key: 1, Location: "LocalDiskBackend"}, lmcache.Gen0309))
	p.raw(old(admit("B", 3), lmcache.Gen0309))
	// C (0.3.10): register and heartbeats on PUSH, disk unbatched with number 0.
	p.parts(heartbeatMsg("C"))
	p.parts(opsMsg("C", "LocalCPUBackend", 0, 1, 2), admit("C", 1), admit("C", 4))
	// D (0.3.12 and later).
	r.register("D")
	p.parts(opsMsg("D", "LocalCPUBackend", 0, 1, 2, 3))
	for instance, want := range map[string]int64{"A": 2, "B": 1, "C": 4, "D": 3} {
		eventually(t, "the events of generation "+instance, func() bool { return r.keys(instance) == want })
	}
	r.settled()
	w, _ := r.log.Registry().Worker(ref("A"))
	if w.PeerInitURL == nil || *w.PeerInitURL != "10.0.0.1:8201" {
		t.Errorf("distributed_url is not the peer's address: %+v", w)
	}
	st := r.s.Stats()
	var bad uint64
	for _, n := range st.BadFrames {
		bad += n
	}
	if bad != 0 || st.Gaps != 0 || st.UnknownRecords != 0 {
		t.Errorf("stats %+v, want no bad frame, no gap in streams without numbers, no unknown worker", st)
	}
	// B looks up peers with a REQ socket.
	c := r.dial(zmq.REQ, r.s.Ports().Reply)
	ret, ok := c.ask(&lmcache.BatchedP2PLookupMsg{Hashes: []lmcache.Key{3}, InstanceID: "B",
		WorkerID: 1}).(*lmcache.BatchedP2PLookupRetMsg)
	if !ok || ret.LayoutInfo[0].InstanceID != "D" {
		t.Errorf("peer lookup over REQ: %+v, want D", ret)
	}
}
