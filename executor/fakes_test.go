package executor

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// worker is a REP socket that answers as a script says and keeps what it got.
type worker struct {
	port   int64
	answer answerFunc

	mu       sync.Mutex
	received []lmcache.Message
	arrived  chan lmcache.Message
}

// answerFunc makes a reply; nil is silence.
type answerFunc func(lmcache.Message) []byte

// startWorker binds a REP socket and serves it until the test ends.
func startWorker(t *testing.T, port int64, answer answerFunc) *worker {
	t.Helper()
	s, err := zmq.NewSocket(zmq.ROUTER) // a REP that stays silent could not take a second request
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
	w := newWorker(answer)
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
			if reply := w.take(t, parts[2]); reply != nil {
				if _, err := s.SendMessage(parts[0], "", reply); err != nil {
					t.Errorf("worker's reply: %v", err)
				}
			}
		}
	}()
	t.Cleanup(func() { close(stop); <-stopped })
	return w
}

func newWorker(answer answerFunc) *worker {
	return &worker{answer: answer, arrived: make(chan lmcache.Message, 64)}
}

// take returns the reply to a command; nil is silence.
func (w *worker) take(t *testing.T, command []byte) []byte {
	m, err := lmcache.Decode(command)
	if err != nil {
		t.Errorf("worker got what it cannot decode: %v", err)
		return nil
	}
	w.mu.Lock()
	w.received = append(w.received, m)
	w.mu.Unlock()
	w.arrived <- m
	return w.answer(m)
}

// wires lead to workers without sockets, by port. Nobody listens elsewhere.
type wires struct {
	t       *testing.T
	workers []*worker
}

// Ask implements Dialer.
func (d *wires) Ask(ctx context.Context, addr string, command []byte) ([]byte, error) {
	for _, x := range d.workers {
		if addr == x.peerURL() {
			if reply := x.take(d.t, command); reply != nil {
				return reply, nil
			}
			<-ctx.Done()
			return nil, ctx.Err()
		}
	}
	return nil, unreachable(errors.New("refused"))
}

// simulated runs f with a clock of its own and workers without sockets, so that deadlines are exact.
func simulated(t *testing.T, o Options, f func(t *testing.T, w *world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		d := &wires{t: t}
		o.Dialer = d
		o.PeerAnswers = func(context.Context, string, string) error { return nil }
		w := newWorld(t, o)
		w.wires = d
		f(t, w)
	})
}

func (w *worker) got() []lmcache.Message {
	w.mu.Lock()
	defer w.mu.Unlock()
	return append([]lmcache.Message(nil), w.received...)
}

// say answers every command with its own reply and this count.
func say(tokens int64) answerFunc {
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

func sayMessage(m lmcache.Message) answerFunc {
	return func(lmcache.Message) []byte { return lmcache.Append(nil, m) }
}

func sayBytes(b ...byte) answerFunc { return func(lmcache.Message) []byte { return b } }

func silence(lmcache.Message) []byte { return nil }

// world is an executor that leads, over a fake log.
type world struct {
	t    *testing.T
	log  *memlog.Log
	exec *Executor
	stop func() // ends the leadership and waits for it

	wires *wires // nil: workers have sockets
}

func newWorld(t *testing.T, o Options) *world {
	t.Helper()
	log := memlog.New()
	o.Log, o.Registry = log, log.Registry
	e, err := New(o)
	if err != nil {
		t.Fatal(err)
	}
	w := &world{t: t, log: log, exec: e}
	w.lead(1)
	return w
}

// lead begins a term and waits until the executor acts for it.
func (w *world) lead(term uint64) {
	w.t.Helper()
	w.log.Commit(w.t, fsm.EncodeTermBegin(registry.TermBegin{Term: term, Node: "n1", At: 1}))
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- w.exec.Lead(ctx, term) }()
	eventually(w.t, "Lead acts for the term", func() bool { return w.exec.leads(term) })
	var once sync.Once
	w.stop = func() {
		once.Do(func() {
			cancel()
			if err := <-ended; err != nil {
				w.t.Errorf("Lead: %v", err)
			}
		})
	}
	w.t.Cleanup(w.stop)
}

func (e *Executor) leads(term uint64) bool {
	return e.commands.Leading() == term
}

// register puts a worker into the registry.
func (w *world) register(instance string, rank, port int64, peer string) {
	w.t.Helper()
	b := fsm.NewBatch(registry.SessionID{1})
	r := registry.Registration{WorkerRef: registry.WorkerRef{Instance: instance, Worker: rank}, IP: "127.0.0.1",
		Port: port, At: 1}
	if peer != "" {
		r.PeerInitURL = &peer
	}
	b.Register(r)
	w.log.Commit(w.t, b.Encode(w.nextBatch(), 1))
}

// peerURL is the peer_init_url of a worker of the fleet, which listens on one port for both.
func (x *worker) peerURL() string { return fmt.Sprintf("127.0.0.1:%d", x.port) }

// peerPort opens a P2P port, for a worker that takes no commands.
func peerPort(t *testing.T) (url string) {
	t.Helper()
	return startWorker(t, 0, func(lmcache.Message) []byte { return nil }).peerURL()
}

// fleet starts one worker per answer and registers them as the ranks of an instance.
func (w *world) fleet(instance string, answers ...answerFunc) []*worker {
	w.t.Helper()
	var out []*worker
	for rank, a := range answers {
		var x *worker
		if w.wires == nil {
			x = startWorker(w.t, 0, a)
		} else {
			x = newWorker(a)
			w.wires.workers = append(w.wires.workers, x)
			x.port = int64(len(w.wires.workers))
		}
		w.register(instance, int64(rank), x.port, x.peerURL())
		out = append(out, x)
	}
	return out
}

var eventually = memlog.Eventually

func within(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

// freePort returns a port that nothing listens on.
func freePort(t *testing.T) int64 {
	t.Helper()
	return int64(testutil.FreePorts(t, 1))
}
