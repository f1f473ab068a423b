package ingest

import (
	"context"
	"crypto/rand"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	zmq "github.com/pebbe/zmq4"
	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// The types that cmd passes in satisfy the interfaces.
var (
	_ Leader = (*cluster.Node)(nil)
	_ State  = (*fsm.FSM)(nil)
)

func newSession() (s registry.SessionID) {
	rand.Read(s[:])
	return s
}

// probeAlwaysSucceeds replaces the probe of a worker's ports, so that tests never dial their made-up addresses.
func probeAlwaysSucceeds(context.Context, string, string) error { return nil }

// testServer is a Server that listens on free loopback ports and writes to an in-memory log.
type testServer struct {
	t      testing.TB
	server *Server
	log    *memlog.Log
	zctx   *zmq.Context
}

// startServer runs a Server until the test ends. configure, if not nil, adjusts its options.
func startServer(t testing.TB, configure func(*Options), beforeServe ...func(*Server)) *testServer {
	t.Helper()
	log := memlog.New()
	o := Options{
		Submitter: log, State: log, Session: newSession(), Host: "127.0.0.1",
		PullPorts: []int{AnyPort, AnyPort}, ReplyPort: AnyPort, HeartbeatPort: AnyPort,
		PeerResponds: probeAlwaysSucceeds,
		Logger:       hclog.New(&hclog.LoggerOptions{Output: testWriter{t}, Level: hclog.Debug}),
		// The production timeouts can expire on a busy machine. Tests of these timeouts set their own.
		LogPatience: waitTimeout, DrainTimeout: waitTimeout, ProposeTimeout: waitTimeout,
	}
	if configure != nil {
		configure(&o)
	}
	ts := &testServer{t: t, server: New(o), log: log}
	ts.server.probeWait = waitTimeout
	if err := ts.server.Open(); err != nil {
		t.Fatal(err)
	}
	for _, f := range beforeServe {
		f(ts.server)
	}
	served := make(chan error, 1)
	ctx, cancel := context.WithCancel(context.Background())
	go func() { served <- ts.server.Serve(ctx) }()
	eventually(t, "the server is serving", func() bool { return ts.server.serving.Inside() > 0 })
	zctx, err := zmq.NewContext()
	if err != nil {
		t.Fatal(err)
	}
	ts.zctx = zctx
	t.Cleanup(func() { // This runs after the cleanups that close the test's sockets.
		cancel()
		if err := <-served; err != nil {
			t.Errorf("serve: %v", err)
		}
		if err := ts.server.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
		if err := zctx.Term(); err != nil {
			t.Errorf("term: %v", err)
		}
	})
	return ts
}

// testWriter sends log lines to the test's log.
type testWriter struct{ t testing.TB }

func (w testWriter) Write(p []byte) (int, error) {
	w.t.Log(string(p))
	return len(p), nil
}

// waitTimeout limits waits that are expected to succeed. It is generous, for busy machines.
const waitTimeout = time.Minute

var eventually = memlog.Eventually

// client is a worker's ZeroMQ socket.
type client struct {
	t     testing.TB
	sock  *zmq.Socket
	isREQ bool
}

func (ts *testServer) dial(kind zmq.Type, port int) *client {
	ts.t.Helper()
	sock, err := ts.zctx.NewSocket(kind)
	if err != nil {
		ts.t.Fatal(err)
	}
	ts.t.Cleanup(func() { sock.Close() })
	testutil.Must(ts.t, sock.SetLinger(0))
	testutil.Must(ts.t, sock.SetRcvtimeo(waitTimeout))
	testutil.Must(ts.t, sock.SetSndtimeo(waitTimeout))
	testutil.Must(ts.t, sock.Connect(endpoint(port)))
	return &client{t: ts.t, sock: sock, isREQ: kind == zmq.REQ}
}

func (ts *testServer) dialReply() *client { return ts.dial(zmq.DEALER, ts.server.Ports().Reply) }
func (ts *testServer) dialHeartbeat() *client {
	return ts.dial(zmq.DEALER, ts.server.Ports().Heartbeat)
}
func (ts *testServer) dialPull() *client { return ts.dial(zmq.PUSH, ts.server.Ports().Pull[0]) }

// sendFrames sends raw frames as one multipart message.
func (c *client) sendFrames(frames ...[]byte) {
	c.t.Helper()
	_, err := c.sock.SendMessage(frames)
	testutil.Must(c.t, err)
}

// sendRequest sends a request without waiting for the response.
func (c *client) sendRequest(m lmcache.Message) {
	c.t.Helper()
	if c.isREQ {
		c.sendFrames(lmcache.Append(nil, m))
	} else {
		c.sendFrames(nil, lmcache.Append(nil, m))
	}
}

// send sends messages on a PUSH socket, as the parts of one multipart message.
func (c *client) send(ms ...lmcache.Message) {
	c.t.Helper()
	var frames [][]byte
	for _, m := range ms {
		frames = append(frames, lmcache.Append(nil, m))
	}
	c.sendFrames(frames...)
}

// receive returns the next response.
func (c *client) receive() lmcache.Message {
	c.t.Helper()
	frames, err := c.sock.RecvMessageBytes(0)
	testutil.Must(c.t, err)
	if !c.isREQ && (len(frames) != 2 || len(frames[0]) != 0) {
		c.t.Fatalf("got a response of %d frames, want an empty delimiter and a payload", len(frames))
	}
	m, err := lmcache.Decode(frames[len(frames)-1])
	testutil.Must(c.t, err)
	return m
}

// call sends a request and returns the response.
func (c *client) call(m lmcache.Message) lmcache.Message {
	c.t.Helper()
	c.sendRequest(m)
	return c.receive()
}

// wantType fails the test unless a response has the given message type.
func wantType(t testing.TB, resp lmcache.Message, want string) {
	t.Helper()
	if got := resp.Type(); got != want {
		t.Fatalf("response = %s %+v, want %s", got, resp, want)
	}
}

// registerMsg returns the registration of an instance's worker. All helpers use rank 1.
func registerMsg(instance string) *lmcache.RegisterMsg {
	return &lmcache.RegisterMsg{InstanceID: instance, WorkerID: 1, IP: "10.0.0.1", Port: portOf(instance),
		PeerInitURL: new("10.0.0.1:8201")}
}

// ports gives each instance its own port, because a registration removes the previous owner of its address.
var ports struct {
	sync.Mutex
	of map[string]int64
}

func portOf(instance string) int64 {
	ports.Lock()
	defer ports.Unlock()
	if ports.of == nil {
		ports.of = make(map[string]int64)
	}
	if ports.of[instance] == 0 {
		ports.of[instance] = 8001 + int64(len(ports.of))
	}
	return ports.of[instance]
}

func heartbeatMsg(instance string) *lmcache.HeartbeatMsg {
	return (*lmcache.HeartbeatMsg)(registerMsg(instance))
}

// admitMsg returns a message that admits keys, with sequence numbers from first on.
func admitMsg(instance, location string, first int64, keys ...lmcache.Key) *lmcache.BatchedKVOperationMsg {
	m := &lmcache.BatchedKVOperationMsg{InstanceID: instance, WorkerID: 1, Location: location}
	for i, k := range keys {
		m.Operations = append(m.Operations, lmcache.KVOp{Key: k, Seq: first + int64(i)})
	}
	return m
}

// spreadKey maps consecutive numbers to distinct keys that are spread over all 64 bits, as real hashes are.
func spreadKey(n uint64) lmcache.Key {
	const goldenRatio = 0x9e3779b97f4a7c15
	return lmcache.Key(n * goldenRatio)
}

// invalidMsgpack is a frame that cannot be decoded: MessagePack never uses this byte.
var invalidMsgpack = []byte{0xc1}

func workerRef(instance string) registry.WorkerRef {
	return registry.WorkerRef{Instance: instance, Worker: 1}
}

func (ts *testServer) register(instance string) {
	ts.t.Helper()
	wantType(ts.t, ts.dialReply().call(registerMsg(instance)), "RegisterRetMsg")
}

// keyCount returns how many keys the registry has for a worker, over all its locations.
func (ts *testServer) keyCount(instance string) int64 { return ts.worker(instance).Keys }

// worker returns the registry's record of an instance's worker, which is zero if it is unknown.
func (ts *testServer) worker(instance string) registry.WorkerInfo {
	info, _ := ts.log.Registry().Worker(workerRef(instance))
	return info
}

// waitApplied waits until everything received on PULL is applied.
func (ts *testServer) waitApplied() {
	ts.t.Helper()
	eventually(ts.t, "all received messages are applied", func() bool {
		st := ts.server.Stats()
		return st.Pull.Active == 0 && st.QueueBytes == 0
	})
}

func endpoint(port int) string { return "tcp://127.0.0.1:" + strconv.Itoa(port) }

// fakeClock is a clock that only the test advances.
type fakeClock struct{ elapsed atomic.Int64 }

var fakeClockStart = time.Now()

func (c *fakeClock) now() time.Time           { return fakeClockStart.Add(time.Duration(c.elapsed.Load())) }
func (c *fakeClock) advance(by time.Duration) { c.elapsed.Add(int64(by)) }

// reportLiveness commits a liveness report at the clock's time.
func (ts *testServer) reportLiveness(t testing.TB, clock *fakeClock) {
	t.Helper()
	o := livenessReporter{
		Log: ts.server.opts.Submitter.(cluster.Log), State: ts.log, TakeLastSeen: ts.server.TakeLastSeen,
		PutBack: ts.server.PutBackLastSeen}
	now := micros(clock.now())
	if err := o.commitReport(t.Context(), now, now); err != nil {
		t.Fatal(err)
	}
}

// checkInVirtualTime is like rapid.Check, but runs each case in its own synctest bubble.
func checkInVirtualTime(t *testing.T, prop func(*rapid.T)) {
	t.Helper()
	rapid.Check(t, func(rt *rapid.T) {
		var failure any // rapid reports failures by panicking, so the panic must be passed out of the bubble.
		synctest.Test(t, func(*testing.T) {
			defer func() {
				failure = recover()
				time.Sleep(time.Minute) // Let pending responses time out.
			}()
			prop(rt)
		})
		if failure != nil {
			panic(failure)
		}
	})
}

func numberedNames(prefix string, n int) (out []string) {
	for i := range n {
		out = append(out, fmt.Sprint(prefix, i))
	}
	return out
}

func (ts *testServer) badFrames() (n uint64) {
	for _, k := range ts.server.Stats().BadFrames {
		n += k
	}
	return n
}
