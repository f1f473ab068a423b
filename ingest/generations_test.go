package ingest

import (
	"testing"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// TestServer_SupportsAllProtocolGenerations tests that one server handles workers of all LMCache protocol generations
// at once.
func TestServer_SupportsAllProtocolGenerations(t *testing.T) {
	encodeAs := func(m lmcache.Message, gen lmcache.Gen) []byte {
		return lmcache.AppendWith(nil, m, lmcache.Options{Gen: gen, SignedKeys: true})
	}
	admit := func(instance string, key lmcache.Key) *lmcache.KVAdmitMsg {
		return &lmcache.KVAdmitMsg{InstanceID: instance, WorkerID: 1, Key: key, Location: "LocalDiskBackend"}
	}
	ts := startServer(t, nil)
	p := ts.dialPull()

	// A and B (0.3.9) send everything on PUSH, with one event per message, and use distributed_url.
	p.sendFrames(encodeAs(registerMsg("A"), lmcache.Gen0309))
	p.sendFrames(encodeAs(admit("A", 1), lmcache.Gen0309))
	p.sendFrames(encodeAs(admit("A", 2), lmcache.Gen0309))
	p.sendFrames(encodeAs(registerMsg("B"), lmcache.Gen0309))
	p.sendFrames(encodeAs(heartbeatMsg("B"), lmcache.Gen0309))
	p.sendFrames(encodeAs(admit("B", 1), lmcache.Gen0309))
	p.sendFrames(encodeAs(&lmcache.KVEvictMsg{InstanceID: "B", WorkerID: 1, Key: 1, Location: "LocalDiskBackend"},
		lmcache.Gen0309))
	p.sendFrames(encodeAs(admit("B", 3), lmcache.Gen0309))

	// C (0.3.10) sends heartbeats on PUSH. Its disk events are not batched, and all have sequence number 0.
	p.send(heartbeatMsg("C"))
	p.send(admitMsg("C", "LocalCPUBackend", 0, 1, 2), admit("C", 1), admit("C", 4))

	// D (0.3.12 and later) registers on the reply socket.
	ts.register("D")
	p.send(admitMsg("D", "LocalCPUBackend", 0, 1, 2, 3))
	for instance, want := range map[string]int64{"A": 2, "B": 1, "C": 4, "D": 3} {
		eventually(t, "the events of generation "+instance, func() bool { return ts.keyCount(instance) == want })
	}
	ts.waitApplied()
	w := ts.worker("A")
	if w.PeerInitURL == nil || *w.PeerInitURL != "10.0.0.1:8201" {
		t.Errorf("got worker %+v, want its distributed_url as PeerInitURL", w)
	}
	st := ts.server.Stats()
	if ts.badFrames() != 0 || st.Gaps != 0 || st.UnknownRecords != 0 {
		t.Errorf("got stats %+v, want no bad frame, no gap in streams without numbers, no unknown worker", st)
	}
	// B looks up peers with a REQ socket.
	c := ts.dial(zmq.REQ, ts.server.Ports().Reply)
	resp, ok := c.call(&lmcache.BatchedP2PLookupMsg{Hashes: []lmcache.Key{3}, InstanceID: "B",
		WorkerID: 1}).(*lmcache.BatchedP2PLookupRetMsg)
	if !ok || resp.LayoutInfo[0].InstanceID != "D" {
		t.Errorf("peer lookup over REQ: got %+v, want D", resp)
	}
}
