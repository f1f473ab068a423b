package executor

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// fleet connects model engines to an executor, in virtual time. It delivers their requests and cache events, and
// records what each request has done.
type fleet struct {
	*fixture
	chunkSize int
	timing    timing
	onSend    func(*request) // may be nil; called with mu held
	running   sync.WaitGroup

	mu       sync.Mutex // guards the engines too
	engines  map[string]*engine
	ranks    map[string]*rank // by address, including dead ones
	requests []*request
	// isCutOff means that the network holds up the commands for workers that check fences; see deliverLate.
	isCutOff bool
}

// timing decides how long things take, and what is lost.
type timing interface {
	network(what ...any) time.Duration
	execution(*rank, lmcache.Message) time.Duration
	// reply is the time between a transfer and the end of its move.
	reply(*rank) time.Duration
	events(*rank) (lag time.Duration, lost bool)
	// pick chooses which of n connections with a request a worker serves next.
	pick(r *rank, n int) int
	// losesTransfer reports whether an unmodified destination fails to store a transfer, which it does not report.
	losesTransfer(*rank) bool
	// retransmission is how long after the end of its term a late request arrives.
	retransmission(*rank) time.Duration
}

// reportDelay is how long after a response its cache events arrive, with fixedTiming.
const reportDelay = 300 * time.Millisecond

// fixedTiming delays only cache events, and serves the newest connection first.
type fixedTiming struct{}

func (fixedTiming) network(...any) time.Duration                   { return 0 }
func (fixedTiming) execution(*rank, lmcache.Message) time.Duration { return 0 }
func (fixedTiming) reply(*rank) time.Duration                      { return 0 }
func (fixedTiming) events(*rank) (time.Duration, bool)             { return reportDelay, false }
func (fixedTiming) pick(_ *rank, n int) int                        { return n - 1 }
func (fixedTiming) losesTransfer(*rank) bool                       { return false }
func (fixedTiming) retransmission(*rank) time.Duration             { return dialTimeout }

// engine is an instance. It embeds its first rank.
type engine struct {
	*rank
	ranks []*rank
	fleet *fleet
	name  string

	plugin, old, hasDisk bool
	protocol             int64 // of the plugin in its next process
	capacity             int   // of each rank's CPU cache, in chunks; 0 means that it is never full

	frozen  bool          // it hangs, and does not even complete a handshake
	resumed chan struct{} // nil unless it hangs
	outages []interval    // the times in which it was not healthy
	pauses  []interval    // the times in which it hung
	deaths  []interval    // from the end of its workers to the start of the next ones

	// The history of the CPU caches, across restarts.
	admissions []chunkEvent // when a chunk was stored, and again when the index learned of that
	lostEvents []chunkEvent
	stores     []store // in any location
}

// store is the arrival of a worker's admissions in the index.
type store struct {
	at    time.Time
	rank  *rank
	first registry.Key
}

type chunkEvent struct {
	at   time.Time
	rank int64
	key  registry.Key
}

// note adds an event for each key to a history, if the location is the CPU cache.
func (r *rank) note(history *[]chunkEvent, location string, keys []registry.Key) {
	if location != cpu {
		return
	}
	for _, key := range keys {
		*history = append(*history, chunkEvent{time.Now(), r.id, key})
	}
}

// keysWithin returns the keys of the rank's events between two times.
func (r *rank) keysWithin(history []chunkEvent, from, to time.Time) (keys []registry.Key) {
	for _, e := range history {
		if e.rank == r.id && !e.at.Before(from) && !e.at.After(to) {
			keys = append(keys, e.key)
		}
	}
	return keys
}

// interval is a span of time. to is zero until it has ended.
type interval struct{ from, to time.Time }

// harm is what a request has done to an engine.
type harm string

const (
	harmWrongData     harm = "transfers a compressed chunk, which delivers wrong data"
	harmNoMemory      harm = "waits forever for memory"
	harmSecondLoad    harm = "loads a chunk from disk again, which may not fit"
	harmFirstContact  harm = "waits forever for its first contact with a peer"
	harmEmptyTransfer harm = "waits forever for an old engine that has every chunk"
)

// request is the record of a message that has reached a worker.
type request struct {
	rank  *rank
	msg   lmcache.Message
	fence lmcache.Fence

	asked    time.Time // when the executor began to send it
	arrived  time.Time // when it reached the worker's socket
	rejected time.Time // when the worker rejected it because of its fence, in which case it never begins
	began    time.Time // when the worker began to execute it
	ended    time.Time // when the worker finished it
	released time.Time // when the executor stopped waiting for it

	tokens   int64
	err      error
	answered bool // the executor has received the response
	isLate   bool // the network has held it up beyond the end of its term

	pinName      string // the name of its prompt
	pinnedChunks int    // the leading chunks that it has left for the pins of other prompts
	endedPin     bool

	harm         harm
	culprit      *rank     // the worker whose state has caused the harm
	blamed       time.Time // when the harm happened
	missingPages int       // the pages that the culprit lacked
	pinnedPages  int       // the pages that pins took on the culprit

	wasIndexBehind  bool // the index lacked some of the rank's events when the request arrived
	looksEmpty      bool // the index had never listed a chunk of the rank; set by onSend
	wasIndexCurrent bool // it has transferred a chunk that was compressed while the index was not behind

	cleared map[string][]registry.Key // by location, the chunks that a clear has removed

	// Only for moves.
	prompt                      []registry.Key // the chunks for longestBefore and longestAfter; set by onSend
	indexed                     int            // the leading chunks that the index listed on the source; set by onSend
	peer                        *rank          // the worker of the destination
	found                       int            // the leading chunks that the source held
	sent                        int            // those of them that it had the memory to send
	reloaded                    []registry.Key // the evictable chunks that an unmodified source loaded again
	received                    []registry.Key // the chunks that an unmodified peer lacked
	transferred                 int            // the leading chunks that the peer held after the transfer
	isMisdirected               bool           // the peer has rejected the transfer as another worker's
	peerSilent                  bool           // the source has given up on the peer
	wasLost                     bool           // the peer has silently stored nothing
	peerDropped                 bool           // the peer lacks some of the chunks at the delete
	lastServed                  time.Time      // when the source last served a prompt before the delete
	deleted                     bool           // the source has deleted the chunks
	longestBefore, longestAfter int            // the fleet's longest prefix of the prompt, before and after the delete
}

func newFleet(base *fixture, chunkSize int, timing timing) *fleet {
	return &fleet{fixture: base, chunkSize: chunkSize, timing: timing,
		engines: map[string]*engine{}, ranks: map[string]*rank{}}
}

// withFleet runs a subtest with engines of one rank, and fails it if a request harms one. See fixture.report for
// engines whose names start with "old".
func withFleet(t *testing.T, name string, test func(t *testing.T, f *fleet)) {
	t.Run(name, func(t *testing.T) {
		inVirtualTime(t, Options{KeysOf: keysOf}, func(t *testing.T, base *fixture) {
			f := newFleet(base, chunkSize, fixedTiming{})
			f.exec.opts.Dialer, f.exec.opts.PeerResponds = f, f.peerAnswers
			for _, name := range []string{"a", "b", "c", "old-a", "old-b", "plugin-a", "plugin-b", "plugin-c"} {
				f.add(&engine{name: name}, 1)
			}
			defer func() {
				f.close()
				for _, req := range f.requests {
					if req.harm != "" {
						t.Errorf("engine %s %s", req.rank.engine.name, req.harm)
					}
				}
			}()
			test(t, f)
		})
	})
}

func (f *fleet) close() {
	f.mu.Lock()
	for _, r := range f.ranks {
		r.kill()
	}
	f.mu.Unlock()
	f.running.Wait()
}

// add starts an engine.
func (f *fleet) add(e *engine, ranks int) {
	e.fleet = f
	e.plugin = hasPlugin(e.name)
	e.old = strings.HasPrefix(e.name, "old")
	e.protocol = protocolOf(e.name)
	e.ranks = make([]*rank, ranks)
	f.engines[e.name] = e
	e.restart()
}

// restart replaces the workers with new ones, which have empty caches and other ports.
func (e *engine) restart() { e.restartAt(nil) }

// swapAddresses restarts two engines, each at the ports of the other.
func swapAddresses(a, b *engine) {
	oldA, oldB := slices.Clone(a.ranks), slices.Clone(b.ranks)
	a.restartAt(oldB)
	b.restartAt(oldA)
}

// restartAt is like restart, but takes the ports of other workers, unless those are nil.
func (e *engine) restartAt(others []*rank) {
	f := e.fleet
	if e.rank != nil {
		e.crash()
		e.deaths[len(e.deaths)-1].to = time.Now()
	}
	for id := range e.ranks {
		port := int64(1000 + len(f.ranks))
		if others != nil {
			port = others[id].port
		}
		r := &rank{
			worker: &worker{port: port}, engine: e, id: int64(id),
			chunks: map[string]map[registry.Key]*chunk{cpu: {}, disk: {}}, skipped: map[string]int64{},
			peers: map[*rank]bool{}, started: time.Now(), fences: e.protocol >= pluginwire.Fences,
		}
		r.alive, r.kill = context.WithCancel(context.Background())
		for range e.capacity {
			r.free = append(r.free, &page{})
		}
		e.ranks[id], f.ranks[r.peerURL()] = r, r
	}
	e.rank = e.ranks[0]
	e.resume()
	f.commitBatch(clockMicros(), func(b *fsm.Batch) {
		for _, r := range e.ranks {
			b.Register(registry.Registration{WorkerRef: workerRef(e.name, r.id), IP: "127.0.0.1", Port: r.port,
				PeerInitURL: new(r.peerURL()), Plugin: e.plugin, ReleasesPins: e.plugin, PluginProtocol: e.protocol,
				At: clockMicros()})
		}
	})
}

func clockMicros() registry.Micros { return registry.Micros(time.Now().UnixMicro()) }

// pause hangs an engine. Unless it is frozen, libzmq still accepts requests, which it executes after resume.
func (e *engine) pause(frozen bool) {
	e.frozen, e.resumed = frozen, make(chan struct{})
	e.pauses = append(e.pauses, interval{from: time.Now()})
	e.fail()
}

func (e *engine) resume() {
	if e.resumed != nil {
		close(e.resumed)
		e.pauses[len(e.pauses)-1].to = time.Now()
	}
	e.frozen, e.resumed = false, nil
	if e.isFailing() {
		e.outages[len(e.outages)-1].to = time.Now()
	}
}

func (e *engine) crash() {
	for _, r := range e.ranks {
		r.kill()
		r.died = cmp.Or(r.died, time.Now())
	}
	if len(e.deaths) == 0 || !e.deaths[len(e.deaths)-1].to.IsZero() {
		e.deaths = append(e.deaths, interval{from: time.Now()})
	}
	e.fail()
}

// fail begins an outage, unless the engine already has one.
func (e *engine) fail() {
	if !e.isFailing() {
		e.outages = append(e.outages, interval{from: time.Now()})
	}
}

func (e *engine) isFailing() bool {
	return len(e.outages) > 0 && e.outages[len(e.outages)-1].to.IsZero()
}

// settle advances the virtual time until all cache events have arrived.
func (f *fleet) settle() { time.Sleep(2 * reportDelay) }

func (f *fleet) store(name, location string, keys ...registry.Key) {
	f.locked(func() { f.engines[name].put(location, chunk{}, keys...) })
	f.settle()
}

// keys returns the keys of a prompt's full chunks.
func (f *fleet) keys(tokens []lmcache.Token) (keys []registry.Key) {
	for end := f.chunkSize; end <= len(tokens); end += f.chunkSize {
		first, _ := tokens[0].Int64()
		last, _ := tokens[end-1].Int64()
		keys = append(keys, keyOf(first, last, end))
	}
	return keys
}

// longestPrefix returns the most leading chunks that one location of any engine holds on a rank.
func (f *fleet) longestPrefix(rank int64, keys []registry.Key) (n int) {
	for _, e := range f.engines {
		if r := e.ranks[rank]; r.alive.Err() == nil {
			n = max(n, len(r.prefix(cpu, keys)), len(r.prefix(disk, keys)))
		}
	}
	return n
}

// unlocked releases mu while it waits.
func (f *fleet) unlocked(wait func()) {
	f.mu.Unlock()
	defer f.mu.Lock()
	wait()
}

// sleep returns an error if the worker is killed meanwhile.
func (r *rank) sleep(d time.Duration) error {
	if d > 0 {
		r.engine.fleet.unlocked(func() {
			select {
			case <-time.After(d):
			case <-r.alive.Done():
			}
		})
	}
	return r.alive.Err()
}

// awaitPeer waits while another worker hangs, and reports whether it runs.
func (r *rank) awaitPeer(peer *rank, timeout time.Duration) bool {
	if resumed := peer.engine.resumed; resumed != nil {
		r.engine.fleet.unlocked(func() {
			select {
			case <-resumed:
			case <-time.After(timeout):
			case <-r.alive.Done():
			}
		})
	}
	return peer.engine.resumed == nil && peer.alive.Err() == nil && r.alive.Err() == nil
}

// post adds a job to the worker's inbox or outbox, and starts its loop if necessary. The caller must not hold fleet.mu.
func (r *rank) post(box *[]func(), job func()) {
	f := r.engine.fleet
	f.mu.Lock()
	defer f.mu.Unlock()
	*box = append(*box, job)
	if !r.isLooping {
		r.isLooping = true
		f.running.Go(func() { f.locked(r.loop) })
	}
}

// loop does one job at a time, unless the engine hangs. It sends its cache events before it reads the next request.
func (r *rank) loop() {
	defer func() { r.isLooping = false }()
	for len(r.inbox)+len(r.outbox) > 0 && r.alive.Err() == nil {
		switch {
		case !r.awaitPeer(r, time.Hour): // Its own engine still hangs, or it was killed.
		case len(r.outbox) > 0:
			send := r.outbox[0]
			r.outbox = r.outbox[1:]
			send()
		default:
			i := r.engine.fleet.timing.pick(r, len(r.inbox))
			handle := r.inbox[i]
			r.inbox = slices.Delete(r.inbox, i, i+1)
			handle()
			_ = r.sleep(time.Nanosecond) // The request's cache events reach the outbox meanwhile.
		}
	}
}

// report sends cache events in the background. They pass through the worker's loop, are delayed or lost as the timing
// decides, and arrive after the previous report.
func (r *rank) report(location string, keys []registry.Key, evict bool) {
	if len(keys) == 0 {
		return
	}
	f := r.engine.fleet
	lag, lost := f.timing.events(r)
	if lost {
		r.skipped[location] += int64(len(keys))
		r.note(&r.engine.lostEvents, location, keys)
		return
	}
	ops := registry.Ops{Keys: keys, First: r.skipped[location]}
	if evict {
		ops.Evict = bytes.Repeat([]byte{0xff}, len(keys))
	}
	previous, done := r.lastReport, make(chan struct{})
	r.lastReport = done
	r.skipped[location] = 0
	f.running.Go(func() {
		defer close(done)
		sent := make(chan struct{})
		r.post(&r.outbox, func() { close(sent) })
		select {
		case <-sent:
		case <-r.alive.Done():
		}
		time.Sleep(lag)
		if previous != nil {
			<-previous
		}
		ops.At = clockMicros()
		if r.alive.Err() != nil {
			return
		}
		f.report(r.engine.name, r.id, location, ops)
		if !evict {
			f.locked(func() {
				r.note(&r.engine.admissions, location, keys)
				r.engine.stores = append(r.engine.stores, store{time.UnixMicro(int64(ops.At)), r, keys[0]})
			})
		}
	})
}

// connect waits for a worker's handshake.
func (f *fleet) connect(ctx context.Context, r *rank, what string) error {
	asked := time.Now()
	time.Sleep(f.timing.network(r.peerURL(), what))
	f.mu.Lock()
	frozen, resumed := r.engine.frozen, r.engine.resumed
	f.mu.Unlock()
	if frozen {
		select {
		case <-resumed:
			time.Sleep(f.timing.network(r.peerURL(), what, asked))
		case <-r.alive.Done():
		case <-ctx.Done():
		}
	}
	if r.alive.Err() != nil {
		return errors.New("connection refused")
	}
	return ctx.Err()
}

func (f *fleet) rankAt(addr string) *rank {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ranks[addr]
}

// peerAnswers is an Options.PeerResponds.
func (f *fleet) peerAnswers(ctx context.Context, url, _ string) error {
	if r := f.rankAt(url); r != nil {
		return f.connect(ctx, r, "probe")
	}
	return nil
}

// Request implements Dialer. It leaves other addresses to the fixture's scripted workers.
func (f *fleet) Request(ctx context.Context, addr string, message []byte) ([]byte, error) {
	r := f.rankAt(addr)
	if r == nil {
		return f.dialer.Request(ctx, addr, message)
	}
	asked := time.Now()
	msg, err := lmcache.Decode(message)
	if err == nil {
		err = f.connect(ctx, r, msg.Type())
	}
	if err != nil {
		return nil, unreachable(err)
	}
	fence, err := lmcache.DecodeFence(message)
	if err != nil {
		return nil, unreachable(err)
	}
	req, replies := &request{rank: r, msg: msg, fence: fence, asked: asked}, make(chan []byte, 1)
	f.record(ctx, req)
	deliver := func() { r.post(&r.inbox, func() { r.handle(req, replies) }) }
	if req.isLate {
		f.deliverLate(ctx, r, deliver)
	} else {
		deliver()
	}
	select {
	case reply := <-replies:
		f.locked(func() { req.released, req.answered = time.Now(), true })
		return reply, nil
	case <-ctx.Done():
		f.locked(func() { req.released = time.Now() })
		return nil, ctx.Err()
	}
}

// deliverLate delivers a request some seconds after its sender has stopped waiting, as the kernel of a leader that was
// cut off can.
func (f *fleet) deliverLate(ctx context.Context, r *rank, deliver func()) {
	f.running.Go(func() {
		<-ctx.Done()
		time.Sleep(f.timing.retransmission(r))
		deliver()
	})
}

func (f *fleet) record(ctx context.Context, req *request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	r, msg := req.rank, req.msg
	req.arrived, req.wasIndexBehind, req.pinName = time.Now(), r.isIndexBehind(), pinNameOf(msg)
	deadline, _ := ctx.Deadline()
	req.isLate = f.isCutOff && r.fences && !req.isHealthCheck() && time.Until(deadline) > dialTimeout
	f.requests = append(f.requests, req)
	if m, ok := msg.(*lmcache.MoveWorkerMsg); ok {
		req.peer = f.ranks[m.NewPosition[0]]
	}
	if !req.isHealthCheck() {
		r.worker.record(msg)
	}
	if f.onSend != nil {
		f.onSend(req)
	}
}

// pinNameOf returns the name under which the plugin looks for the pin of a message's prompt.
func pinNameOf(msg lmcache.Message) string {
	switch m := msg.(type) {
	case *lmcache.PinWorkerMsg:
		return digestOf(m.Tokens)
	case *lmcache.CompressWorkerMsg:
		return digestOf(*m.Tokens)
	case *lmcache.MoveWorkerMsg:
		return cmp.Or(m.PromptDigest, digestOf(*m.Tokens))
	}
	return ""
}

func digestOf(tokens []lmcache.Token) string {
	ids, _ := lmcache.EncodeTokens(tokens).AppendIDs(nil)
	return pluginwire.PromptDigest(ids)
}

func (req *request) isHealthCheck() bool {
	_, ok := req.msg.(*lmcache.HealthWorkerMsg)
	return ok
}

func (r *rank) handle(req *request, replies chan<- []byte) {
	f := r.engine.fleet
	if err := r.checkFence(req.fence); err != nil {
		req.rejected = time.Now()
		replies <- lmcache.Append(nil, &lmcache.ErrorMsg{Error: "Worker error: " + err.Error()})
		return
	}
	req.began = time.Now()
	if r.sleep(f.timing.execution(r, req.msg)) != nil {
		return
	}
	keys, err := r.execute(req)
	if r.alive.Err() != nil {
		return
	}
	req.ended = time.Now()
	req.tokens = int64(f.chunkSize * len(keys))
	req.err = err
	removal := lmcache.CompressWorkerRetMsg{NumTokens: req.tokens, EndedPin: req.endedPin,
		PinnedTokens: int64(f.chunkSize * req.pinnedChunks)}
	switch {
	case r.silent:
	case err != nil:
		replies <- lmcache.Append(nil, &lmcache.ErrorMsg{Error: "Worker error: " + err.Error()})
	case req.msg.Type() == "CompressWorkerMsg":
		replies <- lmcache.Append(nil, &removal)
	case req.msg.Type() == "MoveWorkerMsg":
		replies <- lmcache.Append(nil, new(lmcache.MoveWorkerRetMsg(removal)))
	default:
		replies <- replyTokens(req.tokens)(req.msg)
	}
}

func wantWarnings(t *testing.T, ev registry.Event, want ...string) {
	t.Helper()
	for _, text := range want {
		if !strings.Contains(strings.Join(ev.Warnings, "\n"), text) {
			t.Errorf("got warnings %q, want one with %q", ev.Warnings, text)
		}
	}
}

// locked changes the model from a test's goroutine.
func (f *fleet) locked(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}
