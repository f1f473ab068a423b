package ingest

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// TestServer_RegistrationReturnsHeartbeatURL tests that a registration records the worker's address, and that the
// response tells it where to send heartbeats.
func TestServer_RegistrationReturnsHeartbeatURL(t *testing.T) {
	ts := startServer(t, nil)
	want := []lmcache.StringPair{{Key: "heartbeat_url",
		Value: fmt.Sprintf("127.0.0.1:%d", ts.server.Ports().Heartbeat)}}
	d := ts.dialReply()
	for range 2 { // A retry gets the same response.
		resp, ok := d.call(registerMsg("i")).(*lmcache.RegisterRetMsg)
		if !ok || !slices.Equal(resp.ExtraConfig, want) {
			t.Fatalf("response = %+v, want %v", resp, want)
		}
	}
	info, known := ts.log.Registry().Worker(workerRef("i"))
	if !known || !sameAddress(info, ts.server.registration(registerMsg("i"), 0)) {
		t.Errorf("got worker %+v, want the address of its registration", info)
	}
}

// TestServer_WithoutHeartbeatPort tests that a server without a heartbeat port advertises none, and accepts heartbeats
// on the reply port.
func TestServer_WithoutHeartbeatPort(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.HeartbeatPort = 0 })
	resp, ok := ts.dialReply().call(registerMsg("i")).(*lmcache.RegisterRetMsg)
	if !ok || len(resp.ExtraConfig) != 0 {
		t.Fatalf("response = %+v, want an empty extra_config", resp)
	}
	if resp, ok := ts.dialReply().call(heartbeatMsg("i")).(*lmcache.HeartbeatRetMsg); !ok || len(resp.Commands) != 0 {
		t.Errorf("heartbeat on the reply port: got %+v, want no command", resp)
	}
}

// TestServer_AdvertiseHost tests that AdvertiseHost replaces the host of the heartbeat URL.
func TestServer_AdvertiseHost(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.AdvertiseHost = "kvctrl.example" })
	resp := ts.dialReply().call(registerMsg("i")).(*lmcache.RegisterRetMsg)
	want := fmt.Sprintf("kvctrl.example:%d", ts.server.Ports().Heartbeat)
	if got := resp.ExtraConfig[0].Value; got != want {
		t.Errorf("got heartbeat_url %s, want %s", got, want)
	}
}

// TestServer_EventsReachTheRegistry tests that admits, evicts and deregistrations are applied, and that gaps are
// counted. Events register an unknown worker.
func TestServer_EventsReachTheRegistry(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	p := ts.dialPull()
	p.send(admitMsg("i", "L", 0, 1, 2, 3), admitMsg("i", "D", 0, 9), admitMsg("i", "L", 3, 4))
	evict := admitMsg("i", "L", 4, 2)
	evict.Operations[0].Kind = lmcache.Evict
	p.send(evict)
	p.send(admitMsg("stranger", "L", 0, 7, 8),
		&lmcache.BatchedKVOperationMsg{InstanceID: "i", WorkerID: 1, Location: "L"})
	eventually(t, "all messages are read", func() bool { return ts.server.Stats().Pull.Messages >= 6 })
	ts.waitApplied()
	if known, unknown := ts.keyCount("i"), ts.keyCount("stranger"); known != 4 || unknown != 2 {
		t.Errorf("got %d keys, and %d of the unknown worker, want 4 and 2", known, unknown)
	}
	st := ts.server.Stats()
	if st.Pull.Messages != 6 || st.Admits != 7 || st.Evicts != 1 || st.UnknownRecords != 0 || st.Gaps != 0 {
		t.Errorf("got stats %+v, want 6 messages, 7 admits, 1 evict", st)
	}
	if h := ts.log.Registry().Holders(2); len(h) != 0 {
		t.Errorf("holders of the evicted key = %v, want none", h)
	}

	p.send(admitMsg("i", "L", 9, 5, 6))
	eventually(t, "the gap is counted", func() bool { return ts.server.Stats().Gaps == 1 })
	p.send(&lmcache.DeRegisterMsg{InstanceID: "i", WorkerID: 1})
	eventually(t, "the worker is gone", func() bool {
		_, known := ts.log.Registry().Worker(workerRef("i"))
		return !known
	})
}

// TestServer_SecondPullPort tests that events are accepted on every PULL port.
func TestServer_SecondPullPort(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	ts.dial(zmq.PUSH, ts.server.Ports().Pull[1]).send(admitMsg("i", "L", 0, 1))
	eventually(t, "the key is there", func() bool { return ts.keyCount("i") == 1 })
}

// TestServer_Heartbeats tests that a heartbeat registers an unknown worker and requests a sync, writes no log entry for
// a known worker, and updates a changed address.
func TestServer_Heartbeats(t *testing.T) {
	ts := startServer(t, nil)
	commands := func(c *client, m lmcache.Message) []lmcache.HeartbeatCommand {
		t.Helper()
		resp := c.call(m)
		wantType(t, resp, "HeartbeatRetMsg")
		return resp.(*lmcache.HeartbeatRetMsg).Commands
	}
	hb := ts.dialHeartbeat()
	got := commands(hb, heartbeatMsg("unknown"))
	if len(got) != 1 || got[0].CommandType != "full_sync" || *got[0].Reason != "worker_re_registered" {
		t.Fatalf("unknown worker: got %+v, want full_sync", got)
	}
	if _, known := ts.log.Registry().Worker(workerRef("unknown")); !known {
		t.Error("the worker is unknown after its heartbeat, want it registered")
	}

	ts.register("i")
	ts.waitApplied()
	entries := ts.log.Len()
	if got := commands(hb, heartbeatMsg("i")); len(got) != 0 {
		t.Errorf("known worker: got %+v, want no command", got)
	}
	if got := commands(ts.dialReply(), heartbeatMsg("i")); len(got) != 0 {
		t.Errorf("on the reply port: got %+v, want no command", got)
	}
	if n := ts.log.Len() - entries; n != 0 {
		t.Errorf("got %d entries for a known worker's heartbeats, want 0", n)
	}
	if h := ts.server.TakeLastSeen(context.Background()); len(h) != 2 || h[0].Instance != "i" || h[0].Heartbeat == 0 {
		t.Errorf("contacts = %v, want two, starting with the heartbeat of worker i", h)
	}

	moved := heartbeatMsg("i")
	moved.Port, moved.PeerInitURL = 9999, nil
	commands(hb, moved)
	eventually(t, "the port is updated and the peer URL is kept", func() bool {
		w := ts.worker("i")
		return w.Port == 9999 && w.PeerInitURL != nil
	})
}

// TestServer_CoalescesHeartbeatsWhileLogIsBlocked tests that an unknown worker's repeated heartbeats queue only one
// registration.
func TestServer_CoalescesHeartbeatsWhileLogIsBlocked(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.LogPatience = 100 * time.Millisecond })
	_, resume := ts.log.Hold()
	hb := ts.dialHeartbeat()
	for range 20 {
		if resp, ok := hb.call(heartbeatMsg("i")).(*lmcache.HeartbeatRetMsg); !ok || len(resp.Commands) != 0 {
			t.Fatalf("response = %+v, want no command before the commit", resp)
		}
	}
	resume()
	ts.waitApplied()
	if n := ts.log.Len(); n != 1 {
		t.Errorf("got %d entries for one worker's heartbeats, want 1", n)
	}
	if resp := hb.call(heartbeatMsg("i")).(*lmcache.HeartbeatRetMsg); len(resp.Commands) != 1 {
		t.Errorf("response after the commit = %+v, want full_sync", resp)
	}
}

// TestServer_KeepsLatestHeartbeatAddress tests that the latest address wins if a worker's address changes several times
// while the log is blocked.
func TestServer_KeepsLatestHeartbeatAddress(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	ts.waitApplied()
	entriesBefore := ts.log.Len()
	_, resume := ts.log.Hold()
	hb := ts.dialHeartbeat()
	for _, port := range []int64{9998, 9999, 9999, registerMsg("i").Port} {
		m := heartbeatMsg("i")
		m.Port = port
		hb.call(m)
	}
	resume()
	ts.waitApplied()
	if w := ts.worker("i"); w.Port != registerMsg("i").Port {
		t.Errorf("port = %d, want %d", w.Port, registerMsg("i").Port)
	}
	if n := ts.log.Len() - entriesBefore; n < 1 || n > 3 {
		t.Errorf("got %d entries for three address changes, want 1 to 3", n)
	}
}

// TestServer_AtMostMaxSyncsAtOnce tests that no more than MaxSyncs workers are asked to sync at the same time.
func TestServer_AtMostMaxSyncsAtOnce(t *testing.T) {
	clock := new(fakeClock)
	ts := startServer(t, func(o *Options) { o.MaxSyncs, o.Now = 2, clock.now })
	hb := ts.dialHeartbeat()
	requested := 0
	for i := range 5 {
		clock.advance(minSyncDuration / 2)
		requested += len(hb.call(heartbeatMsg(fmt.Sprint(i))).(*lmcache.HeartbeatRetMsg).Commands)
	}
	if requested != 2 || ts.server.Stats().SyncsRequested != 2 {
		t.Errorf("got %d sync commands and SyncsAsked = %d, want 2 and 2", requested, ts.server.Stats().SyncsRequested)
	}
}

// TestServer_HeartbeatOnPullTakesNoSyncSlot tests that a heartbeat on the PULL socket uses no sync slot. Workers up to
// LMCache 0.3.11 send them there, and cannot receive commands.
func TestServer_HeartbeatOnPullTakesNoSyncSlot(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.MaxSyncs = 1 })
	ts.dialPull().send(heartbeatMsg("old"), heartbeatMsg("old"))
	eventually(t, "it is registered", func() bool {
		_, known := ts.log.Registry().Worker(workerRef("old"))
		return known
	})
	ts.dialPull().send(heartbeatMsg("old"))
	eventually(t, "its heartbeats are read", func() bool { return ts.server.Stats().Pull.Messages == 3 })
	if resp := ts.dialHeartbeat().call(heartbeatMsg("new")).(*lmcache.HeartbeatRetMsg); len(resp.Commands) != 1 {
		t.Errorf("response to the new worker = %+v, want full_sync", resp)
	}
}

// TestServer_P2PLookup tests that a peer lookup returns the length of the prefix that another instance holds.
func TestServer_P2PLookup(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	ts.dialPull().send(admitMsg("i", "L", 0, 1, 2, 3))
	eventually(t, "the keys are indexed", func() bool { return ts.keyCount("i") == 3 })
	d := ts.dialReply()
	for _, tt := range []struct {
		requester string
		keys      []lmcache.Key
		want      lmcache.P2PLayout
	}{
		{"j", []lmcache.Key{1, 2, 9},
			lmcache.P2PLayout{InstanceID: "i", Location: "L", HitChunks: 2, PeerInitURL: "10.0.0.1:8201"}},
		{"j", []lmcache.Key{9, 1}, lmcache.P2PLayout{}},
		{"j", nil, lmcache.P2PLayout{}},
		{"i", []lmcache.Key{1}, lmcache.P2PLayout{}},
	} {
		lookup := &lmcache.BatchedP2PLookupMsg{Hashes: tt.keys, InstanceID: tt.requester}
		resp, ok := d.call(lookup).(*lmcache.BatchedP2PLookupRetMsg)
		if !ok || len(resp.LayoutInfo) != 1 || resp.LayoutInfo[0] != tt.want {
			t.Errorf("%s asks for %v: got %+v, want %+v", tt.requester, tt.keys, resp, tt.want)
		}
	}
}

// TestServer_FullSync tests that a full sync reports its missing batches, and replaces the worker's keys once all have
// arrived.
func TestServer_FullSync(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	d, p := ts.dialReply(), ts.dialPull()
	p.send(admitMsg("i", "L", 0, 1, 2, 3))
	eventually(t, "the keys are indexed", func() bool { return ts.keyCount("i") == 3 })

	startMsg := &lmcache.FullSyncStartMsg{InstanceID: "nobody", WorkerID: 1, Location: "L", SyncID: "s", TotalKeys: 3,
		BatchCount: 2}
	resp := d.call(startMsg).(*lmcache.FullSyncStartRetMsg)
	if resp.Accepted || resp.SyncID != "s" || resp.ErrorMsg == nil {
		t.Fatalf("unknown worker: got %+v, want a refusal", resp)
	}
	startMsg.InstanceID = "i"
	if resp := d.call(startMsg).(*lmcache.FullSyncStartRetMsg); !resp.Accepted || resp.ErrorMsg != nil {
		t.Fatalf("start: got %+v, want accepted", resp)
	}
	status := func() *lmcache.FullSyncStatusRetMsg {
		request := &lmcache.FullSyncStatusMsg{InstanceID: "i", WorkerID: 1, SyncID: "s"}
		return d.call(request).(*lmcache.FullSyncStatusRetMsg)
	}
	batch := func(id int64, keys ...lmcache.Key) *lmcache.FullSyncBatchMsg {
		return &lmcache.FullSyncBatchMsg{InstanceID: "i", WorkerID: 1, Location: "L", SyncID: "s",
			BatchID: id, Keys: keys}
	}
	end := &lmcache.FullSyncEndMsg{InstanceID: "i", WorkerID: 1, Location: "L", SyncID: "s", ActualTotalKeys: 3}
	p.send(batch(0, 2, 3), end)
	eventually(t, "one batch is missing", func() bool { return slices.Equal(status().MissingBatches, []int64{1}) })
	if st := status(); st.IsComplete || st.SyncID != "s" {
		t.Errorf("got status %+v, want incomplete", st)
	}

	// Send the missing batch.
	p.send(batch(1, 4))
	eventually(t, "complete", func() bool {
		st := status()
		return st.IsComplete && st.CanExitFreeze && st.GlobalProgress == 1
	})
	for key, want := range map[registry.Key]int{1: 0, 2: 1, 3: 1, 4: 1} {
		if got := len(ts.log.Registry().Holders(key)); got != want {
			t.Errorf("key %d: got %d holders, want %d", key, got, want)
		}
	}
}

// TestServer_FullSyncBatchLargerThanARecord tests that a sync batch that needs several records loses no keys.
func TestServer_FullSyncBatchLargerThanARecord(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	d, p := ts.dialReply(), ts.dialPull()
	keys := sequentialKeys(3*maxSyncRun + 5)
	d.call(&lmcache.FullSyncStartMsg{InstanceID: "i", WorkerID: 1, Location: "L", SyncID: "s",
		TotalKeys: int64(len(keys)), BatchCount: 1})
	p.send(&lmcache.FullSyncBatchMsg{InstanceID: "i", WorkerID: 1, Location: "L", SyncID: "s", Keys: keys},
		&lmcache.FullSyncEndMsg{InstanceID: "i", WorkerID: 1, Location: "L", SyncID: "s"})
	eventually(t, "all keys", func() bool { return ts.keyCount("i") == int64(len(keys)) })
}

// TestServer_LargeMessageIsSplitOverEntries tests that a message that exceeds a log entry is split without causing a
// gap.
//
//test:race nightly
func TestServer_LargeMessageIsSplitOverEntries(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	keys := make([]lmcache.Key, 200_000)
	for i := range keys {
		keys[i] = spreadKey(uint64(i + 1))
	}
	ts.dialPull().send(admitMsg("i", "L", 0, keys...))
	eventually(t, "all keys", func() bool { return ts.keyCount("i") == int64(len(keys)) })
	w := ts.worker("i")
	if l := w.Locations[0]; l.Gaps != 0 || l.NextSeq != int64(len(keys)) {
		t.Errorf("got stream %+v, want no gap", l)
	}
	for i, e := range ts.log.Entries() {
		if len(e) > fsm.MaxEntry {
			t.Errorf("entry %d: got %d bytes, want at most %d", i, len(e), fsm.MaxEntry)
		}
	}
}

// TestServer_RejectsInvalidMessages tests that orchestrator commands, messages on the wrong socket and overlong names
// are rejected and counted, and do not change the state.
func TestServer_RejectsInvalidMessages(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	ts.waitApplied()
	before := ts.log.Registry().Digest()
	for _, tt := range []struct {
		port int
		m    lmcache.Message
		want string
	}{
		{ts.server.Ports().Reply, &lmcache.DeRegisterMsg{InstanceID: "i", WorkerID: 1},
			"Unknown message type: DeRegisterMsg"},
		{ts.server.Ports().Reply, &lmcache.ClearMsg{InstanceID: "i"}, "Unknown message type: ClearMsg"},
		{ts.server.Ports().Heartbeat, registerMsg("j"), "Expected HeartbeatMsg, got RegisterMsg"},
		{ts.server.Ports().Heartbeat, &lmcache.LookupMsg{}, "Expected HeartbeatMsg, got LookupMsg"},
	} {
		if resp, ok := ts.dial(zmq.DEALER, tt.port).call(tt.m).(*lmcache.ErrorMsg); !ok || resp.Error != tt.want {
			t.Errorf("%s: got %+v, want %q", tt.m.Type(), resp, tt.want)
		}
	}
	long := registerMsg(strings.Repeat("x", 2000))
	if resp, ok := ts.dialReply().call(long).(*lmcache.ErrorMsg); !ok || !strings.Contains(resp.Error, "too long") {
		t.Errorf("an instance id of 2000 bytes: got %+v, want a refusal", resp)
	}
	ts.dialPull().send(&lmcache.ClearMsg{EventID: "e", InstanceID: "i", Location: "L"}, &lmcache.ErrorMsg{},
		&lmcache.FullSyncStartMsg{InstanceID: "i"}, admitMsg(strings.Repeat("x", 2000), "L", 0, 1))
	eventually(t, "all rejections are counted", func() bool {
		st := ts.server.Stats()
		return st.Rejected[RejectedOrchestrator] == 3 && st.Rejected[RejectedWrongSocket] == 4 &&
			st.BadFrames[reasonTooLong] == 2
	})
	if got := ts.log.Registry().Digest(); got != before {
		t.Errorf("digest = %v, want %v (unchanged)", got, before)
	}
}

// TestServer_SkipsBadParts tests that the valid parts of a multipart message are applied even if other parts cannot be
// decoded.
func TestServer_SkipsBadParts(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	p := ts.dialPull()
	p.sendFrames(
		lmcache.Append(nil, admitMsg("i", "L", 0, 1)),
		invalidMsgpack,
		lmcache.Append(nil, admitMsg("i", "L", 1, 2)),
		nil,
		[]byte(`{"type":`),
		lmcache.Append(nil, admitMsg("i", "L", 2, 3)),
	)
	eventually(t, "the valid parts are applied", func() bool { return ts.keyCount("i") == 3 })
	st := ts.server.Stats()
	bad := ts.badFrames()
	if bad != 3 || st.BadFrames[lmcache.ReasonEmpty] != 1 || st.Pull.Messages != 6 || st.Gaps != 0 {
		t.Errorf("got stats %+v, want 6 parts, 3 of them bad", st)
	}
}

// TestServer_PortInUse tests that the error for an occupied port names the flag that sets it.
func TestServer_PortInUse(t *testing.T) {
	l, err := net.Listen("tcp4", "127.0.0.1:0")
	testutil.Must(t, err)
	defer l.Close()
	port := l.Addr().(*net.TCPAddr).Port
	log := memlog.New()
	for flag, o := range map[string]Options{
		`--monitor-ports "pull"`:      {PullPorts: []int{port}},
		`--monitor-port`:              {PullPorts: []int{AnyPort, port}},
		`--monitor-ports "reply"`:     {PullPorts: []int{AnyPort}, ReplyPort: port},
		`--monitor-ports "heartbeat"`: {PullPorts: []int{AnyPort}, ReplyPort: AnyPort, HeartbeatPort: port},
	} {
		o.Submitter, o.State, o.Session, o.Host = log, log, newSession(), "127.0.0.1"
		s := New(o)
		err := s.Open()
		want := fmt.Sprintf("%s: listen tcp 127.0.0.1:%d: bind: address already in use: stop the process", flag, port)
		if err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("got error %v, want %q", err, want)
		}
		testutil.Must(t, s.Close())
	}
}

// TestServer_CloseWithoutServe tests that a server that never served can be closed repeatedly, and cannot serve
// afterward.
func TestServer_CloseWithoutServe(t *testing.T) {
	log := memlog.New()
	s := New(Options{Submitter: log, State: log, Session: newSession(), Host: "localhost", PullPorts: []int{AnyPort}})
	if err := s.Open(); err != nil {
		t.Fatal(err)
	}
	if p := s.Ports(); p.Reply != 0 || p.Heartbeat != 0 || len(p.Pull) != 1 || p.Pull[0] == 0 {
		t.Errorf("ports = %+v, want only a PULL port", p)
	}
	testutil.Must(t, s.Close())
	testutil.Must(t, s.Close())
	if err := s.Serve(context.Background()); err == nil {
		t.Error("Serve after Close = nil, want an error")
	}
}

// TestServer_CloseDrainsQueue tests that Close commits the queued events and responds to pending requests.
func TestServer_CloseDrainsQueue(t *testing.T) {
	ts := startServer(t, nil)
	ts.register("i")
	_, resume := ts.log.Hold()
	ts.dialPull().send(admitMsg("i", "L", 0, 1, 2, 3))
	d := ts.dialReply()
	d.sendRequest(registerMsg("j"))
	eventually(t, "both messages are queued", func() bool {
		st := ts.server.Stats()
		return st.Admits == 3 && st.Reply.Active == 1
	})
	closed := make(chan error, 1)
	go func() { closed <- ts.server.Close() }()
	resume()
	testutil.Must(t, <-closed)
	if ts.keyCount("i") != 3 {
		t.Errorf("got %d keys after Close, want 3", ts.keyCount("i"))
	}
	wantType(t, d.receive(), "RegisterRetMsg")
}

// TestServer_CloseGivesUpAfterDrainTimeout tests that with a blocked log, Close counts the queued events as lost, but
// still responds to registrations, which workers never retry.
func TestServer_CloseGivesUpAfterDrainTimeout(t *testing.T) {
	ts := startServer(t, func(o *Options) { o.DrainTimeout = 50 * time.Millisecond })
	ts.log.Hold()
	ts.dialPull().send(admitMsg("i", "L", 0, 1, 2, 3))
	workers := []*client{ts.dialReply(), ts.dialReply(), ts.dialReply()}
	for _, d := range workers {
		d.sendRequest(registerMsg("i"))
	}
	eventually(t, "all messages are queued", func() bool {
		st := ts.server.Stats()
		return st.Admits == 3 && st.Reply.Active == 3
	})
	testutil.Must(t, ts.server.Close())
	if st := ts.server.Stats(); st.LostOperations != 3 {
		t.Errorf("got %d operations counted as lost, want 3", st.LostOperations)
	}
	for _, d := range workers {
		wantType(t, d.receive(), "RegisterRetMsg")
	}
}
