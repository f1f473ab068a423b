package ingest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// The keys that each engine of a storm holds.
const (
	privateKeys = 40
	sharedKeys  = 10 // held by all engines, like a system prompt
)

// TestStorm tests that the server copes when a whole fleet needs a full sync at once, and when it then restarts at
// once. Other workers' events must still be applied, memory must stay bounded, and the index must end up exact.
//
//test:race nightly
func TestStorm(t *testing.T) {
	engines := 250
	if testutil.Long() {
		engines = 1000
	}
	s := newStorm(t, engines, 2, nil)
	s.heartbeatAll()
	s.syncAll()
	s.restartAll()
	s.finish()
	for _, p := range s.phases {
		if worst := p.quantile(1); worst > waitTimeout {
			t.Errorf("%s: maximum event latency = %v, want at most %v", p.name, worst, waitTimeout)
		}
	}
}

// BenchmarkStorm measures the event latency of uninvolved workers in each phase of TestStorm, with an in-memory log
// that takes 2 ms per entry, and with a single replica on disk.
func BenchmarkStorm(b *testing.B) {
	for _, name := range []string{"memory", "disk"} {
		b.Run(name, func(b *testing.B) {
			var onDisk func(*Options)
			if name == "disk" {
				onDisk = func(o *Options) { o.Submitter = startSingleNode(b, o.Submitter.(*memlog.Log).FSM) }
			}
			for b.Loop() {
				s := newStorm(b, 1000, 8, onDisk)
				s.measureBaseline(2 * time.Second)
				s.heartbeatAll()
				s.syncAll()
				s.restartAll()
				s.finish()
				for _, p := range s.phases[:len(s.phases)-1] {
					b.ReportMetric(float64(p.quantile(.99).Microseconds())/1000, p.name+"-p99-ms")
				}
			}
		})
	}
}

// startSingleNode starts a real cluster of one node, and waits until it is the leader.
func startSingleNode(t testing.TB, state *fsm.FSM) *cluster.Node {
	node := cluster.New()
	testutil.Must(t, node.Start(t.Context(),
		cluster.Options{DataDir: t.TempDir(), PeerAddr: "127.0.0.1:0", BootstrapExpect: 1, FSM: state}))
	t.Cleanup(func() { testutil.Must(t, node.Close(context.Background())) })
	eventually(t, "the node leads", func() bool { return node.Ready() == nil && node.IsLeader() })
	return node
}

// storm is a server with a large fleet, and a few observers that measure event latency.
type storm struct {
	*testServer
	clock   *fakeClock
	engines []*fakeEngine
	phases  []*phase
	current atomic.Pointer[phase]

	cancel         context.CancelFunc
	observers      sync.WaitGroup
	initialHeap    int64
	peakQueueBytes atomic.Int64
}

// phase is one stage of a storm, with the latencies that the observers measured during it.
type phase struct {
	name  string
	start time.Time
	took  time.Duration

	mu        sync.Mutex
	latencies []time.Duration
}

// quantile returns the q-quantile of the latencies.
func (p *phase) quantile(q float64) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.latencies) == 0 {
		return 0
	}
	slices.Sort(p.latencies)
	return p.latencies[min(int(q*float64(len(p.latencies))), len(p.latencies)-1)]
}

func newStorm(t testing.TB, engines, observers int, configure func(*Options)) *storm {
	s := &storm{clock: new(fakeClock)}
	s.testServer = startServer(t, func(o *Options) {
		o.Now = s.clock.now
		o.Logger = hclog.NewNullLogger()
		o.Submitter.(*memlog.Log).SetFault(func(context.Context, []byte) (apply bool, err error) {
			time.Sleep(2 * time.Millisecond) // a good disk's fsync
			return true, nil
		})
		if configure != nil {
			configure(o)
		}
	})
	testutil.Must(t, s.zctx.SetMaxSockets(4*engines))
	s.engines = s.newEngines(numberedNames("engine-", engines)...)
	s.initialHeap = testutil.LiveHeap()
	ctx, cancel := context.WithCancel(context.Background())
	s.cancel = cancel
	t.Cleanup(func() { cancel(); s.observers.Wait() })
	s.beginPhase("baseline")
	for i := range observers {
		o := newObserver(s, fmt.Sprint("observer-", i), registry.Key(i+1)<<40)
		s.observers.Go(func() { o.run(ctx) })
	}
	return s
}

func (s *storm) beginPhase(name string) {
	p := &phase{name: name, start: time.Now()}
	if old := s.current.Swap(p); old != nil {
		old.took = time.Since(old.start)
	}
	s.phases = append(s.phases, p)
}

// privateKey returns the nth key of the range that only this engine uses.
func privateKey(engine, n int) lmcache.Key {
	const keysPerEngine = 1000
	return lmcache.Key(engine*keysPerEngine + n)
}

// stormKeys returns an engine's private keys, which start at an offset, and the shared keys.
func stormKeys(engine, from int) (keys []lmcache.Key) {
	for k := range privateKeys {
		keys = append(keys, privateKey(engine, from+k))
	}
	for k := range sharedKeys {
		keys = append(keys, lmcache.Key(1<<30+k))
	}
	return keys
}

func (s *storm) measureBaseline(d time.Duration) { <-time.After(d) }

// heartbeatAll sends a heartbeat from every engine at once. They have full caches but are unknown, as if the controller
// had lost its state.
func (s *storm) heartbeatAll() {
	s.beginPhase("heartbeats")
	for i, e := range s.engines {
		for _, k := range stormKeys(i, 0) {
			e.held[k] = true
		}
		e.nextSeq, e.batchKeys = 1000, 20
		e.dealer.sendRequest(heartbeatMsg(e.name))
	}
	commands := 0
	for _, e := range s.engines {
		resp := e.dealer.receive()
		wantType(s.t, resp, "HeartbeatRetMsg")
		commands += len(resp.(*lmcache.HeartbeatRetMsg).Commands)
	}
	if limit := s.server.opts.MaxSyncs; commands > limit {
		s.t.Errorf("got %d sync commands, want at most %d", commands, limit)
	}
	if got := s.log.Registry().Totals().WantedWorkers; got != len(s.engines) {
		s.t.Errorf("got %d workers that need a sync, want %d", got, len(s.engines))
	}
}

// syncAll makes every engine lose an event, and then syncs them in groups of MaxSyncs.
func (s *storm) syncAll() {
	s.beginPhase("syncs")
	for i, e := range s.engines {
		e.loseEvents(lmcache.Evict, privateKey(i, 0))
		e.admit(privateKey(i, 500)) // This event reveals the gap.
	}
	for group := range slices.Chunk(s.engines, s.server.opts.MaxSyncs) {
		for _, e := range group {
			eventually(s.t, e.name+" is asked for a sync", func() bool {
				s.clock.advance(minSyncDuration)
				return e.heartbeatRequestsSync()
			})
		}
		for _, e := range group {
			e.syncNumber++
			batches := (len(e.held) + e.batchKeys - 1) / e.batchKeys
			e.dealer.sendRequest(e.startMsg(len(e.held), batches))
		}
		for _, e := range group {
			if resp, ok := e.dealer.receive().(*lmcache.FullSyncStartRetMsg); !ok || !resp.Accepted {
				s.t.Fatalf("%s: sync start = %+v, want it accepted", e.name, resp)
			}
			for i, keys := range slices.Collect(slices.Chunk(e.keys(), e.batchKeys)) {
				e.send(e.batchMsg(i, keys))
			}
			e.send(e.endMsg(len(e.held)))
			e.admit(1 << 31) // an event that races with the sync
		}
		for waiting := slices.Clone(group); len(waiting) > 0; {
			for _, e := range waiting {
				e.dealer.sendRequest(e.statusMsg())
			}
			waiting = slices.DeleteFunc(waiting, func(e *fakeEngine) bool {
				resp, ok := e.dealer.receive().(*lmcache.FullSyncStatusRetMsg)
				return ok && resp.CanExitFreeze
			})
		}
		s.peakQueueBytes.Store(max(s.peakQueueBytes.Load(), int64(s.server.Stats().QueueBytes)))
	}
	s.reportLiveness(s.t, s.clock)
	s.checkIndex("after the syncs")
}

// restartAll restarts all engines at once, while they have gaps and some are syncing, and refills their caches.
func (s *storm) restartAll() {
	s.beginPhase("restarts")
	for i, e := range s.engines {
		e.loseEvents(lmcache.Evict, privateKey(i, 1))
		e.admit(privateKey(i, 501))
	}
	s.engines[0].waitApplied()
	for _, e := range s.engines[:50] {
		s.clock.advance(minSyncDuration)
		if e.heartbeatRequestsSync() {
			if batches, accepted := e.startSync(); accepted {
				e.send(e.batchMsg(0, batches[0]))
			}
		}
	}
	if n := s.log.Registry().Totals().SyncingWorkers; n != s.server.opts.MaxSyncs {
		s.t.Errorf("got %d syncing workers, want %d", n, s.server.opts.MaxSyncs)
	}
	for _, e := range s.engines {
		e.dealer.sendRequest(registerMsg(e.name))
		clear(e.held)
		e.nextSeq = 0
	}
	for i, e := range s.engines {
		wantType(s.t, e.dealer.receive(), "RegisterRetMsg")
		e.admit(stormKeys(i, 600)...)
	}
	s.peakQueueBytes.Store(max(s.peakQueueBytes.Load(), int64(s.server.Stats().QueueBytes)))
	s.checkIndex("after all were restarted")
	for _, e := range s.engines {
		if e.heartbeatRequestsSync() {
			s.t.Fatalf("%s: got a sync command after its restart, want none", e.name)
		}
	}
}

// checkIndex checks that the registry matches what each engine holds.
func (s *storm) checkIndex(when string) {
	s.engines[0].waitApplied()
	reg := s.log.Registry()
	totals := reg.Totals()
	if totals.LossyStreams != 0 || totals.WantedWorkers != 0 || totals.SyncingWorkers != 0 {
		s.t.Errorf("%s: got %d lossy streams, %d needed syncs and %d running syncs, want none",
			when, totals.LossyStreams, totals.WantedWorkers, totals.SyncingWorkers)
	}
	holders := make(map[registry.Key]map[registry.StreamRef]bool)
	for _, e := range s.engines {
		if info, _ := reg.Worker(workerRef(e.name)); info.Keys != int64(len(e.held)) {
			s.t.Fatalf("%s: got %d keys for %s, want %d", when, info.Keys, e.name, len(e.held))
		}
		for k := range e.held {
			k := registry.Key(k)
			if holders[k] == nil {
				holders[k] = make(map[registry.StreamRef]bool)
			}
			holders[k][e.stream()] = true
		}
	}
	for k, want := range holders {
		got := reg.Holders(k)
		if len(got) != len(want) || slices.ContainsFunc(got, func(st registry.StreamRef) bool { return !want[st] }) {
			s.t.Fatalf("%s: Holders(%d) = %v, want %v", when, k, got, want)
		}
	}
}

// finish stops the observers, logs the measurements, and checks that memory was bounded and nothing was lost.
func (s *storm) finish() {
	s.beginPhase("over")
	s.cancel()
	s.observers.Wait()
	used := testutil.LiveHeap() - s.initialHeap
	st := s.server.Stats()
	for _, p := range s.phases[:len(s.phases)-1] {
		s.t.Logf("%-10s %5.1f s: %5d events, latency p50 %v, p99 %v, max %v",
			p.name, p.took.Seconds(), len(p.latencies), p.quantile(.5).Round(10*time.Microsecond),
			p.quantile(.99).Round(10*time.Microsecond), p.quantile(1).Round(10*time.Microsecond))
	}
	keys := s.log.Registry().Totals().Keys
	s.t.Logf("%d engines, %d keys, %d log entries, heap growth %d KiB, peak queue %d KiB",
		len(s.engines), keys, s.log.Len(), used>>10, s.peakQueueBytes.Load()>>10)
	s.t.Logf("%d syncs requested, %d late responses, blocked %d times", st.SyncsRequested, st.LateResponses, st.Blocked)
	if used > 64<<20 {
		s.t.Errorf("heap growth = %d MiB, want at most 64", used>>20)
	}
	if st.LostRecords+st.UndeliveredReplies+st.Rejected[RejectedQueueFull] > 0 || st.QueueBytes > st.QueueMaxBytes {
		s.t.Errorf("stats = %+v, want no losses or rejections, and the queue within its limit", st)
	}
}

// observer is a worker that is not part of the storm. It sends one event after the other and
// measures how long each takes to become visible.
type observer struct {
	storm *storm
	name  string
	sock  *zmq.Socket
	key   registry.Key
	seq   int64
}

func newObserver(s *storm, name string, first registry.Key) *observer {
	s.register(name)
	c := s.dialPull()
	return &observer{storm: s, name: name, sock: c.sock, key: first}
}

// run sends events and records their latencies until ctx ends.
func (o *observer) run(ctx context.Context) {
	poll := time.NewTicker(300 * time.Microsecond)
	defer poll.Stop()
	for ctx.Err() == nil {
		p, start := o.storm.current.Load(), time.Now()
		o.key++
		o.storm.engines[0].sent.Add(1) // All senders share this counter.
		event := admitMsg(o.name, registry.CPULocation, o.seq, lmcache.Key(o.key))
		if _, err := o.sock.SendMessage(lmcache.Append(nil, event)); err != nil {
			o.storm.t.Errorf("%s: %v", o.name, err)
			return
		}
		o.seq++
		for len(o.storm.log.Registry().Holders(o.key)) == 0 {
			select {
			case <-poll.C:
			case <-ctx.Done():
				return
			}
		}
		p.mu.Lock()
		p.latencies = append(p.latencies, time.Since(start))
		p.mu.Unlock()
		select {
		case <-time.After(3 * time.Millisecond):
		case <-ctx.Done():
		}
	}
}
