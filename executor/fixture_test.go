package executor

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	cpu  = "LocalCPUBackend"
	disk = "LocalDiskBackend"

	chunkSize   = 4
	testTimeout = time.Minute
)

// Lengths in tokens, of a prompt or of the part that a command has affected.
const (
	oneChunk    = chunkSize
	twoChunks   = 2 * chunkSize
	threeChunks = 3 * chunkSize
)

// The keys of the first chunks of two prompts, as keyOf computes them. Commands use the first prompt, unless
// withOtherPrompt has changed them.
const (
	key1, key2, key3, key4 registry.Key = 4, 8, 12, 16
	otherKey1, otherKey2   registry.Key = 104, 108
)

// fixture is an executor that is the leader of an in-memory log.
type fixture struct {
	t        *testing.T
	log      *memlog.Log
	exec     *Executor
	stepDown func()      // ends the term, and waits for its commands
	dialer   *fakeDialer // nil if the workers use real sockets
	batchMu  sync.Mutex  // keeps the batches in the order of their numbers
}

// newFixture returns a fixture in real time, whose workers use ZeroMQ sockets.
func newFixture(t *testing.T, o Options) *fixture {
	t.Helper()
	log := memlog.New()
	o.Log = log
	return newFixtureWithLog(t, log, o)
}

// newFixtureWithLog is like newFixture, for an Options.Log that wraps log.
func newFixtureWithLog(t *testing.T, log *memlog.Log, o Options) *fixture {
	t.Helper()
	o.Registry, o.Progress = log.Registry, log
	e, err := New(o)
	if err != nil {
		t.Fatal(err)
	}
	f := &fixture{t: t, log: log, exec: e}
	f.lead(1)
	return f
}

// inVirtualTime runs a test with a fake clock and no sockets, so that deadlines are exact and cost nothing.
func inVirtualTime(t *testing.T, o Options, test func(t *testing.T, f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		dialer := &fakeDialer{t: t}
		o.Dialer = dialer
		o.PeerResponds = func(context.Context, string, string) error { return nil }
		f := newFixture(t, o)
		f.dialer = dialer
		test(t, f)
	})
}

// lead begins a term.
func (f *fixture) lead(term uint64) {
	f.t.Helper()
	now := registry.Micros(f.exec.opts.Now().UnixMicro())
	f.log.Commit(f.t, fsm.EncodeTermBegin(registry.TermBegin{Term: term, Node: "n1", At: now}))
	f.stepDown = runLead(f.t, f.exec, term)
}

// runLead runs Lead until stepDown is called or the test ends. stepDown waits for Lead to return.
func runLead(t *testing.T, e *Executor, term uint64) (stepDown func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	returned := make(chan error, 1)
	go func() { returned <- e.Lead(ctx, term) }()
	memlog.Eventually(t, "the executor leads", func() bool { return e.commands.Leading() == term })
	stepDown = sync.OnceFunc(func() {
		cancel()
		select {
		case err := <-returned:
			if err != nil {
				t.Errorf("Lead: got %v, want nil", err)
			}
		case <-time.After(testTimeout):
			t.Error("Lead did not return after its context ended")
		}
	})
	t.Cleanup(stepDown)
	return stepDown
}

// commitBatch commits the worker messages that add puts into a batch.
func (f *fixture) commitBatch(at registry.Micros, add func(*fsm.Batch)) {
	f.batchMu.Lock()
	defer f.batchMu.Unlock()
	b := fsm.NewBatch(registry.SessionID{1})
	add(b)
	f.log.Commit(f.t, b.Encode(uint64(f.log.Len())+1, at))
}

// register registers a worker on loopback. An empty peerURL disables P2P.
func (f *fixture) register(instance string, rank, port int64, peerURL string) {
	r := registry.Registration{WorkerRef: workerRef(instance, rank), IP: "127.0.0.1", Port: port, At: 1}
	r.Plugin, r.ReleasesPins, r.PluginProtocol = hasPlugin(instance), hasPlugin(instance), protocolOf(instance)
	if peerURL != "" {
		r.PeerInitURL = &peerURL
	}
	f.commitBatch(1, func(b *fsm.Batch) { b.Register(r) })
}

func hasPlugin(instance string) bool { return strings.HasPrefix(instance, "plugin") }

// protocolOf returns the protocol version that an instance announces at first.
func protocolOf(instance string) int64 {
	if hasPlugin(instance) {
		return pluginwire.Current
	}
	return 0
}

// registerAt registers rank 0 of an instance at any address. It counts as a restart of a worker from register, because
// it happens a minute later.
func (f *fixture) registerAt(instance, ip string, port int64) {
	r := registry.Registration{WorkerRef: workerRef(instance, 0), IP: ip, Port: port, At: 60_000_000}
	f.commitBatch(r.At, func(b *fsm.Batch) { b.Register(r) })
}

// startEngine starts and registers an instance with one worker per reply function.
func (f *fixture) startEngine(instance string, replies ...replyFunc) (workers []*worker) {
	f.t.Helper()
	for rank, reply := range replies {
		var w *worker
		if f.dialer == nil {
			w = startWorker(f.t, 0, reply)
		} else {
			w = newWorker(reply)
			f.dialer.add(w)
		}
		f.register(instance, int64(rank), w.port, w.peerURL())
		workers = append(workers, w)
	}
	return workers
}

// admit adds chunks of a worker to the index.
func (f *fixture) admit(instance string, rank int64, location string, keys ...registry.Key) {
	f.report(instance, rank, location, registry.Ops{Keys: keys})
}

// evict removes chunks of a worker from the index.
func (f *fixture) evict(instance string, rank int64, location string, keys ...registry.Key) {
	f.report(instance, rank, location, registry.Ops{Keys: keys, Evict: bytes.Repeat([]byte{0xff}, len(keys))})
}

// loseEvent makes the CPU cache of rank 0 lossy.
func (f *fixture) loseEvent(instance string) {
	f.report(instance, 0, cpu, registry.Ops{Keys: []registry.Key{999}, Evict: registry.Bitmap{1}, First: 1})
}

// report commits cache events, after skipping ops.First sequence numbers. An instance whose name starts with "old"
// sends no numbers, like LMCache 0.3.9.
func (f *fixture) report(instance string, rank int64, location string, ops registry.Ops) {
	w, _ := f.log.Registry().Worker(workerRef(instance, rank))
	ops.Stream = registry.StreamRef{WorkerRef: workerRef(instance, rank), Location: location}
	ops.Numbered, ops.At = !strings.HasPrefix(instance, "old"), max(ops.At, w.Registered)
	ops.First += locationOf(w, location).NextSeq
	f.commitBatch(1, func(b *fsm.Batch) { b.Ops(ops) })
}

func (f *fixture) do(c Command) (registry.Event, error) { return doWithTimeout(f.exec, c) }

func doWithTimeout(e *Executor, c Command) (registry.Event, error) {
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	return e.Do(ctx, c)
}

// start runs a command in the background.
func (f *fixture) start(c Command) <-chan error {
	done := make(chan error, 1)
	go func() { _, err := f.do(c); done <- err }()
	return done
}

// detach returns as soon as a command is in the log. Running the returned command waits for its result.
func (f *fixture) detach(c Command) Command {
	f.t.Helper()
	c.Detach = true
	ev, err := f.do(c)
	if err != nil || ev.ID == "" || ev.State.Final() {
		f.t.Fatalf("got %+v, %v, want an unfinished operation", ev, err)
	}
	c.Detach, c.EventID = false, ev.ID
	return c
}

// wantDone runs a command, and checks that it succeeds with the given count.
func (f *fixture) wantDone(c Command, tokens int64) registry.Event {
	f.t.Helper()
	ev, err := f.do(c)
	if err != nil || ev.State != registry.EventDone || ev.NumTokens != tokens {
		f.t.Errorf("got %+v, %v, want success with %d tokens", ev, err, tokens)
	}
	return ev
}

// wantFailure runs a command, and checks that it returns a CommandError whose text contains detail.
func (f *fixture) wantFailure(c Command, state registry.EventState, cause Cause, detail string) registry.Event {
	f.t.Helper()
	ev, err := f.do(c)
	if failed, ok := errors.AsType[*CommandError](err); !ok || failed.Cause != cause || ev.State != state ||
		err.Error() != ev.Detail || !strings.Contains(ev.Detail, detail) {
		f.t.Errorf("got %+v, %v, want state %q, cause %q and detail %q", ev, err, state, cause, detail)
	}
	return ev
}

func wantError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("got error %v, want %v", got, want)
	}
}

func wantNoOpenOperations(t *testing.T, r *registry.Registry) {
	t.Helper()
	if got := r.Totals().OpenEvents; got != 0 {
		t.Errorf("got %d open operations, want 0", got)
	}
}

func isA[E error](err error) bool { return errors.As(err, new(E)) }

func workerRef(instance string, rank int64) registry.WorkerRef {
	return registry.WorkerRef{Instance: instance, Worker: rank}
}

// keyOf returns the key of the chunk that ends at a position, given the first token of its prompt and its own last one.
// The keys of a prompt of zeros are 4, 8, 12 and so on.
func keyOf(first, last int64, end int) registry.Key {
	return registry.Key(first + int64(end) + 10_000*last)
}

var keysOf = keysOfSize(chunkSize)

func keysOfSize(size int) KeysOf {
	return func(r *registry.Registry, instance string, ids []int64) (func(int) (registry.Key, bool), bool) {
		last := func(n int) (registry.Key, bool) {
			end := n - n%size
			return keyOf(ids[0], ids[max(end-1, 0)], end), end > 0
		}
		first, ok := last(min(size, len(ids)))
		return last, ok && r.HeldBy(first, instance)
	}
}

func promptOf(tokens int) *[]lmcache.Token { return new(lmcache.TokensOf(make([]int64, tokens)...)) }

func cpuOf(instance string) registry.Target {
	return registry.Target{Instance: instance, Location: cpu}
}

func clearOf(instance string) Command {
	return Command{Kind: registry.CommandClear, Source: cpuOf(instance)}
}

// clearWithID returns a clear of instance "i" with an event ID.
func clearWithID(id string) Command {
	return Command{Kind: registry.CommandClear, Source: cpuOf("i"), EventID: id}
}

func pinOf(instance string, tokens int) Command {
	return Command{Kind: registry.CommandPin, Source: cpuOf(instance), Tokens: promptOf(tokens)}
}

func moveOf(from, to string, tokens int) Command {
	return Command{Kind: registry.CommandMove, Source: cpuOf(from), Dest: cpuOf(to), Tokens: promptOf(tokens)}
}

func copyOf(from, to string, tokens int) Command {
	c := moveOf(from, to, tokens)
	c.Copy = new(true)
	return c
}

// withOtherPrompt changes a command's prompt to the one whose keys are otherKey1, otherKey2 and so on.
func withOtherPrompt(c Command) Command {
	(*c.Tokens)[0] = lmcache.TokensOf(100)[0]
	return c
}
