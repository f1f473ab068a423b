package e2e

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// long selects the form of the cluster tests that runs before a release: more load, for
// longer.
var long = flag.Bool("e2e.long", false,
	"the long form of the cluster tests: each injects its fault several times, under a longer load")

var longRounds = flag.Int("e2e.rounds", 5, "how many times the long form injects each fault")

// workerCapacity is how many chunks a worker holds in each location.
const workerCapacity = 2000

// rates are the rates that a load tries to reach.
type rates struct {
	admits   float64 // per second, over all workers; once they are full, each admit evicts a chunk
	lookups  float64 // per second, on every replica
	commands float64 // per second, through any replica
}

// fullRates are the rates that a cluster must reach. The race detector makes everything
// many times slower, including the workers and clients, so runs with it use lower rates,
// and only report what they reached.
func fullRates() rates {
	if raceEnabled {
		return slowRates
	}
	return rates{admits: 50_000, lookups: 200, commands: 20}
}

var slowRates = rates{admits: 8_000, lookups: 100, commands: 20}

// clusterLoad is the load on a cluster while faults are injected. The ranks of every
// instance are at different replicas. Its fleets:
//
//	churn  stores and evicts at the target rate in LocalCPUBackend, and stores prompts for
//	       lookups in LocalDiskBackend, where nothing evicts them
//	cmd    receives commands: clear, pin, move
//	regs   stores and evicts the registers (history_test.go), one worker at each replica
//	idle   holds a few chunks and only sends heartbeats
//
// It continues until stop, whatever happens to the replicas.
type clusterLoad struct {
	t           *testing.T
	c           *Cluster
	name        string
	seed        uint64
	target      rates
	busyMachine bool // in the long form: other processes load the machine, so rates are not checked

	clients []*client // one for each initial replica
	starts  []int     // each replica's Starts before the load
	markers uint64    // how many markers each worker has stored
	zctx    *zmq.Context
	churn   *simworker.Fleet
	cmd     *simworker.Fleet
	regs    *simworker.Fleet
	idle    *simworker.Fleet
	homes   map[string]int // index of each worker's replica
	prompts *prompts

	registers      *history
	commandHistory *history

	running                  sync.WaitGroup
	stopStores, stopRequests context.CancelFunc
	began, ended             time.Time
	admits                   atomic.Int64
	lookups                  []lookupLatencies // by replica
	reads, readFailures      atomic.Int64      // of registers and events
	hits                     atomic.Int64      // register reads that found at least one chunk

	mu         sync.Mutex
	current    []register // the register that each worker in regs is writing
	commands   []*sentCommand
	latencies  []commandLatency
	commandIDs []string // IDs of the commands that readEvents may request
	registered []registration
	errs       []error // from background goroutines, reported at the end
}

// startClusterLoad starts the fleets and sends the first events of every stream, because
// sequence numbers do not show whether its first events were lost. It waits until all replicas show
// these events, and then starts the load.
func startClusterLoad(t *testing.T, c *Cluster, want rates) *clusterLoad {
	t.Helper()
	l := &clusterLoad{t: t, c: c, name: "load", seed: uint64(time.Now().UnixNano()), target: want,
		homes: map[string]int{}, registers: newHistory(), commandHistory: newHistory()}
	t.Logf("seed %d", l.seed)
	if *long {
		used := cpuUtilization(t)
		l.busyMachine = used > 0.2
		t.Logf("%.0f%% CPU utilization before the load starts", 100*used)
	}
	for _, r := range c.replicas {
		l.clients = append(l.clients, newClient(t, r))
		l.starts = append(l.starts, r.Starts())
	}
	n := len(l.clients)
	l.lookups = make([]lookupLatencies, n)
	l.prompts = newPrompts(t, n)
	zctx, err := zmq.NewContext()
	if err != nil {
		t.Fatal(err)
	}
	l.zctx = zctx
	l.churn = l.fleet("churn", 2*n, 2, 1)
	l.cmd = l.fleet("cmd", 3, 1, 100)
	l.regs = l.fleet("regs", n, 1, 200)
	l.idle = l.fleet("idle", n, 2, 300)
	t.Cleanup(l.stopFleets)
	rng := l.random(0)
	for _, w := range l.workers() {
		w.StoreKeys(simworker.LocalCPU, randomKeys(rng, 200))
		w.StoreKeys(simworker.LocalDisk, randomKeys(rng, 5))
	}
	for range 20 {
		l.storePrompt(rng)
	}
	l.awaitIndexed("the fleets' first events")
	for i, cl := range l.clients {
		epoch, _ := cl.r.Epoch()
		for _, p := range l.prompts.all() {
			l.prompts.found(p, i, epoch)
		}
	}
	l.completeOneCommand()
	l.start()
	Eventually(t, readyTimeout, "the first results of the load", l.checkStarted)
	return l
}

// completeOneCommand runs a command before the load, under which all of them can time out on a busy machine.
func (l *clusterLoad) completeOneCommand() {
	rng, n := l.random(6), 1_000_000 // above the numbers of commandLoop
	Eventually(l.t, readyTimeout, "a first command", func() error {
		n++
		s := l.newCommand(rng, n)
		l.runCommand(l.t.Context(), s, rng)
		if s.state != "done" {
			return fmt.Errorf("%s %s is %q", s.path, s.id, s.state)
		}
		return nil
	})
}

// checkStarted returns an error until each of the other operations has succeeded once. A short test on a busy machine
// could otherwise end before that.
func (l *clusterLoad) checkStarted() error {
	l.mu.Lock()
	counts := []int{len(l.registered), int(l.hits.Load())}
	l.mu.Unlock()
	for i := range l.lookups {
		l.lookups[i].mu.Lock()
		counts = append(counts, len(l.lookups[i].took))
		l.lookups[i].mu.Unlock()
	}
	if slices.Contains(counts, 0) {
		return fmt.Errorf("got %v registrations, hits and lookups per replica", counts)
	}
	return nil
}

// cpuUtilization measures the machine's CPU utilization for one second, from 0 to 1.
func cpuUtilization(t *testing.T) float64 {
	t.Helper()
	count := func() (busy, all float64) {
		b, err := os.ReadFile("/proc/stat")
		if err != nil {
			t.Logf("cannot measure the CPU utilization: %v", err)
			return 0, 0
		}
		first, _, _ := strings.Cut(string(b), "\n")
		for i, text := range strings.Fields(first)[1:9] { // user, nice, system, idle, iowait, irq, softirq, steal
			n, err := strconv.ParseFloat(text, 64)
			if err != nil {
				t.Fatal(err)
			}
			all += n
			if i != 3 && i != 4 {
				busy += n
			}
		}
		return busy, all
	}
	busy, all := count()
	<-time.After(time.Second)
	busyNow, allNow := count()
	return (busyNow - busy) / max(1, allNow-all)
}

// random returns a random source that depends on the load's seed. use is an arbitrary number that gives each caller a
// sequence of its own.
func (l *clusterLoad) random(use uint64) *rand.Rand { return rand.New(rand.NewPCG(l.seed, use)) }

// fleet starts workers, the i-th at replica i modulo their number.
func (l *clusterLoad) fleet(kind string, instances, ranks int, seed uint64) *simworker.Fleet {
	l.t.Helper()
	o := simworker.FleetOptions{
		Instances: instances, Ranks: ranks, Seed: l.seed + seed, Name: l.name + "-" + kind + "-", Parallel: 8,
		Worker: simworker.Options{
			IP: l.c.Host(), ChunkSize: testChunkSize, Capacity: workerCapacity, MaxQueued: 100_000,
			HeartbeatInterval: 200 * time.Millisecond, HeartbeatDelay: 20 * time.Millisecond,
			ResponseTimeout: 2 * time.Second, RegisterTimeout: readyTimeout,
			Sync: simworker.SyncOptions{Delay: -1, Poll: 20 * time.Millisecond, Pause: -1, Retry: 50 * time.Millisecond,
				Starts: 100, Polls: 10_000},
		},
	}
	for _, cl := range l.clients {
		o.Endpoints = append(o.Endpoints, simworker.Endpoint{Pull: cl.r.PullAddr(), Reply: cl.r.ReplyAddr()})
	}
	f, err := simworker.NewFleet(o)
	if err == nil {
		err = f.Start(l.t.Context())
	}
	if err != nil {
		l.t.Fatalf("start fleet %s: %v", kind, err)
	}
	for i, w := range f.Workers() {
		l.homes[w.String()] = i % len(l.clients)
	}
	return f
}

func (l *clusterLoad) fleets() []*simworker.Fleet {
	return []*simworker.Fleet{l.churn, l.cmd, l.regs, l.idle}
}

func (l *clusterLoad) workers() (all []*simworker.Worker) {
	for _, f := range l.fleets() {
		all = append(all, f.Workers()...)
	}
	return all
}

// stopFleets stops the load and its workers. It may be called twice.
func (l *clusterLoad) stopFleets() {
	l.t.Helper()
	l.stop()
	if l.zctx == nil {
		return
	}
	for _, f := range l.fleets() {
		if f == nil { // an earlier fleet failed to start
			continue
		}
		for _, w := range f.Workers() {
			if err := w.Kill(); err != nil {
				l.t.Error(err)
			}
		}
		if err := f.Stop(); err != nil {
			l.t.Error(err)
		}
	}
	if err := l.zctx.Term(); err != nil {
		l.t.Error(err)
	}
	l.zctx = nil
}

// start starts everything that runs until stop.
func (l *clusterLoad) start() {
	storing, endStore := context.WithCancel(context.Background())
	requesting, endAsk := context.WithCancel(context.Background())
	l.stopStores, l.stopRequests = endStore, endAsk
	l.began = time.Now()
	for i, w := range l.churn.Workers() {
		l.running.Go(func() { l.storeLoop(storing, w, uint64(i)) })
	}
	l.startRegisters(storing, requesting)
	l.running.Go(func() { l.promptLoop(requesting) })
	for i := range l.clients {
		l.running.Go(func() { l.lookupLoop(requesting, i) })
		l.running.Go(func() { l.digestLoop(requesting, i) })
	}
	l.running.Go(func() { l.commandLoop(requesting) })
	for i := range 2 {
		l.running.Go(func() { l.readEvents(requesting, i) })
	}
	l.running.Go(func() { l.registerLoop(requesting) })
}

// stop ends the load and waits for commands in progress. The fleets remain.
func (l *clusterLoad) stop() {
	if l.stopStores == nil {
		return
	}
	l.stopRequests()
	l.stopStores()
	l.running.Wait()
	if l.ended.IsZero() {
		l.ended = time.Now()
	}
}

// recordError records an error that a goroutine has found.
func (l *clusterLoad) recordError(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.errs) < 100 {
		l.errs = append(l.errs, fmt.Errorf("after %s: %w", time.Since(l.began).Round(time.Millisecond), err))
	}
}

// pickLive returns a random replica that is expected to respond, and its epoch.
func (l *clusterLoad) pickLive(rng *rand.Rand) (i int, epoch uint64, ok bool) {
	for range 20 {
		i = rng.IntN(len(l.clients))
		if epoch, ok = l.clients[i].r.Epoch(); ok {
			return i, epoch, true
		}
	}
	return 0, 0, false
}

// wentDown reports whether replica i has left the given epoch, in which case a request from that
// epoch may have failed.
func (l *clusterLoad) wentDown(i int, epoch uint64) bool {
	now, _ := l.clients[i].r.Epoch()
	return now != epoch
}

// storeLoop admits chunks on one worker at its share of the rate; the worker evicts what
// exceeds its capacity.
func (l *clusterLoad) storeLoop(ctx context.Context, w *simworker.Worker, seed uint64) {
	rng := l.random(1000 + seed)
	share := l.target.admits / float64(len(l.churn.Workers()))
	done, began := 0.0, time.Now()
	for tick(ctx, 10*time.Millisecond) {
		due := share*time.Since(began).Seconds() - done
		n := min(int(due), int(share/10)+1) // a backlog of more than 100 ms is dropped
		if n <= 0 {
			continue
		}
		l.admits.Add(int64(w.StoreKeys(simworker.LocalCPU, randomKeys(rng, n)))) // none while it is frozen
		done += max(float64(n), due-share/10)                                    // A dropped backlog counts as done.
	}
}

// growLog stores chunks until every live replica has truncated its log, so that an empty
// replica cannot catch up from entries alone. The number of entries kept behind a snapshot
// is adjusted every second, so one round may not be enough.
func (l *clusterLoad) growLog() {
	l.t.Helper()
	rng := l.random(8)
	err := Poll(2*time.Minute, func() error {
		for range 20 {
			for _, w := range l.churn.Workers() {
				w.StoreKeys(simworker.LocalCPU, randomKeys(rng, 1000))
			}
		}
		if !l.churn.Flush(60 * time.Second) {
			return errors.New("the admits that grow the log were not sent within 60s")
		}
		for _, cl := range l.clients {
			l.c.mustPost(cl.r, http.StatusOK, "/admin/snapshot", nil)
			if !strings.Contains(cl.r.Log(), "compacting logs") {
				return fmt.Errorf("the log of the replica on %s has not been truncated", cl.r.PeerAddr())
			}
		}
		return nil
	})
	if err != nil {
		l.t.Fatal(err)
	}
}

// registerLoop lets new workers register one after the other, at any live replica, and
// disappear without deregistering.
func (l *clusterLoad) registerLoop(ctx context.Context) {
	rng := l.random(2)
	for n := 0; tick(ctx, 100*time.Millisecond); n++ {
		i, epoch, ok := l.pickLive(rng)
		if !ok {
			continue
		}
		r := l.clients[i].r
		// Real workers give up permanently after 30 s without a response. A busy machine may need longer.
		w, err := simworker.New(simworker.Options{Instance: fmt.Sprintf("%s-reg-%d", l.name, n), Pull: r.PullAddr(),
			Reply: r.ReplyAddr(),
			IP:    l.c.Host(), ResponseTimeout: exitTimeout, Context: l.zctx})
		if err != nil {
			l.recordError(err)
			return
		}
		giveUp, cancel := context.WithCancel(context.Background())
		stopWatch := l.whenDown(i, epoch, cancel)
		err = w.Start(giveUp)
		stopWatch()
		cancel()
		switch {
		case err != nil && l.wentDown(i, epoch):
			continue
		case err != nil:
			l.recordError(fmt.Errorf("a registration at live replica %d: %w", i, err))
			continue
		case w.HeartbeatURL() == "":
			l.recordError(fmt.Errorf("worker %s received no heartbeat address", w))
		}
		if err := w.Kill(); err != nil {
			l.recordError(err)
			return
		}
		if reservePort(l.t, l.c.Host(), w.Port()) {
			l.mu.Lock()
			l.registered = append(l.registered, registration{w.Instance(), w.Port()})
			l.mu.Unlock()
		}
	}
}

// whenDown calls f when a replica's epoch ends, until the returned function is called.
func (l *clusterLoad) whenDown(i int, epoch uint64, f func()) (stop func()) {
	watching, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { // exits on stop, or when the epoch ends
		defer close(done)
		for tick(watching, 20*time.Millisecond) {
			if l.wentDown(i, epoch) {
				f()
				return
			}
		}
	}()
	return func() {
		cancel()
		<-done
	}
}

// digestLoop collects digests under load: any two of the same index must be equal.
func (l *clusterLoad) digestLoop(ctx context.Context, i int) {
	for tick(ctx, 50*time.Millisecond) {
		epoch, live := l.clients[i].r.Epoch()
		if !live {
			continue
		}
		if _, err := l.c.Digest(l.clients[i].r, 0); err != nil && !l.wentDown(i, epoch) {
			l.recordError(fmt.Errorf("digest of live replica %d: %w", i, err))
		}
	}
}

// restarted reports whether a replica has been restarted since the load began, which loses
// everything in flight to it.
func (l *clusterLoad) restarted(i int) bool { return l.clients[i].r.Starts() != l.starts[i] }

// markerLocation is where a worker stores a marker chunk after its other events. In the other locations, a full
// worker evicts a chunk for each that it stores, so the count does not show whether its last events have arrived.
const markerLocation = "Marker"

// awaitIndexed waits until nothing is in flight: no worker has anything left to send,
// and all live replicas show what the workers hold.
func (l *clusterLoad) awaitIndexed(what string) {
	l.t.Helper()
	l.markers++
	rng := l.random(20_000 + l.markers)
	for _, w := range l.workers() {
		storeOne(l.t, w, markerLocation, rng)
	}
	for _, f := range l.fleets() {
		if !f.Flush(60 * time.Second) {
			l.t.Fatalf("%s: not handed to the sockets within 60s", what)
		}
	}
	for i, cl := range l.clients {
		if _, live := cl.r.Epoch(); !live {
			continue
		}
		Eventually(l.t, readyTimeout, fmt.Sprintf("%s, on replica %d", what, i), func() error {
			views, err := cl.workers()
			if err != nil {
				return err
			}
			for _, w := range l.workers() {
				if err := compareChunkCounts(w, views[w.String()]); err != nil {
					return err
				}
			}
			return nil
		})
	}
}

// chunksOf returns the keys of a prompt.
func (l *clusterLoad) chunksOf(tokens []int64) []lmcache.Key { return l.prompts.chunks(tokens) }
