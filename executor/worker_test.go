package executor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// worker is a fake LMCache worker. It records the requests that it receives.
type worker struct {
	port  int64
	reply replyFunc

	mu       sync.Mutex
	received []lmcache.Message
	senders  map[string]bool // the routing IDs of the connections that have carried requests
	arrived  chan lmcache.Message
}

// replyFunc returns the encoded reply to a request, or nil to send none.
type replyFunc func(lmcache.Message) []byte

// startWorker serves a worker on a ZeroMQ socket until the test ends. Port 0 selects a free port.
func startWorker(t *testing.T, port int64, reply replyFunc) *worker {
	t.Helper()
	s, err := zmq.NewSocket(zmq.ROUTER) // Unlike REP, it can skip a reply and still receive.
	if err != nil {
		t.Fatal(err)
	}
	if err := s.SetLinger(0); err != nil {
		t.Fatal(err)
	}
	if err := s.SetRcvtimeo(20 * time.Millisecond); err != nil {
		t.Fatal(err)
	}
	where := "tcp://127.0.0.1:*"
	if port != 0 {
		where = fmt.Sprintf("tcp://127.0.0.1:%d", port)
	}
	if err := s.Bind(where); err != nil {
		t.Fatal(err)
	}
	endpoint, err := s.GetLastEndpoint()
	if err != nil {
		t.Fatal(err)
	}
	w := newWorker(reply)
	if _, err := fmt.Sscanf(endpoint, "tcp://127.0.0.1:%d", &w.port); err != nil {
		t.Fatal(err)
	}
	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		defer s.Close()
		for {
			select {
			case <-stop:
				return
			default:
			}
			parts, err := s.RecvMessageBytes(0)
			if err != nil || len(parts) != 3 {
				continue
			}
			w.recordSender(parts[0])
			if reply := w.handle(t, parts[2]); reply != nil {
				if _, err := s.SendMessage(parts[0], "", reply); err != nil {
					t.Errorf("send reply: %v", err)
				}
			}
		}
	}()
	t.Cleanup(func() { close(stop); <-stopped })
	return w
}

func newWorker(reply replyFunc) *worker {
	return &worker{reply: reply, senders: map[string]bool{}, arrived: make(chan lmcache.Message, 64)}
}

// handle records a request and returns its reply.
func (w *worker) handle(t *testing.T, command []byte) []byte {
	m, err := lmcache.Decode(command)
	if err != nil {
		t.Errorf("decode request: %v", err)
		return nil
	}
	w.record(m)
	w.arrived <- m
	return w.reply(m)
}

func (w *worker) record(m lmcache.Message) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.received = append(w.received, m)
}

func (w *worker) recordSender(routingID []byte) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.senders[string(routingID)] = true
}

// fakeDialer delivers requests to workers without using sockets. It refuses all other addresses.
type fakeDialer struct {
	t       *testing.T
	mu      sync.Mutex // Engines can start while commands run.
	workers []*worker
}

// add gives a worker the next port.
func (d *fakeDialer) add(w *worker) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.workers = append(d.workers, w)
	w.port = int64(len(d.workers))
}

// Request implements Dialer.
func (d *fakeDialer) Request(ctx context.Context, addr string, command []byte) ([]byte, error) {
	d.mu.Lock()
	workers := d.workers
	d.mu.Unlock()
	for _, w := range workers {
		if addr == w.peerURL() {
			if reply := w.handle(d.t, command); reply != nil {
				return reply, nil
			}
			<-ctx.Done()
			return nil, ctx.Err()
		}
	}
	return nil, unreachable(errors.New("refused"))
}

func (w *worker) requests() []lmcache.Message {
	w.mu.Lock()
	defer w.mu.Unlock()
	return append([]lmcache.Message(nil), w.received...)
}

// replyTokens replies to every command with the matching message type and the given count.
func replyTokens(tokens int64) replyFunc {
	return func(m lmcache.Message) []byte {
		switch m.(type) {
		case *lmcache.ClearWorkerMsg:
			return lmcache.Append(nil, &lmcache.ClearWorkerRetMsg{NumTokens: tokens})
		case *lmcache.PinWorkerMsg:
			return lmcache.Append(nil, &lmcache.PinWorkerRetMsg{NumTokens: tokens})
		case *lmcache.CompressWorkerMsg:
			return lmcache.Append(nil, &lmcache.CompressWorkerRetMsg{NumTokens: tokens})
		case *lmcache.DecompressWorkerMsg:
			return lmcache.Append(nil, &lmcache.DecompressWorkerRetMsg{NumTokens: tokens})
		case *lmcache.MoveWorkerMsg:
			return lmcache.Append(nil, &lmcache.MoveWorkerRetMsg{NumTokens: tokens})
		case *lmcache.HealthWorkerMsg:
			return lmcache.Append(nil, &lmcache.HealthWorkerRetMsg{ErrorCode: 0})
		}
		return nil
	}
}

func replyWith(m lmcache.Message) replyFunc {
	return func(lmcache.Message) []byte { return lmcache.Append(nil, m) }
}

func replyBytes(b ...byte) replyFunc { return func(lmcache.Message) []byte { return b } }

func noReply(lmcache.Message) []byte { return nil }

// peerURL returns the worker's address, which serves both commands and P2P probes.
func (w *worker) peerURL() string { return fmt.Sprintf("127.0.0.1:%d", w.port) }

// peerPort opens a port that passes a P2P probe, and returns its address.
func peerPort(t *testing.T) (url string) {
	t.Helper()
	return startWorker(t, 0, func(lmcache.Message) []byte { return nil }).peerURL()
}

// freePort returns a port that nothing listens on.
func freePort(t *testing.T) int64 {
	t.Helper()
	return int64(testutil.FreePorts(t, 1))
}

// replyAfter is like replyTokens, but each reply first waits to receive from release.
func replyAfter(release <-chan struct{}, tokens int64) replyFunc {
	return func(m lmcache.Message) []byte { <-release; return replyTokens(tokens)(m) }
}

func (w *worker) wantRequests(t *testing.T, want int) {
	t.Helper()
	if got := len(w.requests()); got != want {
		t.Errorf("got %d requests at the worker, want %d", got, want)
	}
}

func (w *worker) wantConnections(t *testing.T, want int) {
	t.Helper()
	w.mu.Lock()
	defer w.mu.Unlock()
	if got := len(w.senders); got != want {
		t.Errorf("got requests on %d connections, want %d", got, want)
	}
}

// wantCommands checks the types of the requests other than health checks.
func (w *worker) wantCommands(t *testing.T, want ...string) {
	t.Helper()
	var got []string
	for _, m := range w.requests() {
		if _, isCheck := m.(*lmcache.HealthWorkerMsg); !isCheck {
			got = append(got, m.Type())
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("got commands %v at the worker, want %v", got, want)
	}
}
