package ingest

import (
	"fmt"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestRouter_RespondsInOrderPerConnection tests that a request that waits for the log delays the later responses on its
// own connection, but not those on other connections.
func TestRouter_RespondsInOrderPerConnection(t *testing.T) {
	ts := startServer(t, nil)
	_, resume := ts.log.Hold()
	slow := ts.dialReply()
	for i := range 5 {
		slow.sendRequest(registerMsg(fmt.Sprint(i)))                             // waits for the log
		slow.sendRequest(&lmcache.BatchedP2PLookupMsg{Hashes: []lmcache.Key{1}}) // does not wait
		slow.sendFrames(nil, invalidMsgpack)                                     // invalid; does not wait
		slow.sendRequest(&lmcache.FullSyncStartMsg{InstanceID: fmt.Sprint(i), WorkerID: 1,
			SyncID: fmt.Sprint("sync-", i), BatchCount: 1})
	}
	eventually(t, "all requests wait", func() bool { return ts.server.Stats().Reply.Active == 20 })

	quick := ts.dialReply()
	for range 3 {
		m := quick.call(&lmcache.BatchedP2PLookupMsg{Hashes: []lmcache.Key{1}})
		wantType(t, m, "BatchedP2PLookupRetMsg")
	}
	testutil.Must(t, slow.sock.SetRcvtimeo(20*time.Millisecond))
	if _, err := slow.sock.RecvMessageBytes(0); err == nil {
		t.Fatal("got a response while the log is blocked, want none")
	}
	testutil.Must(t, slow.sock.SetRcvtimeo(waitTimeout))
	resume()
	for i := range 5 {
		for _, want := range []string{"RegisterRetMsg", "BatchedP2PLookupRetMsg", "ErrorMsg", "FullSyncStartRetMsg"} {
			m := slow.receive()
			if m.Type() != want {
				t.Fatalf("round %d: got %s, want %s", i, m.Type(), want)
			}
			resp, ok := m.(*lmcache.FullSyncStartRetMsg)
			if ok && (resp.SyncID != fmt.Sprint("sync-", i) || !resp.Accepted) {
				t.Fatalf("round %d: got %+v, want this round's sync accepted", i, resp)
			}
		}
	}
	eventually(t, "no request is active", func() bool { return ts.server.Stats().Reply.Active == 0 })
}

// TestRouter_SupportsREQSockets tests that the server accepts the REQ framing of LMCache 0.3.7 to 0.3.11.
func TestRouter_SupportsREQSockets(t *testing.T) {
	ts := startServer(t, nil)
	c := ts.dial(zmq.REQ, ts.server.Ports().Reply)
	wantType(t, c.call(registerMsg("i")), "RegisterRetMsg")
	for range 3 {
		wantType(t, c.call(&lmcache.BatchedP2PLookupMsg{Hashes: []lmcache.Key{1}}), "BatchedP2PLookupRetMsg")
	}
}

// TestRouter_RespondsWhileLogIsBlocked tests that every request gets a response after LogPatience, and that its record
// is committed later. An LMCache worker whose registration times out never sends anything again.
func TestRouter_RespondsWhileLogIsBlocked(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.LogPatience = 100 * time.Millisecond })
	_, resume := ts.log.Hold()
	d := ts.dialReply()
	if resp, ok := d.call(registerMsg("i")).(*lmcache.RegisterRetMsg); !ok || len(resp.ExtraConfig) != 1 {
		t.Fatalf("registration: got %+v, want a normal response", resp)
	}
	if resp, ok := d.call(&lmcache.FullSyncStartMsg{InstanceID: "i", WorkerID: 1,
		SyncID: "s"}).(*lmcache.FullSyncStartRetMsg); !ok || resp.Accepted || resp.ErrorMsg == nil {
		t.Fatalf("sync start: got %+v, want a refusal", resp)
	}
	if resp, ok := ts.dialHeartbeat().call(heartbeatMsg("j")).(*lmcache.HeartbeatRetMsg); !ok ||
		len(resp.Commands) != 0 {
		t.Fatalf("heartbeat: got %+v, want no command", resp)
	}
	if n := ts.server.Stats().LateResponses; n != 3 {
		t.Errorf("LateAnswers = %d, want 3", n)
	}
	resume()
	eventually(t, "both are registered", func() bool { return ts.log.Registry().Totals().Workers == 2 })
}

// TestRouter_ResumesReadingBelowMaxPending tests that requests beyond MaxPending stay in the socket, and are handled
// when there is room again.
func TestRouter_ResumesReadingBelowMaxPending(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.MaxPending = 3 })
	_, resume := ts.log.Hold()
	d := ts.dialReply()
	for i := range 10 {
		d.sendRequest(registerMsg(fmt.Sprint(i)))
	}
	eventually(t, "the bound is reached", func() bool { return ts.server.Stats().Reply.Active == 3 })
	if n := ts.server.Stats().Reply.Messages; n != 3 {
		t.Errorf("requests read = %d, want 3", n)
	}
	resume()
	for range 10 {
		wantType(t, d.receive(), "RegisterRetMsg")
	}
}

// TestRouter_ReadsAllRegistrationsWhileLogIsBlocked tests that the default limits let a large fleet register during an
// outage. A registration that stayed in the socket would time out unnoticed.
//
//test:race nightly
func TestRouter_ReadsAllRegistrationsWhileLogIsBlocked(t *testing.T) {
	const workers = 5_000
	ts := startServer(t, nil)
	_, resume := ts.log.Hold()
	d := ts.dialReply()
	for i := range workers {
		d.sendRequest(registerMsg(fmt.Sprint(i)))
	}
	eventually(t, "all requests are read", func() bool { return ts.server.Stats().Reply.Active == workers })
	resume()
	// Poll the statistics, because polling the registry would contend with the registrations.
	eventually(t, "all are answered", func() bool { return ts.server.Stats().Reply.Active == 0 })
	if n := ts.log.Registry().Totals().Workers; n != workers {
		t.Errorf("got %d workers, want %d", n, workers)
	}
}

// TestRouter_SurvivesClosedConnection tests that a response to a closed connection does not block other requests.
func TestRouter_SurvivesClosedConnection(t *testing.T) {
	ts := startServer(t, nil)
	_, resume := ts.log.Hold()
	gone := ts.dialReply()
	gone.sendRequest(registerMsg("i"))
	eventually(t, "the request waits", func() bool { return ts.server.Stats().Reply.Active == 1 })
	testutil.Must(t, gone.sock.Close())
	// Once a later connection is answered, the router has noticed that the socket is
	// closed.
	for range 3 {
		ts.dialReply().call(&lmcache.BatchedP2PLookupMsg{})
	}
	resume()
	eventually(t, "the request is finished", func() bool { return ts.server.Stats().Reply.Active == 0 })
	ts.register("j")
}

// TestPull_BackPressure tests that the queue stops growing at its limit while the log is blocked. The remaining events
// wait in the sockets, and none is lost.
func TestPull_BackPressure(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.MaxBatch, o.MaxQueue = 4<<10, 32<<10 })
	ts.register("i")
	ts.waitApplied()
	_, resume := ts.log.Hold()
	p := ts.dialPull()
	const messages, keysPerMessage = 400, 50
	for i := range messages {
		keys := make([]lmcache.Key, keysPerMessage)
		for k := range keys {
			keys[k] = lmcache.Key(i*keysPerMessage + k + 1)
		}
		p.send(admitMsg("i", "L", int64(i*keysPerMessage), keys...))
	}
	eventually(t, "the PULL reader blocks", func() bool { return ts.server.Stats().Blocked > 0 })
	st := ts.server.Stats()
	if st.QueueBytes < st.QueueMaxBytes || st.QueueBytes > st.QueueMaxBytes+(4<<10) || st.Pull.Messages == messages {
		t.Errorf("got %d of %d bytes queued and %d of %d messages read, want a full queue and unread messages",
			st.QueueBytes, st.QueueMaxBytes, st.Pull.Messages, messages)
	}
	// The other sockets continue to work.
	if resp, ok := ts.dialHeartbeat().call(heartbeatMsg("i")).(*lmcache.HeartbeatRetMsg); !ok ||
		len(resp.Commands) != 0 {
		t.Errorf("heartbeat response = %+v, want one without commands", resp)
	}

	resume()
	eventually(t, "everything arrived", func() bool { return ts.keyCount("i") == messages*keysPerMessage })
	w := ts.worker("i")
	if w.Locations[0].Gaps != 0 {
		t.Errorf("got %d gaps, want none", w.Locations[0].Gaps)
	}
}

// TestPull_OversizedFrame tests that a frame above MaxFrame affects only its sender, which can reconnect.
func TestPull_OversizedFrame(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.MaxFrame = 1 << 20 })
	ts.register("i")
	p := ts.dialPull()
	p.sendFrames(make([]byte, 2<<20))
	p.send(admitMsg("i", "L", 0, 1)) // may be lost with the connection
	ts.dialPull().send(admitMsg("i", "M", 0, 2))
	eventually(t, "another sender's event is applied", func() bool { return len(ts.log.Registry().Holders(2)) == 1 })
	eventually(t, "the first sender has reconnected", func() bool {
		p.send(admitMsg("i", "L", 1, 3))
		return len(ts.log.Registry().Holders(3)) == 1
	})
}

// TestRouter_OversizedRequest tests that an oversized request is dropped, while a lookup of the longest realistic
// prompt is accepted.
func TestRouter_OversizedRequest(t *testing.T) {
	ts := startServer(t, nil)
	lookup := func(hashes int) *lmcache.BatchedP2PLookupMsg {
		m := &lmcache.BatchedP2PLookupMsg{InstanceID: "i", WorkerID: 1, Hashes: make([]lmcache.Key, hashes)}
		for i := range m.Hashes {
			m.Hashes[i] = lmcache.Key(1<<63 + uint64(i)) // 9 bytes each
		}
		return m
	}
	for _, c := range []*client{ts.dialReply(), ts.dialHeartbeat()} {
		testutil.Must(t, c.sock.SetRcvtimeo(50*time.Millisecond))
		c.sendRequest(lookup(200_000))
		if _, err := c.sock.RecvMessageBytes(0); err == nil {
			t.Error("got a response to a request of 1.8 MB, want none")
		}
	}
	wantType(t, ts.dialReply().call(lookup(100_000)), "BatchedP2PLookupRetMsg")
}

// TestWarnings_RateLimitedPerSender tests that a sender's bad frames cause one warning per interval, on whichever
// sockets they arrive.
func TestWarnings_RateLimitedPerSender(t *testing.T) {
	ts := startServer(t, nil)
	d := ts.dialReply()
	for range 3 {
		d.sendFrames(nil, invalidMsgpack)
		d.receive()
	}
	ts.dialPull().sendFrames(invalidMsgpack, invalidMsgpack)
	eventually(t, "all are counted", func() bool { return ts.badFrames() == 5 })
	suppressed, ok := ts.server.warnLimit.Due("127.0.0.1", time.Now().Add(senderWarningInterval))
	if !ok || suppressed != 4 {
		t.Errorf("Due(127.0.0.1) = %d suppressed, %t, want 4, true", suppressed, ok)
	}
}
