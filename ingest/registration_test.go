package ingest

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// noQuorum is a log fault that fails each proposal after a short wait, as a cluster without a quorum does.
func noQuorum(ctx context.Context, _ []byte) (apply bool, err error) {
	if !backoff.Sleep(ctx, 20*time.Millisecond) {
		return false, context.Cause(ctx)
	}
	return false, cluster.ErrNoLeader
}

// startSimWorker runs a simulated LMCache worker named "sim" until the test ends.
func startSimWorker(t *testing.T, p Ports, configure func(*simworker.Options)) *simworker.Worker {
	t.Helper()
	o := simworker.Options{Instance: "sim", Port: 9999, Deaf: true,
		Pull:  net.JoinHostPort("127.0.0.1", strconv.Itoa(p.Pull[0])),
		Reply: net.JoinHostPort("127.0.0.1", strconv.Itoa(p.Reply)),
		Sync:  simworker.SyncOptions{Delay: -1, Poll: 20 * time.Millisecond, Pause: -1, Polls: 10_000}}
	if configure != nil {
		configure(&o)
	}
	w, err := simworker.New(o)
	testutil.Must(t, err)
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	testutil.Must(t, w.Start(ctx))
	t.Cleanup(func() {
		if err := w.Kill(); err != nil {
			t.Errorf("simulated worker: %v", err)
		}
	})
	return w
}

func sequentialKeys(n int) []lmcache.Key {
	keys := make([]lmcache.Key, n)
	for i := range keys {
		keys[i] = lmcache.Key(i + 1)
	}
	return keys
}

// TestRegistration_RespondsAfterLogPatience tests that an uncommitted registration gets its response after exactly the
// default LogPatience of 20 s, well within LMCache's timeout of 30 s.
func TestRegistration_RespondsAfterLogPatience(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := memlog.New()
		s := New(Options{Submitter: log, State: log, Session: newSession()}) // Its batcher never runs.
		r := s.newRouter("reply", &s.stats.all.Reply, s.handleReplySocket)
		var responses responseRecorder
		r.send = responses.add
		r.handleRequest(t.Context(), zmtp.Message{Parts: [][]byte{nil, lmcache.Append(nil, registerMsg("i"))}})
		time.Sleep(20*time.Second - time.Millisecond)
		if len(responses.take()) != 0 {
			t.Fatal("got a response before 20 s, want none")
		}

		time.Sleep(time.Millisecond)
		out := responses.take()
		if len(out) != 1 {
			t.Fatalf("got %d responses after 20 s, want 1", len(out))
		}
		if m, err := lmcache.Decode(out[0].Parts[1]); err != nil || m.Type() != "RegisterRetMsg" {
			t.Fatalf("response = %v, %v, want RegisterRetMsg", m, err)
		}
		if st := s.Stats(); st.LateResponses != 1 {
			t.Errorf("LateAnswers = %d, want 1", st.LateResponses)
		}
	})
}

// TestRegistration_CommittedWhenQuorumReturns tests that a registration that was acknowledged without a quorum is later
// committed ahead of the worker's events, so that no sync is needed.
func TestRegistration_CommittedWhenQuorumReturns(t *testing.T) {
	log := memlog.New()
	log.SetFault(noQuorum)
	ts := startServer(t, func(o *Options) { o.Submitter, o.State, o.LogPatience = log, log, 200*time.Millisecond })
	start := time.Now()
	w := startSimWorker(t, ts.server.Ports(),
		func(o *simworker.Options) { o.HeartbeatInterval = 30 * time.Millisecond })
	if took := time.Since(start); took < 200*time.Millisecond {
		t.Errorf("got the response after %v, want at least 200ms", took)
	}
	w.StoreKeys(simworker.LocalCPU, sequentialKeys(1000))
	eventually(t, "the events are received", func() bool { return ts.server.Stats().Admits == 1000 })
	eventually(t, "its heartbeats are answered", func() bool { return w.Stats().Heartbeats > 3 })
	if _, known := log.Registry().Worker(registry.WorkerRef{Instance: "sim"}); known {
		t.Fatal("the worker is registered without a quorum, want it unknown")
	}

	log.SetFault(nil)
	eventually(t, "all keys are indexed", func() bool {
		info, _ := log.Registry().Worker(registry.WorkerRef{Instance: "sim"})
		return info.Keys == 1000
	})
	info, _ := log.Registry().Worker(registry.WorkerRef{Instance: "sim"})
	if l := info.Locations[0]; l.Gaps != 0 || l.Lossy || info.SyncState != "none" || w.Stats().Syncs != 0 {
		t.Errorf("got %+v in sync state %q after %d syncs, want no gap and no sync", l, info.SyncState, w.Stats().Syncs)
	}
}

// TestRegistration_RecoveredByHeartbeat tests that if a replica stops before it commits a registration, the worker's
// next heartbeat registers it and a full sync restores its keys.
func TestRegistration_RecoveredByHeartbeat(t *testing.T) {
	log := memlog.New()
	log.SetFault(noQuorum)
	var ports Ports
	serve := func() (stop func()) {
		o := Options{Submitter: log, State: log, Session: newSession(), Host: "127.0.0.1", PullPorts: []int{AnyPort},
			ReplyPort: AnyPort, HeartbeatPort: AnyPort, PeerResponds: probeAlwaysSucceeds,
			LogPatience: 100 * time.Millisecond, DrainTimeout: 10 * time.Millisecond}
		if ports.Reply != 0 {
			o.PullPorts, o.ReplyPort, o.HeartbeatPort = ports.Pull, ports.Reply, ports.Heartbeat
		}
		s := New(o)
		testutil.Must(t, s.Open())
		ports = s.Ports()
		served := make(chan error, 1)
		go func() { served <- s.Serve(context.Background()) }()
		var once sync.Once
		stop = func() {
			once.Do(func() {
				testutil.Must(t, s.Close())
				testutil.Must(t, <-served)
			})
		}
		t.Cleanup(stop)
		return stop
	}
	stop := serve()
	w := startSimWorker(t, ports, func(o *simworker.Options) {
		o.HeartbeatInterval, o.ResponseTimeout = 50*time.Millisecond, 5*time.Second
	})
	w.StoreKeys(simworker.LocalCPU, sequentialKeys(500))
	mustFlush(t, w)
	stop() // This discards the queued registration and events.
	log.SetFault(nil)
	serve()
	eventually(t, "a sync has restored all keys", func() bool {
		info, _ := log.Registry().Worker(registry.WorkerRef{Instance: "sim"})
		return info.Keys == 500 && info.SyncState == "completed" && !info.Locations[0].Lossy
	})
}

func mustFlush(t *testing.T, w *simworker.Worker) {
	t.Helper()
	if !w.Flush(waitTimeout) {
		t.Fatal("timed out flushing the worker's events")
	}
}

// TestRegistration_HasReservedQueueSpace tests that registrations are queued even when events and other requests have
// filled the queue. Once their reserve is full too, they get an immediate response.
func TestRegistration_HasReservedQueueSpace(t *testing.T) {
	const maxPending = 40
	ts := startServer(t, func(o *Options) { o.MaxBatch, o.MaxQueue, o.MaxPending = 4<<10, 16<<10, maxPending })
	ts.register("i")
	ts.waitApplied()
	_, resume := ts.log.Hold()
	p := ts.dialPull()
	for i := range 200 {
		p.send(admitMsg("i", "L", int64(50*i), make([]lmcache.Key, 50)...))
	}
	eventually(t, "the PULL reader blocks", func() bool { return ts.server.Stats().Blocked > 0 })

	// Fill the reserve for requests.
	other := ts.dialReply()
	for range 10 {
		other.sendRequest(&lmcache.FullSyncStartMsg{InstanceID: "i", WorkerID: 1, Location: "L", SyncID: "s",
			BatchCount: 1})
	}
	eventually(t, "requests are refused", func() bool {
		st := ts.server.Stats()
		return st.Reply.Messages == 11 && st.Rejected[RejectedQueueFull] > 0
	})
	waiting := make([]*client, 10)
	for i := range waiting {
		waiting[i] = ts.dialReply()
		waiting[i].sendRequest(registerMsg(fmt.Sprint("new", i)))
	}
	rejectedBefore := ts.server.Stats().Rejected[RejectedQueueFull]
	eventually(t, "the registrations are read", func() bool { return ts.server.Stats().Reply.Messages >= 21 })
	if n := ts.server.Stats().Rejected[RejectedQueueFull] - rejectedBefore; n != 0 {
		t.Errorf("got %d rejected registrations, want 0", n)
	}

	// Fill the reserve for registrations.
	for range 10 * maxPending {
		if ts.server.queue.add(priorityRegistration, 0, registerRecord, func(outcome) {}) != nil {
			break
		}
	}
	wantType(t, ts.dialReply().call(registerMsg("overflow")), "RegisterRetMsg")
	resume()
	for i, d := range waiting {
		wantType(t, d.receive(), "RegisterRetMsg")
		if _, known := ts.log.Registry().Worker(workerRef(fmt.Sprint("new", i))); !known {
			t.Errorf("worker %d is unknown after its response, want it registered", i)
		}
	}
}

// TestRegistration_RespondsDuringShutdown tests that a replica still responds to registrations while it drains its
// queue.
func TestRegistration_RespondsDuringShutdown(t *testing.T) {
	ts := startServer(t, nil)
	proposed, resume := ts.log.Hold()
	first, later := ts.dialReply(), ts.dialReply()
	first.sendRequest(registerMsg("first"))
	<-proposed // With an empty queue, the replica would stop at once.
	closed := make(chan error, 1)
	go func() { closed <- ts.server.Close() }()
	eventually(t, "the queue is closed", func() bool {
		ts.server.queue.mu.Lock()
		defer ts.server.queue.mu.Unlock()
		return ts.server.queue.closed
	})
	wantType(t, later.call(registerMsg("later")), "RegisterRetMsg")
	resume()
	wantType(t, first.receive(), "RegisterRetMsg")
	testutil.Must(t, <-closed)

	// After Close, the port no longer accepts connections.
	late, err := ts.zctx.NewSocket(zmq.DEALER)
	testutil.Must(t, err)
	defer late.Close()
	testutil.Must(t, late.SetImmediate(true))
	testutil.Must(t, late.SetSndtimeo(50*time.Millisecond))
	testutil.Must(t, late.SetLinger(0))
	testutil.Must(t, late.Connect(endpoint(ts.server.Ports().Reply)))
	if _, err := late.SendMessage("", lmcache.Append(nil, registerMsg("late"))); err == nil {
		t.Error("sending to a closed server succeeded, want an error")
	}
}
