package reports

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	heartbeatInterval = 10 * time.Second
	maxResponseBytes  = 4 << 20 // of the peer port
)

// testCluster is a set of collectors that share a registry, in virtual time.
type testCluster struct {
	t   *testing.T
	reg *registry.Registry

	mu          sync.Mutex
	replicas    map[string]*testReplica
	connections map[string]int // for cache events, by replica
	silent      string         // the replica whose machine does not respond
}

type testReplica struct {
	*Collector
	cluster *testCluster
	id      string
	stop    context.CancelFunc
	handler http.Handler
}

func withCluster(t *testing.T, test func(*testing.T, *testCluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := &testCluster{t: t, reg: registry.New(registry.Options{}), replicas: map[string]*testReplica{},
			connections: map[string]int{"n1": 1, "n2": 1, "n3": 1}}
		for _, id := range []string{"n1", "n2", "n3"} {
			c.start(id)
		}
		test(t, c)
	})
}

// start starts a replica, or restarts it without its state.
func (c *testCluster) start(id string) {
	c.kill(id)
	ctx, stop := context.WithCancel(c.t.Context())
	r := &testReplica{cluster: c, id: id, stop: stop}
	r.Collector = New(Options{Members: r, Registry: func() *registry.Registry { return c.reg },
		IsCurrent: func() bool { return true }, EventConnections: func() int {
			c.mu.Lock()
			defer c.mu.Unlock()
			return c.connections[id]
		}})
	r.handler = r.PeerHandler()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.replicas[id] = r
	go r.Serve(ctx)
}

func (c *testCluster) kill(id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r := c.replicas[id]; r != nil {
		r.stop()
		delete(c.replicas, id)
	}
}

// setReachable cuts a replica off from the requests of the others, or reconnects it.
func (c *testCluster) setReachable(r *testReplica, isReachable bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if delete(c.replicas, r.id); isReachable {
		c.replicas[r.id] = r
	}
}

func (c *testCluster) replica(id string) *testReplica {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.replicas[id]
}

func (r *testReplica) OtherMembers() []string {
	return slices.DeleteFunc([]string{"n1", "n2", "n3"}, func(id string) bool { return id == r.id })
}

func (r *testReplica) CallMember(ctx context.Context, id, path string, body []byte) ([]byte, error) {
	r.cluster.mu.Lock()
	isSilent := id == r.cluster.silent
	r.cluster.mu.Unlock()
	if isSilent {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	other := r.cluster.replica(id)
	if other == nil {
		return nil, errors.New("unreachable")
	}
	response := httptest.NewRecorder()
	other.handler.ServeHTTP(response, httptest.NewRequest(http.MethodPost, path, bytes.NewReader(body)))
	if response.Code != http.StatusOK || response.Body.Len() > maxResponseBytes {
		return nil, fmt.Errorf("status %d: %.100s", response.Code, response.Body)
	}
	return response.Body.Bytes(), nil
}

// testEngine is the first rank of one engine process.
type testEngine struct {
	ref     registry.WorkerRef
	started time.Time
	usage   pluginwire.Usage
	kind    string
}

func (c *testCluster) startEngine(name string) *testEngine {
	e := &testEngine{ref: registry.WorkerRef{Instance: name}, started: time.Now()}
	c.reg.Register(registry.Registration{WorkerRef: e.ref, IP: name, Port: 1,
		At: registry.Micros(time.Now().UnixMicro())})
	return e
}

func (e *testEngine) report() pluginwire.Report {
	return pluginwire.Report{Run: uint64(e.started.UnixNano()), UptimeMs: time.Since(e.started).Milliseconds(),
		Usage: new(e.usage), Kind: e.kind}
}

// run lets each engine serve the same traffic before each of its heartbeats, which go to n1.
func (c *testCluster) run(d time.Duration, traffic pluginwire.Usage, engines ...*testEngine) {
	for range d / heartbeatInterval {
		time.Sleep(heartbeatInterval)
		for _, e := range engines {
			e.usage = e.usage.Plus(traffic)
			c.replica("n1").Receive(e.ref, e.report())
		}
	}
}

func settle() {
	time.Sleep(2 * exchangeInterval)
	synctest.Wait()
}

func wantRate(t *testing.T, what string, got *float64, want float64) {
	t.Helper()
	if got == nil {
		t.Errorf("%s: got unknown, want %v", what, want)
	} else if math.Abs(*got-want) > 0.001 {
		t.Errorf("%s: got %v, want %v", what, *got, want)
	}
}

// Heartbeats go to any replica, and are lost, repeated and delayed, while replicas and engines restart.
func TestCollector_EveryReplicaCountsEachTokenOnce(t *testing.T) {
	for seed := range uint64(5) {
		withCluster(t, func(t *testing.T, c *testCluster) {
			rng := rand.New(rand.NewPCG(seed, 0))
			anyReplica := func() string { return fmt.Sprint("n", 1+rng.IntN(3)) }
			engines := []*testEngine{c.startEngine("a"), c.startEngine("b")}
			var want pluginwire.Usage
			var sent []envelope
			for range 100 {
				time.Sleep(heartbeatInterval)
				for _, e := range engines {
					traffic := pluginwire.Usage{Requests: 1, VLLM: rng.Uint64N(99), LMCache: rng.Uint64N(99),
						Peer: rng.Uint64N(99), Computed: rng.Uint64N(99)}
					e.usage, want = e.usage.Plus(traffic), want.Plus(traffic)
					sent = append(sent, envelope{e.ref, e.report()})
					if rng.IntN(5) > 0 {
						c.replica(anyReplica()).Receive(e.ref, e.report())
					}
				}
				late := sent[max(len(sent)-1-rng.IntN(10), 0)]
				c.replica(anyReplica()).Receive(late.Worker, late.Report)
				switch i := rng.IntN(20); {
				case i < len(engines):
					c.replica(anyReplica()).Receive(engines[i].ref, engines[i].report()) // its deregistration
					engines[i] = c.startEngine(engines[i].ref.Instance)
				case i == 19:
					c.start(anyReplica())
				}
			}
			c.run(heartbeatInterval, pluginwire.Usage{}, engines...)
			settle()
			for _, id := range slices.Sorted(maps.Keys(c.replicas)) {
				if got := c.replica(id).Fleet(nil).Total; got != countsOf(want).tokens() {
					t.Errorf("seed %d, %s: got %+v, want %+v", seed, id, got, want)
				}
			}
		})
	}
}

func TestCollector_RatesCoverTheWindow(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		a, idle := c.startEngine("a"), c.startEngine("idle")
		c.startEngine("without-plugin")
		c.run(10*time.Minute, pluginwire.Usage{Requests: 1, Computed: 100}, a)
		c.run(hitrate.Window, pluginwire.Usage{Requests: 1, VLLM: 10, LMCache: 50, Peer: 15, Computed: 25, Evicted: 5,
			Evictions: 2, EvictionAgeMs: 80_000}, a)
		c.run(heartbeatInterval, pluginwire.Usage{}, idle)
		c.start("n3")
		settle()

		for _, id := range []string{"n1", "n2", "n3"} {
			r := c.replica(id)
			fleet := r.Fleet(c.reg.Instances())
			wantRate(t, id+": served", fleet.Served, 0.75)
			wantRate(t, id+": vLLM", fleet.VLLM, 0.10)
			wantRate(t, id+": LMCache", fleet.LMCache, 0.50)
			wantRate(t, id+": peers", fleet.Peer, 0.15)
			wantRate(t, id+": evicted", fleet.Evicted, 0.05)
			wantRate(t, id+": last minute", r.LastMinute().Served, 0.75)
			wantRate(t, id+": engine a", r.Engine("a").Served, 0.75)
			wantRate(t, id+": eviction age", r.Engine("a").EvictionAge, 40)
			if fleet.Measured != 2 || fleet.Unknown != 1 {
				t.Errorf("%s: got %d measured and %d unknown engines, want 2 and 1", id, fleet.Measured, fleet.Unknown)
			}
			if got := r.Engine("idle"); got == nil || got.Served != nil {
				t.Errorf("%s: got %+v for an idle engine, want figures without a rate", id, got)
			}
			if got := r.Engine("without-plugin"); got != nil {
				t.Errorf("%s: got %+v for an engine without reports, want nil", id, got)
			}
		}
	})
}

// After all replicas have restarted, an engine's past is not mistaken for recent traffic.
func TestCollector_SkipsThePastOfAnOldRun(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		a := c.startEngine("a")
		c.run(time.Hour, pluginwire.Usage{Requests: 1, LMCache: 100}, a)
		for _, restart := range []func(string){c.kill, c.start} {
			restart("n1")
			restart("n2")
			restart("n3")
		}
		c.run(3*heartbeatInterval, pluginwire.Usage{Requests: 1, LMCache: 20, Computed: 80}, a)
		settle()
		fleet := c.replica("n1").Fleet(nil)
		wantRate(t, "served", fleet.Served, 0.2)
		if want := (hitrate.EngineTokens{LMCache: 40, Computed: 160}); fleet.Total != want {
			t.Errorf("got the totals %+v, want %+v", fleet.Total, want)
		}
	})
}

func TestCollector_ForgetsSilentEngines(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		c.run(time.Minute, pluginwire.Usage{Requests: 1, LMCache: 100}, c.startEngine("a"))
		time.Sleep(hitrate.Lookback + retention)
		synctest.Wait()
		r := c.replica("n2")
		r.lock()
		defer r.mu.Unlock()
		if n := len(r.ledger.Runs) + len(r.ledger.Engines) + len(r.ledger.Fleet.Samples) + len(r.watches) +
			len(r.comparer.engines); n > 0 {
			t.Errorf("got %d entries, want none", n)
		}
	})
}

func TestCollector_IsUnconnectedOnlyIfAllReplicasAre(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		check := func(when string, want bool) {
			t.Helper()
			time.Sleep(2 * StallTime)
			synctest.Wait()
			if got := c.replica("n1").Unconnected() >= StallTime; got != want {
				t.Errorf("%s: got %t, want %t", when, got, want)
			}
		}
		clear(c.connections)
		check("without workers", false)
		c.startEngine("a")
		check("with a worker", true)
		c.kill("n3")
		check("while a replica does not respond", false)
		c.connections["n3"] = 1
		c.start("n3")
		check("while another replica has a connection", false)
	})
}
