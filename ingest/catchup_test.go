package ingest

import (
	"context"
	"testing"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestRequests_WaitUntilCaughtUp tests that requests wait until a restarted replica has caught up, so that a peer
// lookup finds the stored keys and a known worker is not registered again.
func TestRequests_WaitUntilCaughtUp(t *testing.T) {
	caughtUp := make(chan struct{})
	ts := startServer(t, func(o *Options) { o.CaughtUp = caughtUp })
	lookupConn, heartbeatConn := ts.dialReply(), ts.dialHeartbeat()
	lookupConn.sendRequest(&lmcache.BatchedP2PLookupMsg{Hashes: []lmcache.Key{1}, InstanceID: "j"})
	heartbeatConn.sendRequest(heartbeatMsg("i"))

	// The replica catches up on worker i and its key.
	b := fsm.NewBatch(newSession())
	b.Register(ts.server.registration(registerMsg("i"), 1))
	_, err := ts.log.Propose(context.Background(), b.Encode(1, 1))
	testutil.Must(t, err)
	ts.dialPull().send(admitMsg("i", "L", 0, 1))
	eventually(t, "the key is indexed", func() bool { return ts.keyCount("i") == 1 })
	entries := ts.log.Len()
	close(caughtUp)

	if resp, ok := lookupConn.receive().(*lmcache.BatchedP2PLookupRetMsg); !ok || resp.LayoutInfo[0].InstanceID != "i" {
		t.Errorf("lookup response = %+v, want instance i", resp)
	}
	heartbeatConn.receive()
	if now := ts.log.Len(); now != entries {
		t.Errorf("got %d entries for a known worker's heartbeat, want 0", now-entries)
	}
}
