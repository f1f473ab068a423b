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
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// noQuorum is a log without one: it waits for a moment, as cluster does during an election, and refuses.
func noQuorum(ctx context.Context, _ []byte) (apply bool, err error) {
	if !backoff.Sleep(ctx, 20*time.Millisecond) {
		return false, context.Cause(ctx)
	}
	return false, cluster.ErrNoLeader
}

// simulate is a simulated LMCache worker of a rig; the test ends it.
func simulate(t *testing.T, p Ports, change func(*simworker.Options)) *simworker.Worker {
	t.Helper()
	o := simworker.Options{Instance: "sim", Port: 9999, Deaf: true,
		Pull:  net.JoinHostPort("127.0.0.1", strconv.Itoa(p.Pull[0])),
		Reply: net.JoinHostPort("127.0.0.1", strconv.Itoa(p.Reply)),
		Sync:  simworker.SyncOptions{Delay: -1, Poll: 20 * time.Millisecond, Pause: -1, Polls: 10_000}}
	if change != nil {
		change(&o)
	}
	w, err := simworker.New(o)
	must(t, err)
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	must(t, w.Start(ctx))
	t.Cleanup(func() {
		if err := w.Kill(); err != nil {
			t.Errorf("simulated worker: %v", err)
		}
	})
	return w
}

func simKeys(n int) []lmcache.Key {
	keys := make([]lmcache.Key, n)
	for i := range keys {
		keys[i] = lmcache.Key(i + 1)
	}
	return keys
}

// TestRegistration_HeldWithoutAQuorum checks that without a quorum a registration is
// answered when LogPatience is over and not before, and with the default well before LMCache's 30 s.
func TestRegistration_HeldWithoutAQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := memlog.New()
		s := New(Options{Log: log, State: log, Session: session()}) // and nobody brings its records into the log
		r := s.newRouter("reply", &s.stats.all.Reply, s.handleReplySocket)
		var said modelAnswers
		r.send = said.add
		r.handleRequest(t.Context(), zmtp.Message{Parts: [][]byte{nil, lmcache.Append(nil, registerMsg("i"))}})
		time.Sleep(20*time.Second - time.Millisecond)
		if len(said.take()) != 0 {
			t.Fatal("answered before 20 s, want held")
		}
		time.Sleep(time.Millisecond)
		out := said.take()
		if len(out) != 1 {
			t.Fatalf("%d answers after 20 s, want one", len(out))
		}
		if m, err := lmcache.Decode(out[0].Parts[1]); err != nil || m.Type() != "RegisterRetMsg" {
			t.Fatalf("answered with %v, %v", m, err)
		}
		if st := s.Stats(); st.LateAnswers != 1 {
			t.Errorf("%d late answers counted, want 1", st.LateAnswers)
		}
	})
}

// TestRegistration_MadeGoodByItsRecord checks that a worker whose registration was answered
// without a quorum works as any other. When the quorum is back, its registration is in the
// log before its events, nothing is lost, and no sync is needed.
func TestRegistration_MadeGoodByItsRecord(t *testing.T) {
	log := memlog.New()
	log.SetFault(noQuorum)
	r := start(t, func(o *Options) { o.Log, o.State, o.LogPatience = log, log, 200*time.Millisecond })
	began := time.Now()
	w := simulate(t, r.s.Ports(), func(o *simworker.Options) { o.HeartbeatEvery = 30 * time.Millisecond })
	if took := time.Since(began); took < 200*time.Millisecond {
		t.Errorf("registered after %v, before the patience was over", took)
	}
	w.StoreKeys(simworker.LocalCPU, simKeys(1000))
	eventually(t, "its events are taken", func() bool { return r.s.Stats().Admits == 1000 })
	eventually(t, "its heartbeats are answered", func() bool { return w.Stats().Heartbeats > 3 })
	if _, known := log.Registry().Worker(registry.WorkerRef{Instance: "sim"}); known {
		t.Fatal("registered without a quorum")
	}
	log.SetFault(nil)
	eventually(t, "all its keys", func() bool {
		info, _ := log.Registry().Worker(registry.WorkerRef{Instance: "sim"})
		return info.Keys == 1000
	})
	info, _ := log.Registry().Worker(registry.WorkerRef{Instance: "sim"})
	if l := info.Locations[0]; l.Gaps != 0 || l.Lossy || info.SyncState != "none" || w.Stats().Syncs != 0 {
		t.Errorf("%+v in sync state %q after %d syncs, want no gap and no sync", l, info.SyncState, w.Stats().Syncs)
	}
}

// TestRegistration_MadeGoodByAHeartbeat covers the case that the replica that answered dies
// with the record. The worker's next heartbeat, at whatever replica it is connected to
// then, registers it, and a full sync restores its keys.
func TestRegistration_MadeGoodByAHeartbeat(t *testing.T) {
	log := memlog.New()
	log.SetFault(noQuorum)
	var ports Ports
	serve := func() (stop func()) {
		o := Options{Log: log, State: log, Session: session(), Host: "127.0.0.1", PullPorts: []int{AnyPort},
			ReplyPort: AnyPort, HeartbeatPort: AnyPort, PeerAnswers: everyPeer,
			LogPatience: 100 * time.Millisecond, DrainTimeout: 10 * time.Millisecond}
		if ports.Reply != 0 {
			o.PullPorts, o.ReplyPort, o.HeartbeatPort = ports.Pull, ports.Reply, ports.Heartbeat
		}
		s := New(o)
		must(t, s.Open())
		ports = s.Ports()
		served := make(chan error, 1)
		go func() { served <- s.Serve(context.Background()) }()
		var once sync.Once
		stop = func() {
			once.Do(func() {
				must(t, s.Close())
				must(t, <-served)
			})
		}
		t.Cleanup(stop)
		return stop
	}
	stop := serve()
	w := simulate(t, ports, func(o *simworker.Options) {
		o.HeartbeatEvery, o.AnswerTimeout = 50*time.Millisecond, 5*time.Second
	})
	w.StoreKeys(simworker.LocalCPU, simKeys(500))
	must(t, flushed(w))
	stop() // the queue, with the registration and the events, is given up
	log.SetFault(nil)
	serve()
	eventually(t, "all its keys, after a sync", func() bool {
		info, _ := log.Registry().Worker(registry.WorkerRef{Instance: "sim"})
		return info.Keys == 500 && info.SyncState == "completed" && !info.Locations[0].Lossy
	})
}

func flushed(w *simworker.Worker) error {
	if !w.Flush(patience) {
		return fmt.Errorf("the worker's events do not leave")
	}
	return nil
}

// TestRegistration_QueueIsFull checks that a registration still gets into the queue when
// events and other requests have filled it. Beyond its own reserve, it is answered
// immediately.
func TestRegistration_QueueIsFull(t *testing.T) {
	const room = 40
	r := start(t, func(o *Options) { o.MaxBatch, o.MaxQueue, o.MaxPending = 4<<10, 16<<10, room })
	r.register("i")
	r.settled()
	_, resume := r.log.Hold()
	p := r.push()
	for i := range 200 {
		p.parts(opsMsg("i", "L", int64(50*i), make([]lmcache.Key, 50)...))
	}
	eventually(t, "PULL waits", func() bool { return r.s.Stats().Blocked > 0 })
	other := r.dealer() // fills what requests have on top
	for range 10 {
		other.request(&lmcache.FullSyncStartMsg{InstanceID: "i", WorkerID: 1, Location: "L", SyncID: "s",
			BatchCount: 1})
	}
	eventually(t, "requests are refused", func() bool {
		st := r.s.Stats()
		return st.Reply.Messages == 11 && st.Refused[RefusedQueueFull] > 0
	})
	waiting := make([]*client, 10)
	for i := range waiting {
		waiting[i] = r.dealer()
		waiting[i].request(registerMsg(fmt.Sprint("new", i)))
	}
	held := r.s.Stats().Refused[RefusedQueueFull]
	eventually(t, "registrations are held", func() bool { return r.s.Stats().Reply.Messages >= 21 })
	if n := r.s.Stats().Refused[RefusedQueueFull] - held; n != 0 {
		t.Errorf("%d registrations were refused", n)
	}
	for range 10 * room { // until that is full too
		if r.s.queue.add(priorityRegistration, 0, register, func(outcome) {}) != nil {
			break
		}
	}
	if m := r.dealer().ask(registerMsg("beyond")); m.Type() != "RegisterRetMsg" {
		t.Errorf("beyond the reserve: answered with %s", m.Type())
	}
	resume()
	for i, d := range waiting {
		if m := d.answer(); m.Type() != "RegisterRetMsg" {
			t.Errorf("registration %d was answered with %s", i, m.Type())
		}
		if _, known := r.log.Registry().Worker(ref(fmt.Sprint("new", i))); !known {
			t.Errorf("worker %d was answered and is not registered", i)
		}
	}
}

// TestRegistration_AnsweredWhileTheReplicaStops checks that a registration that arrives
// while the queue is drained without a quorum is read and answered too.
func TestRegistration_AnsweredWhileTheReplicaStops(t *testing.T) {
	r := start(t, func(o *Options) { o.DrainTimeout = patience })
	proposed, resume := r.log.Hold()
	first, later := r.dealer(), r.dealer()
	first.request(registerMsg("first"))
	<-proposed // With an empty queue, the replica would stop at once.
	closed := make(chan error, 1)
	go func() { closed <- r.s.Close() }()
	eventually(t, "the queue is closed", func() bool {
		r.s.queue.mu.Lock()
		defer r.s.queue.mu.Unlock()
		return r.s.queue.closed
	})
	if m := later.ask(registerMsg("later")); m.Type() != "RegisterRetMsg" {
		t.Errorf("answered with %s", m.Type())
	}
	resume()
	if m := first.answer(); m.Type() != "RegisterRetMsg" {
		t.Errorf("the first one was answered with %s", m.Type())
	}
	must(t, <-closed)
	// Nobody is listening any more: later workers wait for another replica.
	late, err := r.zctx.NewSocket(zmq.DEALER)
	must(t, err)
	defer late.Close()
	must(t, late.SetImmediate(true))
	must(t, late.SetSndtimeo(50*time.Millisecond))
	must(t, late.SetLinger(0))
	must(t, late.Connect(endpoint(r.s.Ports().Reply)))
	if _, err := late.SendMessage("", lmcache.Append(nil, registerMsg("late"))); err == nil {
		t.Error("a stopped replica takes connections")
	}
}
