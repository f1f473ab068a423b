package executor

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// newReusingFixture returns a fixture with real sockets, which stay reusable however busy the machine is.
func newReusingFixture(t *testing.T, o Options) *fixture {
	f := newFixture(t, o)
	f.exec.zmq.reuseTime = time.Hour
	return f
}

// withIdleSocket calls use with the idle socket of the only worker.
func (f *fixture) withIdleSocket(use func(*reqSocket)) {
	f.t.Helper()
	idle := &f.exec.zmq.idle
	idle.mu.Lock()
	defer idle.mu.Unlock()
	if len(idle.byProcess) != 1 {
		f.t.Fatalf("got %d idle sockets, want 1", len(idle.byProcess))
	}
	for _, conn := range idle.byProcess {
		use(conn.socket)
	}
}

// ageIdleSocket makes the last response too old, without letting the socket expire.
func (f *fixture) ageIdleSocket() {
	f.withIdleSocket(func(s *reqSocket) { s.respondedAt = s.respondedAt.Add(-f.exec.zmq.reuseTime) })
}

func withDeadline(c Command, deadline time.Duration) Command {
	c.Deadline = deadline
	return c
}

// Commands that follow each other share one connection to each rank, even if they wait in its queue.
func TestReuse_OneConnection(t *testing.T) {
	f := newReusingFixture(t, Options{})
	workers := f.startEngine("plugin", replyTokens(4), replyTokens(4))
	f.wantDone(pinOf("plugin", 4), 4)
	var clients sync.WaitGroup
	for range 20 {
		clients.Go(func() { f.wantDone(pinOf("plugin", 4), 4) })
	}
	clients.Wait()
	for _, w := range workers {
		w.wantRequests(t, 21)
		w.wantConnections(t, 1)
	}
}

func TestReuse_Conditions(t *testing.T) {
	success := replyTokens(4)
	for _, tt := range []struct {
		name  string
		first replyFunc
		then  func(f *fixture, w *worker)
	}{
		{name: "error", first: replyWith(&lmcache.ErrorMsg{Error: "no"})},
		{name: "other response", first: replyWith(&lmcache.MoveWorkerRetMsg{})},
		{name: "garbage", first: replyBytes(0xc1)},
		{"old response", success, func(f *fixture, _ *worker) { f.ageIdleSocket() }},
		{"new registration", success, func(f *fixture, w *worker) { f.registerAt("i", "127.0.0.1", w.port) }},
		{"new term", success, func(f *fixture, _ *worker) { f.stepDown(); f.lead(2) }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newReusingFixture(t, Options{})
			reply := tt.first
			w := f.startEngine("i", func(m lmcache.Message) []byte {
				defer func() { reply = success }()
				return reply(m)
			})[0]
			_, err := f.do(pinOf("i", 4))
			if wantSuccess := tt.then != nil; (err == nil) != wantSuccess {
				t.Fatalf("first command: got error %v, want success = %t", err, wantSuccess)
			}
			if tt.then != nil {
				tt.then(f, w)
			}
			f.wantDone(pinOf("i", 4), 4)
			w.wantRequests(t, 2)
			w.wantConnections(t, 2)
		})
	}
}

func TestReuse_IdleSocketExpires(t *testing.T) {
	f := newFixture(t, Options{})
	f.exec.zmq.reuseTime = 50 * time.Millisecond
	f.startEngine("i", replyTokens(4))
	f.wantDone(pinOf("i", 4), 4)
	memlog.Eventually(t, "the socket is closed", func() bool { return len(f.exec.zmq.sockets) == 0 })
}

// Idle sockets take at most half of the limit, and give way to requests.
func TestReuse_ScarceSockets(t *testing.T) {
	f := newReusingFixture(t, Options{})
	d := f.exec.zmq
	d.sockets = make(chan struct{}, 4)
	for _, instance := range []string{"a", "b", "c", "d", "e"} {
		f.startEngine(instance, replyTokens(4))
		f.wantDone(pinOf(instance, 4), 4)
	}
	if idle, inUse := d.idle.len(), d.limitUsage().Used; idle != 2 || inUse != 0 {
		t.Errorf("got %d idle sockets and %d in use, want 2 and 0", idle, inUse)
	}
	hung := f.startEngine("hung", noReply, noReply, noReply, noReply)
	f.detach(pinOf("hung", 4))
	for _, w := range hung {
		<-w.arrived
	}
}

// The socket of a killed worker never connects to the next process at its address, which gets a new handshake.
func TestReuse_WorkerIsReplaced(t *testing.T) {
	t.Parallel()
	f := newReusingFixture(t, Options{})
	old, next := startWorker(t, 0, replyTokens(4)), startWorker(t, 0, replyTokens(8))
	host := startHost(t, old)
	f.register("i", 0, host.port, "")
	f.wantDone(pinOf("i", 4), 4)

	host.replace(next)
	f.withIdleSocket(func(s *reqSocket) {
		memlog.Eventually(t, "the connection is lost", func() bool { return !s.isConnected() })
		ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond) // By default, libzmq needs 200 ms.
		defer cancel()
		wantError(t, s.await(ctx, zmq.POLLOUT), context.DeadlineExceeded)
	})
	f.wantDone(pinOf("i", 8), 8)
	old.wantRequests(t, 1)
	next.wantRequests(t, 1)
}

// A request on a reused socket is not sent again if its worker is replaced before it responds.
func TestReuse_WorkerIsReplacedDuringRequest(t *testing.T) {
	t.Parallel()
	f := newReusingFixture(t, Options{})
	old := startWorker(t, 0, func(m lmcache.Message) []byte {
		if _, isClear := m.(*lmcache.ClearWorkerMsg); isClear {
			return nil
		}
		return replyTokens(4)(m)
	})
	next, host := startWorker(t, 0, replyTokens(8)), startHost(t, old)
	f.register("i", 0, host.port, "")
	f.wantDone(pinOf("i", 4), 4)
	<-old.arrived
	unanswered := f.detach(clearOf("i"))
	<-old.arrived
	old.wantConnections(t, 1)

	host.replace(next)
	f.wantFailure(unanswered, registry.EventTimedOut, CauseTimeout, "the connection was lost")
	f.registerAt("i", "127.0.0.1", host.port)
	f.wantDone(pinOf("i", 8), 8)
	next.wantCommands(t, "PinWorkerMsg")
}

// A worker that freezes just after a response gets one more command, and an idle one gets none.
func TestReuse_WorkerFreezes(t *testing.T) {
	t.Parallel()
	const deadline = 3 * time.Second
	for name, isIdle := range map[string]bool{"busy": false, "idle": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f, w := newReusingFixture(t, Options{}), startWorker(t, 0, replyTokens(4))
			host := startHost(t, w)
			f.register("i", 0, host.port, "")
			f.wantDone(withDeadline(pinOf("i", 4), deadline), 4)

			resume := host.freeze()
			want := []string{"PinWorkerMsg", "PinWorkerMsg"}
			if isIdle {
				f.ageIdleSocket()
			} else {
				f.wantFailure(withDeadline(pinOf("i", 4), deadline), registry.EventTimedOut, CauseTimeout, "")
				want = append(want, "PinWorkerMsg")
			}
			f.wantFailure(withDeadline(clearOf("i"), deadline), registry.EventFailed, CauseUnreachable, "")

			resume()
			f.wantDone(pinOf("i", 4), 4)
			w.wantCommands(t, want...)
		})
	}
}

// A leader that is deposed during a pause sends nothing on the socket that it has kept, and closes it with its term.
func TestReuse_LeaderIsDeposed(t *testing.T) {
	var skipped atomic.Int64
	now := func() time.Time { return time.Now().Add(time.Duration(skipped.Load())) }
	f := newReusingFixture(t, Options{Now: now})
	w := f.startEngine("i", replyTokens(4))[0]
	f.wantDone(pinOf("i", 4), 4)

	rejected := make(chan struct{})
	reject := sync.OnceFunc(func() { close(rejected) })
	f.log.SetFault(func(_ context.Context, entry []byte) (bool, error) {
		if skipped.Load() > 0 {
			reject()
			return false, &cluster.NotLeaderError{}
		}
		if fsm.Type(entry[0]) == fsm.TypeRunEvent {
			skipped.Store(int64(30 * time.Second))
		}
		return true, nil
	})
	done := f.start(clearOf("i"))
	<-rejected
	f.stepDown()
	wantError(t, <-done, lifecycle.ErrOutcomeUnknown)
	w.wantRequests(t, 1)
	if got := len(f.exec.zmq.sockets); got != 0 {
		t.Errorf("got %d open sockets after the term, want 0", got)
	}
}

// libzmq does not reconnect, but a command still succeeds if its first connection is lost during the handshake.
func TestConnection_FirstAttemptFails(t *testing.T) {
	t.Parallel()
	w := startWorker(t, 0, replyTokens(4))
	host := startHost(t, w)
	resume := host.freeze()
	const deadline = dialTimeout
	conn := newZMQDialer().prepare(process{addr: host.listener.Addr().String()}, deadline)
	defer conn.close()
	memlog.Eventually(t, "libzmq has connected", func() bool { return host.connections() > 0 })
	host.replace(w)
	resume()

	ctx, cancel := context.WithTimeout(t.Context(), deadline)
	defer cancel()
	_, err := conn.ask(ctx, payloadOf(&lmcache.ClearWorkerMsg{}, nil, lmcache.Fence{}))
	wantError(t, err, nil)
	w.wantRequests(t, 1)
}

// host is an address whose worker can freeze or be replaced, like a process. It relays TCP connections.
type host struct {
	listener net.Listener
	port     int64
	running  sync.RWMutex // locked while the worker is frozen

	mu     sync.Mutex
	worker *worker
	open   []net.Conn
}

func startHost(t *testing.T, w *worker) *host {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	h := &host{listener: l, port: int64(l.Addr().(*net.TCPAddr).Port), worker: w}
	var accepting sync.WaitGroup
	accepting.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			h.connect(client)
		}
	})
	t.Cleanup(func() {
		l.Close()
		accepting.Wait()
		h.replace(nil)
	})
	return h
}

func (h *host) connect(client net.Conn) {
	h.mu.Lock()
	defer h.mu.Unlock()
	server, err := net.Dial("tcp", h.worker.peerURL())
	if err != nil {
		client.Close()
		return
	}
	h.open = append(h.open, client, server)
	go h.relay(client, server)
	go h.relay(server, client)
}

func (h *host) relay(from, to net.Conn) {
	defer to.Close()
	for buf := make([]byte, 4096); ; {
		n, err := from.Read(buf)
		h.running.RLock()
		_, _ = to.Write(buf[:n]) // The other relay notices a failure.
		h.running.RUnlock()
		if err != nil {
			return
		}
	}
}

func (h *host) connections() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.open) / 2
}

// freeze holds back all bytes. As with a frozen process, connections are still accepted.
func (h *host) freeze() (resume func()) {
	h.running.Lock()
	return h.running.Unlock
}

// replace closes all connections, and gives the address to another worker.
func (h *host) replace(next *worker) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, conn := range h.open {
		conn.Close()
	}
	h.worker, h.open = next, nil
}
