package simworker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	zmq "github.com/pebbe/zmq4"
	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/netutil/zmtp"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// maxCommand is the size in bytes of the largest command.
const maxCommand = 64 << 20

// Worker is one simulated rank. Life cycle: New, Start, then Stop or Kill. A restarted
// process is a new Worker with the same options.
//
// Concurrency: any goroutine may call any method after Start has returned.
type Worker struct {
	opts    Options
	started time.Time
	store   *store
	// partialChunks has the lengths of the prompts in Options.Keep that are shorter than a chunk.
	partialChunks map[lmcache.Key]int
	send          *sender

	ownContext bool
	zctx       *zmq.Context
	requester  *requester
	commands   *zmtp.Socket // nil when deaf
	port       int
	peerURL    *string
	pushSock   *zmq.Socket

	group  *errgroup.Group
	cancel context.CancelFunc
	ctx    context.Context // lasts as long as the Worker; created by Start
	ended  sync.Once
	linger atomic.Int64 // linger time of the PUSH socket when it is closed, in nanoseconds

	heartbeats        sync.WaitGroup // the goroutine that sends them
	heartbeatsStopped atomic.Bool

	mu           sync.Mutex
	scripts      map[string]Scripted
	received     []Command
	hasher       *lmcache.Hasher
	rng          *rand.Rand
	frozen       bool
	syncing      bool
	outdated     bool
	heartbeatURL string
	stats        Stats
	usage        pluginwire.Usage
}

// Stats are the statistics of a Worker.
type Stats struct {
	Sent       SentStats
	Heartbeats uint64 // answered
	Syncs      uint64 // ended, with or without success
	SyncsGood  uint64 // ended because of can_exit_freeze
}

// New creates a Worker. Errors name everything that is wrong with o.
func New(o Options) (*Worker, error) {
	o = o.withDefaults()
	if err := o.validate(); err != nil {
		return nil, err
	}
	profile, err := lmcache.ParseProfile(o.Profile)
	if err != nil {
		return nil, err
	}
	hasher, err := profile.NewHasher(o.ChunkSize)
	if err != nil {
		return nil, err
	}
	w := &Worker{opts: o, hasher: hasher, rng: rand.New(rand.NewPCG(o.Seed, uint64(o.Rank))),
		scripts: maps.Clone(o.Script), started: time.Now()}
	return w, nil
}

// Start opens the sockets and registers. It returns when the controller has answered,
// because LMCache's worker does nothing before that.
func (w *Worker) Start(ctx context.Context) error {
	if err := w.open(); err != nil {
		w.close()
		return fmt.Errorf("simulated worker %s: %w", w, err)
	}
	w.ctx, w.cancel = context.WithCancel(context.WithoutCancel(ctx))
	w.group = new(errgroup.Group)
	w.group.Go(func() error { return w.send.run(w.ctx) })
	if w.commands != nil {
		w.group.Go(func() error { return w.serveCommands(w.ctx) })
	}
	if err := w.register(ctx); err != nil {
		return errors.Join(fmt.Errorf("simulated worker %s: register: %w", w, err), w.Kill())
	}
	if w.opts.Peers != nil && w.peerURL != nil {
		w.opts.Peers.join(*w.peerURL, w)
	}
	return nil
}

func (w *Worker) String() string { return w.opts.Instance + "/" + strconv.FormatInt(w.opts.Rank, 10) }

func (w *Worker) open() error {
	w.zctx = w.opts.Context
	w.port = w.opts.Port
	if w.zctx == nil {
		zctx, err := zmq.NewContext()
		if err != nil {
			return err
		}
		w.zctx = zctx
		w.ownContext = true
	}
	sock, err := dial(w.zctx, zmq.PUSH, w.opts.Pull)
	if err != nil {
		return err
	}
	w.pushSock = sock
	w.send = newSender(w.opts, sock)
	var keep []lmcache.Key
	w.partialChunks = map[lmcache.Key]int{}
	for _, prompt := range w.opts.Keep {
		keys := w.Chunks(prompt)
		keep = append(keep, keys...)
		if len(keys) == 1 && len(prompt) < w.opts.ChunkSize {
			w.partialChunks[keys[0]] = len(prompt)
		}
	}
	w.store = newStore(w.opts.Capacity, keep, w.send.operation)
	w.requester = &requester{zctx: w.zctx, url: w.opts.Reply, timeout: w.opts.ResponseTimeout}
	if !w.opts.Deaf {
		w.commands, err = zmtp.Listen(zmtp.Router, "tcp", net.JoinHostPort(w.opts.IP, strconv.Itoa(w.port)), maxCommand)
		if err != nil {
			return fmt.Errorf("command port: %w", err)
		}
		w.port = w.commands.Port()
	}
	w.peerURL = w.opts.PeerInitURL
	if w.peerURL == nil && w.opts.Peers != nil {
		url := net.JoinHostPort(w.opts.IP, strconv.Itoa(w.port))
		w.peerURL = &url
	}
	return nil
}

// register sends the registration, and starts heartbeats if the answer has an address for
// them.
func (w *Worker) register(ctx context.Context) error {
	m, err := w.requester.callWithin(ctx, &lmcache.RegisterMsg{InstanceID: w.opts.Instance, WorkerID: w.opts.Rank,
		IP: w.opts.IP, Port: int64(w.port), PeerInitURL: w.peerURL, Plugin: w.opts.Plugin}, w.opts.RegisterTimeout)
	if err != nil {
		return err
	}
	ret, ok := m.(*lmcache.RegisterRetMsg)
	if !ok { // LMCache logs a warning and continues without heartbeats
		w.opts.Logger.Warn("registration was not answered with RegisterRetMsg",
			"worker", w.String(), "answer", m.Type())
		return nil
	}
	for _, pair := range ret.ExtraConfig {
		if pair.Key == "heartbeat_url" {
			w.mu.Lock()
			w.heartbeatURL = cmp.Or(w.opts.heartbeatAddr, pair.Value)
			w.mu.Unlock()
		}
	}
	if w.HeartbeatURL() == "" || w.opts.HeartbeatInterval <= 0 {
		return nil
	}
	w.heartbeats.Add(1)
	w.group.Go(func() error {
		defer w.heartbeats.Done()
		return w.sendHeartbeats(w.ctx)
	})
	return nil
}

// StopHeartbeats returns when the worker's last heartbeat has ended, which takes up to one interval. Without it, a
// heartbeat that arrives after a deregistration registers the worker again.
func (w *Worker) StopHeartbeats() {
	w.heartbeatsStopped.Store(true)
	w.heartbeats.Wait()
}

// sendHeartbeats sends heartbeats until ctx ends or StopHeartbeats is called. The Worker owns the goroutine.
func (w *Worker) sendHeartbeats(ctx context.Context) error {
	client := &requester{zctx: w.zctx, url: w.HeartbeatURL(), timeout: w.opts.ResponseTimeout}
	defer client.close()
	for wait := w.opts.HeartbeatDelay; backoff.Sleep(ctx, wait); wait = w.opts.HeartbeatInterval {
		if w.heartbeatsStopped.Load() {
			break
		}
		syncsBefore := w.Stats().Syncs
		m, err := client.call(ctx, &lmcache.HeartbeatMsg{InstanceID: w.opts.Instance, WorkerID: w.opts.Rank,
			IP: w.opts.IP, Port: int64(w.port), PeerInitURL: w.peerURL, Plugin: w.opts.Plugin, Report: w.report()})
		if err != nil {
			if ctx.Err() == nil {
				w.opts.Logger.Warn("heartbeat request failed", "worker", w.String(), "error", err)
			}
			continue
		}
		w.mu.Lock()
		w.stats.Heartbeats++
		w.mu.Unlock()
		ret, ok := m.(*lmcache.HeartbeatRetMsg)
		if !ok {
			w.opts.Logger.Warn("heartbeat was not answered with HeartbeatRetMsg",
				"worker", w.String(), "answer", m.Type())
			continue
		}
		for _, c := range ret.Commands {
			if c.CommandType == "full_sync" {
				w.beginSync(ctx, syncsBefore)
			}
		}
	}
	return nil
}

// Stop ends the worker like a clean shutdown, which LMCache does not have: it sends what is
// queued, then closes everything. It does not deregister.
func (w *Worker) Stop() error {
	if w.group == nil {
		return nil // Start failed or was never called
	}
	w.send.flush(2 * time.Second)
	w.linger.Store(int64(time.Second))
	return w.Kill()
}

// Kill ends the worker immediately; what is queued is lost.
func (w *Worker) Kill() error {
	if w.group == nil {
		return nil
	}
	var err error
	w.ended.Do(func() {
		if w.opts.Peers != nil && w.peerURL != nil {
			w.opts.Peers.leave(*w.peerURL, w)
		}
		w.cancel()
		err = errors.Join(w.group.Wait(), w.close())
	})
	return err
}

// close closes the sockets that no goroutine owns any more.
func (w *Worker) close() error {
	var errs []error
	if w.commands != nil {
		w.commands.Close()
	}
	if w.requester != nil {
		w.requester.close()
	}
	if w.pushSock != nil {
		errs = append(errs, w.pushSock.SetLinger(time.Duration(w.linger.Load())), w.pushSock.Close())
	}
	if w.ownContext {
		errs = append(errs, w.zctx.Term())
	}
	return errors.Join(errs...)
}

// Chunks returns the keys of the chunks that the worker stores for a prompt: the full ones, except for Options.Keep.
func (w *Worker) Chunks(tokens []int64) []lmcache.Key {
	w.mu.Lock()
	defer w.mu.Unlock()
	var keys []lmcache.Key
	keepPartialChunk := len(tokens) < w.opts.ChunkSize &&
		slices.ContainsFunc(w.opts.Keep, func(kept []int64) bool { return slices.Equal(kept, tokens) })
	w.hasher.Start(tokens, keepPartialChunk)
	for k, _, ok := w.hasher.Next(); ok; k, _, ok = w.hasher.Next() {
		keys = append(keys, k)
	}
	return keys
}

// Store stores a prompt's chunks in the CPU cache, like a request that was computed. It
// returns how many of its tokens are there afterwards; a frozen worker stores none.
func (w *Worker) Store(tokens []int64) int64 {
	keys := w.Chunks(tokens)
	return w.tokens(keys[:w.serve(len(tokens), keys)])
}

// StoreKeys is like Store, for given keys and any location. It returns how many of the keys
// are there afterwards.
func (w *Worker) StoreKeys(location string, keys []lmcache.Key) int {
	if w.Frozen() {
		return 0
	}
	w.send.awaitCapacity()
	return w.store.put(location, keys)
}

// Evict drops chunks.
func (w *Worker) Evict(location string, keys []lmcache.Key) { w.store.remove(location, keys) }

// Holds returns the keys a location holds, ascending.
func (w *Worker) Holds(location string) []lmcache.Key { return w.store.keys(location) }

// Locations returns the locations that have been used.
func (w *Worker) Locations() []string { return w.store.names() }

// Lookup asks the controller which peer holds the keys.
func (w *Worker) Lookup(ctx context.Context, keys []lmcache.Key) (lmcache.P2PLayout, error) {
	m, err := w.requester.call(ctx,
		&lmcache.BatchedP2PLookupMsg{Hashes: keys, InstanceID: w.opts.Instance, WorkerID: w.opts.Rank})
	if err != nil {
		return lmcache.P2PLayout{}, err
	}
	ret, ok := m.(*lmcache.BatchedP2PLookupRetMsg)
	if !ok || len(ret.LayoutInfo) == 0 {
		return lmcache.P2PLayout{}, fmt.Errorf("peer lookup was answered with %s", m.Type())
	}
	return ret.LayoutInfo[0], nil
}

// Deregister queues a deregistration.
func (w *Worker) Deregister() {
	w.send.message(&lmcache.DeRegisterMsg{InstanceID: w.opts.Instance, WorkerID: w.opts.Rank, IP: w.opts.IP,
		Port: int64(w.port), Report: w.report()})
}

// Flush waits until everything queued has been passed to the socket, for at most limit, and
// reports whether it has.
func (w *Worker) Flush(limit time.Duration) bool { return w.send.flush(limit) }

// LoseNext makes the next n messages disappear, as a broken connection does.
func (w *Worker) LoseNext(n int) { w.send.loseNext(n) }

// Received returns the commands that the worker has received.
func (w *Worker) Received() []Command {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.received)
}

// Script replaces the answer to one type of command from now on; "*" stands for any type.
func (w *Worker) Script(messageType string, s Scripted) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.scripts == nil {
		w.scripts = make(map[string]Scripted)
	}
	w.scripts[messageType] = s
}

func (w *Worker) script(messageType string) (Scripted, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if s, ok := w.scripts[messageType]; ok {
		return s, true
	}
	s, ok := w.scripts["*"]
	return s, ok
}

// Instance and Rank are the worker's name, Port its command port, PeerInitURL its
// address for peers.
func (w *Worker) Instance() string     { return w.opts.Instance }
func (w *Worker) Rank() int64          { return w.opts.Rank }
func (w *Worker) Port() int            { return w.port }
func (w *Worker) PeerInitURL() *string { return w.peerURL }

// HeartbeatURL returns the address from the controller's answer to the registration.
func (w *Worker) HeartbeatURL() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.heartbeatURL
}

// Frozen reports whether a full sync prevents the worker from storing.
func (w *Worker) Frozen() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.frozen
}

// Stats returns the statistics.
func (w *Worker) Stats() Stats {
	sent := w.send.stats()
	w.mu.Lock()
	defer w.mu.Unlock()
	st := w.stats
	st.Sent = sent
	return st
}
