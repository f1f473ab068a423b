package e2e

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// requestsPerReport is fixed, so that the size of a report does not depend on the machine's speed.
const requestsPerReport = 2

// fleetShape describes simulated MP servers with a disk each, and their traffic.
type fleetShape struct {
	servers, ranks int
	requests       []tracedRequest
	kvEvents       bool // the replicas also publish KV events, which a router follows
}

// tracedFleet is a running fleetShape.
type tracedFleet struct {
	*simserver.Fleet
	fleetShape
	t      testing.TB
	served []int  // requests, by server
	seed   uint64 // of the prompts
}

func startTracedFleet(t testing.TB, shape fleetShape, coordinatorOf func(server int) string) *tracedFleet {
	fleet, err := simserver.NewFleet(simserver.FleetOptions{
		Servers: shape.servers,
		Server: simserver.Options{Model: traceModel, Ranks: shape.ranks, Key: securedAPIKey, RetainLookups: true,
			EvictionInterval: -1, Flush: time.Hour, Patience: time.Hour},
		Configure: func(i int, o *simserver.Options) {
			o.Coordinators, o.Capacity, o.Peers = []string{coordinatorOf(i)}, l1Capacity(shape.requests, i), nil
		},
	})
	if err == nil {
		err = fleet.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = fleet.Stop() }) // The deregistrations do not matter.
	return &tracedFleet{Fleet: fleet, fleetShape: shape, t: t, served: make([]int, shape.servers)}
}

// inParallel calls do for each request. It keeps the order of each server's requests.
func inParallel(requests []tracedRequest, do func(i int, r tracedRequest)) {
	const workers = 4
	var running sync.WaitGroup
	for worker := range workers {
		running.Go(func() {
			for i, r := range requests {
				if r.server%workers == worker {
					do(i, r)
				}
			}
		})
	}
	running.Wait()
}

func (f *tracedFleet) serve(r tracedRequest) {
	f.Server(r.server).Serve(r.prompt(f.seed))
	f.served[r.server]++
	if f.served[r.server]%requestsPerReport == 0 {
		f.Server(r.server).Report(f.t.Context())
	}
}

// replay serves the requests, and reports all of their events.
func (f *tracedFleet) replay(requests []tracedRequest) {
	inParallel(requests, func(_ int, r tracedRequest) { f.serve(r) })
	f.flush()
}

func (f *tracedFleet) flush() {
	for i := range f.servers {
		f.Server(i).Report(f.t.Context())
	}
	if lost := f.Stats().Lost; lost > 0 {
		f.t.Errorf("the servers have dropped %d events", lost)
	}
}

// deployment is the recommended setup: three secured replicas, and an agent for each MP server.
type deployment struct {
	*tracedFleet
	replicas []*Replica // the leader is last
	agents   []*agentProcess
	link     meteredLink // from the agents to the replicas
	router   *http.Client
	events   *eventCounter // nil without KV events
}

func startDeployment(t testing.TB, binary string, shape fleetShape) *deployment {
	secured := newSecurity(t)
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true, Binary: binary, security: secured,
		Args: []string{"--instance-timeout", "3600", "--raft-multiplier", "5"}})
	d := &deployment{router: secured.client(readyTimeout, &http.Transport{IdleConnTimeout: idleConnTimeout})}
	t.Cleanup(d.router.CloseIdleConnections)
	if shape.kvEvents {
		endpoints := map[*Replica][]string{}
		for _, r := range c.LeaderLast() { // The replicas share an address, so each needs its own ports.
			var mapFile string
			mapFile, endpoints[r] = writeEventsMap(t, shape.servers)
			r.Terminate()
			r.Restart(slices.Concat(r.opts.Args, []string{"--kv-events-map", mapFile})...)
		}
		d.events = countEvents(t, endpoints[c.Leader()])
	}
	d.replicas = c.LeaderLast()
	var urls []string
	for _, r := range d.replicas {
		urls = append(urls, "https://"+d.link.forward(t, r.address(r.Ports.REST)))
	}
	d.tracedFleet = startTracedFleet(t, shape, func(i int) string {
		agent := newAgentProcess(t, urls[i%len(urls)], secured.agentEnv...)
		agent.binary = binary
		agent.start()
		d.agents = append(d.agents, agent)
		return agent.url
	})
	return d
}

// queuedBytes returns the size of the agents' queues. It reads their directories, which costs the agents nothing.
func (d *deployment) queuedBytes() (total int64) {
	for _, a := range d.agents {
		files, _ := filepath.Glob(filepath.Join(filepath.Dir(a.logPath), "data", "events", "*"))
		for _, file := range files {
			total += directorySize(file)
		}
	}
	return total
}

// settle waits until every replica, and the router, knows what the servers hold.
func (d *deployment) settle() {
	Eventually(d.t, 10*time.Minute, "empty queues", func() error {
		if n := d.queuedBytes(); n > 0 {
			return fmt.Errorf("%d bytes are waiting", n)
		}
		return nil
	})
	stats := d.Stats()
	for _, r := range d.replicas {
		awaitPlacements(d.t, r, stats.L1+stats.L2)
	}
	if d.events == nil {
		return
	}
	// An eviction can end between the ranks of a chunk, which is then not published.
	Eventually(d.t, readyTimeout, "the router's view", func() error {
		if got, want := d.events.count(), stats.L1/d.ranks; got > want || got < want-d.servers {
			return fmt.Errorf("it has %d chunks, want %d", got, want)
		}
		return nil
	})
}

// query sends a router's query number i, and returns its latency.
func (d *deployment) query(i int, r tracedRequest) time.Duration {
	body := bytes.NewReader(queryBody(traceModel, r.prompt(d.seed)))
	sent := time.Now()
	resp, err := d.router.Post(d.replicas[i%len(d.replicas)].URL("/query"), "application/json", body)
	if err != nil {
		d.t.Errorf("query: %v", err)
		return 0
	}
	defer resp.Body.Close()
	if text, err := io.ReadAll(resp.Body); err != nil || resp.StatusCode != http.StatusOK {
		d.t.Errorf("query: got %d %.200s and %v, want 200", resp.StatusCode, text, err)
	}
	return time.Since(sent)
}

// startLMCacheCoordinator runs LMCache's own coordinator with the program lmcache.
func startLMCacheCoordinator(t testing.TB, lmcache string) (url string, pid int) {
	port := FreePorts(t, 1)
	args := append(strings.Fields("coordinator --host 127.0.0.1 --instance-timeout 3600 --port"), strconv.Itoa(port))
	env := append(cleanEnv(), "LMCACHE_TRACK_USAGE=false", "HF_HUB_OFFLINE=1")
	p, err := launch(lmcache, args, env, filepath.Join(t.TempDir(), "log"), "")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = p.killGroup() // It may have exited.
		<-p.done
	})
	url = "http://" + addr(port)
	Eventually(t, 10*time.Minute, "the start of LMCache's coordinator", func() error {
		_, err := callWithKey(http.MethodGet, url+"/directory/stats", "", "")
		return err
	})
	return url, p.cmd.Process.Pid
}
