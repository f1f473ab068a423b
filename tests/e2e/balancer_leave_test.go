package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// The load of TestBalancer_Leave: each engine stores chunks, and has one client that sends commands.
	balancerEngines = 6
	storeInterval   = 10 * time.Millisecond
	chunksPerStore  = 2
	// slowCommand is the time that half of the engines take for a command. The leader lets go of such a request.
	slowCommand = 700 * time.Millisecond
)

// disruption is what the engines and clients behind the load balancer have noticed of a change of the cluster.
type disruption struct {
	lost     time.Duration  // the events that an average engine has lost, as the time in which it sends them
	commands map[string]int // by error code, or "ok"
}

// TestBalancer_Leave removes the replica that has all engines, as a leader and as a follower, and compares both with a
// transfer of leadership.
func TestBalancer_Leave(t *testing.T) {
	testutil.SkipUnlessLong(t)
	HAProxy(t)
	results := map[string]disruption{}
	for _, tt := range []struct {
		name, path string
		leads      bool
	}{
		{"transfer", "/admin/transfer", true},
		{"follower", "/admin/leave", false},
		{"leader", "/admin/leave", true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			results[tt.name] = measureDisruption(t, tt.path, tt.leads)
			t.Logf("lost %v of events; commands: %v", results[tt.name].lost, results[tt.name].commands)
		})
	}
	// Only the events in socket buffers are lost, but their number depends on the machine's load. A replica that is not
	// told of its removal accepts events for another 15 s with the tests' timeouts.
	const noise = time.Second
	if leader, follower := results["leader"].lost, results["follower"].lost; leader > follower+noise {
		t.Errorf("a leader's leave has lost %v of events, want no more than a follower's %v", leader, follower)
	}
	for _, role := range []string{"follower", "leader"} {
		for code, n := range results[role].commands {
			// A request can meet a connection that the replica is closing, as at any shutdown.
			wasInTransit := code == "replica_lost" && n <= balancerEngines
			if code != "ok" && results["transfer"].commands[code] == 0 && !wasInTransit {
				t.Errorf("a %s's leave has failed %d commands with %s, which a transfer has not", role, n, code)
			}
		}
	}
}

// measureDisruption starts a cluster with a load balancer, and sends an administrative request under load. The request
// concerns the replica that has the engines, which is the leader if leads is set.
func measureDisruption(t *testing.T, path string, leads bool) disruption {
	o := BalancerNetwork(t)
	c := StartCluster(t, 3,
		ClusterOptions{balancer: &o, Args: []string{"--monitor-port", "0", "--advertise-host", o.Host}})
	c.awaitLevel(registry.NewestLevel)
	lb := StartBalancer(t, o)
	for i := range o.Replicas {
		lb.AwaitState("workers", fmt.Sprintf("kv-%d", i+1), "UP")
	}
	load := startBalancerLoad(t, lb)
	home := c.Replicas()[lb.replicaWithWorkers(t)]
	Eventually(t, formTimeout, "the role of the engines' replica", func() error {
		leader, followers := c.Roles()
		if (leader == home) == leads {
			return nil
		}
		next := followers[max(0, slices.Index(followers, home))]
		status, body, err := c.Post(leader, "/admin/transfer", map[string]any{"node_id": c.nodeID(next)})
		return fmt.Errorf("a transfer has returned %d %s (%v)", status, body, err)
	})

	stop := load.run()
	defer stop()
	load.awaitCommands()
	if path == "/admin/leave" {
		request := map[string]any{"node_id": c.nodeID(home)}
		home.ExpectDown()
		c.mustPost(home, http.StatusOK, path, request)
		wantExit(t, home.AwaitExit(), home.Log(), codeRemoved, "removed")
		c.Forget(home)
	} else {
		c.mustPost(home, http.StatusOK, path, struct{}{})
	}
	load.awaitCommands()
	stop()
	return disruption{lost: load.lostEvents(c.Leader()), commands: load.commands}
}

func (c *Cluster) nodeID(r *Replica) string {
	c.t.Helper()
	status, err := c.Status(r)
	if err != nil {
		c.t.Fatal(err)
	}
	return status.NodeID
}

// replicaWithWorkers returns the index of the replica to which the load balancer sends the workers of this machine.
func (lb *Balancer) replicaWithWorkers(t *testing.T) int {
	t.Helper()
	const sessionsColumn = 4
	for i := range lb.Replicas {
		if open, err := lb.statistic("workers", fmt.Sprintf("kv-%d", i+1), sessionsColumn); err == nil && open != "0" {
			return i
		}
	}
	t.Fatal("no replica has a worker")
	return 0
}

// balancerLoad consists of engines and clients that know only the load balancer. The engines send no heartbeats and
// evict nothing, so every lost event is a missing key.
type balancerLoad struct {
	t        *testing.T
	balancer *Balancer
	engines  []*simworker.Worker

	mu        sync.Mutex
	commands  map[string]int // by error code, or "ok"
	completed [balancerEngines]int
}

func startBalancerLoad(t *testing.T, lb *Balancer) *balancerLoad {
	l := &balancerLoad{t: t, balancer: lb, commands: map[string]int{}}
	for i := range balancerEngines {
		w := engine(t, &Replica{Host: lb.Host, Ports: Ports{Pull: lb.Ports.Pull, Reply: lb.Ports.Reply}},
			simworker.Options{Instance: fmt.Sprint("engine-", i)})
		w.Store(prompt(0))
		w.Script("PinWorkerMsg", simworker.Scripted{Delay: time.Duration(i%2) * slowCommand})
		l.engines = append(l.engines, w)
	}
	return l
}

// run stores chunks and sends commands until stop, which waits for the commands in progress.
func (l *balancerLoad) run() (stop func()) {
	ctx, cancel := context.WithCancel(l.t.Context())
	var running sync.WaitGroup
	for i, w := range l.engines {
		running.Go(func() {
			for rng := rand.New(rand.NewPCG(uint64(i), 0)); tick(ctx, storeInterval); {
				w.StoreKeys(simworker.LocalCPU, randomKeys(rng, chunksPerStore))
			}
		})
		running.Go(func() {
			for tick(ctx, storeInterval) {
				code := l.pin(w)
				l.mu.Lock()
				l.commands[code]++
				l.completed[i]++
				l.mu.Unlock()
			}
		})
	}
	return func() {
		cancel()
		running.Wait()
	}
}

// pin sends one command, and returns "ok" or its error code.
func (l *balancerLoad) pin(w *simworker.Worker) string {
	body, _ := json.Marshal(map[string]any{"instance_id": w.Instance(), "location": "local_cpu", "tokens": prompt(0)})
	response := postAndNotify(l.t.Context(), l.balancer.URL("/pin"), body, func() {})
	var failure struct{ Code string }
	switch {
	case json.Unmarshal([]byte(response), &failure) == nil && failure.Code != "":
		l.t.Log(time.Now().UTC().Format(time.StampMilli), response)
		return failure.Code
	case strings.Contains(response, `"num_tokens":256`):
		return "ok"
	}
	return response
}

// awaitCommands waits until every client has completed three more commands.
func (l *balancerLoad) awaitCommands() {
	completed := func() [balancerEngines]int {
		l.mu.Lock()
		defer l.mu.Unlock()
		return l.completed
	}
	before := completed()
	Eventually(l.t, formTimeout, "further commands", func() error {
		for i, n := range completed() {
			if n < before[i]+3 {
				return fmt.Errorf("client %d has completed %d", i, n-before[i])
			}
		}
		return nil
	})
}

// lostEvents waits until no event is in flight, and returns the loss as in disruption.
func (l *balancerLoad) lostEvents(at *Replica) time.Duration {
	cl, missing, rng := newClient(l.t, at), 0, rand.New(rand.NewPCG(0, 1))
	for _, w := range l.engines {
		Eventually(l.t, readyTimeout, "the last event of "+w.String(), func() error {
			w.StoreKeys(markerLocation, randomKeys(rng, 1))
			views, err := cl.workers()
			if markers, _, _ := views[w.String()].at(markerLocation); err != nil || markers == 0 {
				return fmt.Errorf("it is not indexed (%v)", err)
			}
			keys, _, _ := views[w.String()].at(simworker.LocalCPU)
			missing += len(w.Holds(simworker.LocalCPU)) - keys
			return nil
		})
	}
	return time.Duration(missing) * storeInterval / (chunksPerStore * balancerEngines)
}
