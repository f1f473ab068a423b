package e2e

import (
	"cmp"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

var (
	overloadTime   = flag.Duration("e2e.overload", 2*time.Minute, "how long BenchmarkOverload floods the cluster")
	overloadFactor = flag.Float64("e2e.overload-factor", 2, "its load, as a multiple of what the cluster completes")
	overloadBinary = flag.String("e2e.overload-binary", "", "another kvctrld for it")
)

// overloadCase is a flood of one kind of request.
type overloadCase struct {
	name        string
	coordinator bool
	path        string
	members     int  // the engines or MP servers that the requests are spread over
	atLeader    bool // The requests go to the leader instead of the followers.
	secured     bool
	timeout     time.Duration // the requests' timeout parameter, or 0
	// maxOpen limits the client, if it would otherwise take the CPU time of the replicas with its own connections.
	maxOpen int
}

// BenchmarkOverload measures what three replicas complete for 32 clients, and then sends a multiple of that without
// waiting. The leader must stay, every request must succeed, get busy or miss a short timeout, and no pin may run
// twice. Meanwhile, engines outside the flood must keep their events and their liveness, and move a prompt.
//
//	go test -run '^$' -bench Overload -benchtime 1x -timeout 1h -v ./tests/e2e -e2e.overload-factor 2
func BenchmarkOverload(b *testing.B) {
	for _, o := range []overloadCase{
		{name: "followers", path: "/pin", members: 16},
		{name: "timeout-2s", path: "/pin", members: 16, timeout: 2 * time.Second},
		{name: "timeout-1s", path: "/pin", members: 16, timeout: time.Second},
		{name: "timeout-500ms", path: "/pin", members: 16, timeout: 500 * time.Millisecond},
		{name: "leader", path: "/pin", members: 16, atLeader: true},
		{name: "tls-followers", path: "/pin", members: 16, secured: true},
		{name: "tls-leader", path: "/pin", members: 16, secured: true, atLeader: true},
		{name: "large-fleet", path: "/pin", members: 500},
		{name: "large-fleet-timeout-1s", path: "/pin", members: 500, timeout: time.Second},
		{name: "lookups", path: "/lookup", members: 16, atLeader: true, maxOpen: 2000},
		{name: "prefetches", path: "/cache/prefetches", members: 16, coordinator: true},
		{name: "leases", path: "/cache/pins", members: 1, coordinator: true},
	} {
		b.Run(o.name, o.run)
	}
}

func (o overloadCase) run(b *testing.B) {
	const clients, usualTime = 32, 5 * time.Second
	options := ClusterOptions{Coordinator: o.coordinator, Binary: *overloadBinary}
	if o.coordinator {
		options.Args = []string{"--instance-timeout", "3600"} // The mocks send no heartbeats.
	}
	if o.secured {
		options.security = newSecurity(b)
	}
	c := StartCluster(b, 3, options)
	c.awaitLevel(registry.NewestLevel)
	leader, entries := c.Roles()
	if o.atLeader {
		entries = []*Replica{leader}
	}
	flood := &floodClient{replicas: entries, security: c.o.security, path: o.path, body: o.bodies(),
		dials: make(chan struct{}, maxDials), idle: map[*Replica][]*floodConn{}, outcomes: map[string]int{}}
	defer flood.close()
	expected := []string{outcomeOK, "busy"}
	if o.timeout > 0 {
		flood.path += "?timeout=" + o.timeout.String()
		// The engines share the cores, so a pin that has been admitted can miss its timeout at any later step.
		expected = append(expected, "unsent", "unreachable", "timeout")
	}
	var others *bystanders
	if o.coordinator {
		startInstantServers(b, c, o.members)
	} else {
		startInstantEngines(b, c, o.members)
		others = startBystanders(b, c, entries[0])
	}
	during := func(d time.Duration) context.Context {
		ctx, cancel := context.WithTimeout(b.Context(), d)
		b.Cleanup(cancel)
		return ctx
	}
	flood.closedLoop(during(time.Second), clients)
	usual := flood.closedLoop(during(usualTime), clients)
	term := c.term(leader)
	flood.takeOutcomes()

	ctx := during(*overloadTime)
	var beside sync.WaitGroup
	if others != nil {
		others.start(ctx, &beside)
	}
	if o.path == "/pin" {
		beside.Go(func() { checkRetries(ctx, b, flood) })
	}
	flood.openLoop(ctx, *overloadFactor*usual, cmp.Or(o.maxOpen, 16_000))
	ended := time.Now()
	outcomes := flood.takeOutcomes()
	flood.requests.Wait()
	drained := time.Since(ended)
	succeeded := float64(outcomes[outcomeOK]) / overloadTime.Seconds()
	for outcome, n := range flood.takeOutcomes() {
		outcomes[outcome] += n
	}
	beside.Wait()
	afterward := flood.closedLoop(during(usualTime), clients)

	b.Logf("%.0f/s usually, %.0f/s under overload, and %.0f/s after %s; outcomes: %v",
		usual, succeeded, afterward, drained.Round(100*time.Millisecond), outcomes)
	b.ReportMetric(100*succeeded/usual, "%-of-usual")
	b.ReportMetric(drained.Seconds(), "s-to-drain")
	for outcome, n := range outcomes {
		if !slices.Contains(expected, outcome) {
			b.Errorf("%d requests ended as %q, want one of %q", n, outcome, expected)
		}
	}
	if got := c.term(c.Leader()); got != term {
		b.Errorf("got term %d, want %d", got, term)
	}
	if others != nil {
		others.check()
	}
}

// floodPrompt returns the tokens with which all prompts of the flood begin.
var floodPrompt = sync.OnceValue(func() []int64 { return randomPrompt(rand.New(rand.NewPCG(1, 0)), 100_000) })

// bodies returns the requests of the flood. Their prompts have 4,096 to 100,000 tokens, and 19,000 on average.
func (o overloadCase) bodies() func(n int64) [][]byte {
	tokens := floodPrompt()
	var prompts [][]byte
	for _, kind := range []struct{ tokens, weight int }{{4096, 10}, {16_384, 6}, {50_000, 3}, {100_000, 1}} {
		text, _ := json.Marshal(tokens[:kind.tokens])
		prompts = append(prompts, slices.Repeat([][]byte{text}, kind.weight)...)
	}
	fields := map[string]string{
		"/pin":              `"instance_id":"member-%d","location":"local_cpu","tokens"`,
		"/lookup":           `"instance_id":"member-%d","tokens"`,
		"/cache/prefetches": `"instance_id":"member-%d","model_name":"m","world_size":1,"token_ids"`,
		"/cache/pins":       `"cache_salt":"tenant-%d","model_name":"m","world_size":1,"ttl_seconds":60,"token_ids"`,
	}[o.path]
	return func(n int64) [][]byte {
		random := rand.New(rand.NewPCG(uint64(n), 0))
		head := fmt.Appendf(nil, "{"+fields+":", random.IntN(o.members))
		end := []byte("}")
		if o.path == "/pin" { // The ID comes last, as the Python client sends it.
			end = fmt.Appendf(nil, `,"event_id":"pin-%d-of-flood"}`, n)
		}
		return [][]byte{head, prompts[random.IntN(len(prompts))], end}
	}
}

// startInstantEngines starts engines that answer pins at once, and fail the test if they get one twice.
func startInstantEngines(t testing.TB, c *Cluster, n int) {
	zctx := newZMQContext(t)
	var received sync.Map
	for i := range n {
		port := servePins(t, zctx, func(pin int64) {
			if _, isRepeated := received.LoadOrStore(pin, nil); isRepeated {
				t.Errorf("pin %d has run twice", pin)
			}
		})
		options := simworker.Options{Instance: fmt.Sprint("member-", i), Deaf: true, Port: port}
		engine(t, c.replicas[i%len(c.replicas)], options).Store(floodPrompt()[:streamTokens])
	}
	c.Converge()
}

// startInstantServers registers MP servers that accept prefetches at once.
func startInstantServers(t testing.TB, c *Cluster, n int) {
	for i := range n {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			if r.Method == http.MethodPost {
				fmt.Fprintf(w, `{"request_id": "%d", "chunks": 1, "status": "submitted"}`, rand.Int64())
			} else {
				fmt.Fprint(w, `{"status": "completed"}`)
			}
		}))
		t.Cleanup(server.Close)
		c.mustPost(c.Leader(), http.StatusOK, "/instances", map[string]any{"instance_id": fmt.Sprint("member-", i),
			"ip": loopback, "http_port": server.Listener.Addr().(*net.TCPAddr).Port})
	}
	c.Converge()
}

// checkRetries repeats pins that have just succeeded. Each must get its result again.
func checkRetries(ctx context.Context, t testing.TB, flood *floodClient) {
	for tick(ctx, 200*time.Millisecond) {
		if outcome := flood.repeatLastSuccess(); outcome != outcomeOK {
			t.Errorf("the retry of a successful pin ended as %q", outcome)
			return
		}
	}
}

// bystanders are two engines outside the flood, and their clients. They use a replica that gets the flood.
type bystanders struct {
	b       *testing.B
	replica *client
	source  *simworker.Worker

	stored  int64 // prompts on the source, besides the first
	lookups []time.Duration
	moves   []time.Duration
}

func startBystanders(b *testing.B, c *Cluster, r *Replica) *bystanders {
	o := &bystanders{b: b, replica: newClient(b, r)}
	o.replica.http = c.o.security.client(2*time.Minute, o.replica.http.Transport.(*http.Transport))
	options := simworker.Options{Instance: "target", Peers: new(simworker.Peers), HeartbeatInterval: time.Second}
	engine(b, r, options)
	options.Instance = "source"
	o.source = engine(b, r, options)
	o.source.Store(prompt(0))
	Eventually(b, readyTimeout, "the source holds its prompt", func() error { return o.find(0, "source") })
	return o
}

// find returns an error unless a lookup finds the n-th prompt on an engine.
func (o *bystanders) find(n int64, instance string) error {
	hits, err := o.replica.lookup(prompt(1000 * n))
	if err == nil && hits[instance] == 0 {
		err = fmt.Errorf("got prompt %d on %v, want %s", n, hits, instance)
	}
	return err
}

// start stores, looks up and moves prompts, and watches the engines, until ctx ends.
func (o *bystanders) start(ctx context.Context, running *sync.WaitGroup) {
	every := func(interval time.Duration, step func() error) {
		running.Go(func() {
			for tick(ctx, interval) {
				if err := step(); err != nil {
					o.b.Error(err)
					return
				}
			}
		})
	}
	every(20*time.Millisecond, func() error {
		o.stored++
		o.source.Store(prompt(1000 * o.stored))
		return nil
	})
	every(20*time.Millisecond, o.lookUp)
	every(5*time.Second, o.move)
	every(time.Second, o.checkLiveness)
}

func (o *bystanders) lookUp() error {
	began := time.Now()
	err := o.find(0, "source")
	o.lookups = append(o.lookups, time.Since(began))
	return err
}

// move moves another of the stored prompts to the target.
func (o *bystanders) move() error {
	began := time.Now()
	tokens := prompt(1000 * int64(len(o.moves)+1))
	status, body, err := o.replica.post("/move", map[string]any{"tokens": tokens, "copy": true,
		"old_position": []string{"source", simworker.LocalCPU}, "new_position": []string{"target", simworker.LocalCPU}})
	o.moves = append(o.moves, time.Since(began))
	if err == nil && (status != http.StatusOK || !strings.Contains(string(body), `"num_tokens":256`)) {
		err = fmt.Errorf("move: got %d %s", status, body)
	}
	return err
}

func (o *bystanders) checkLiveness() error {
	workers, err := o.replica.workers()
	if err != nil {
		return err
	}
	for _, worker := range []string{"source/0", "target/0"} {
		if got := workers[worker].Liveness; got != "alive" {
			return fmt.Errorf("%s is %q, want alive", worker, got)
		}
	}
	return nil
}

// check checks that no cache event was lost, and reports the latencies.
func (o *bystanders) check() {
	Eventually(o.b, readyTimeout, "the index has all stored prompts", func() error {
		workers, err := o.replica.workers()
		keys, gaps, _ := workers["source/0"].at(simworker.LocalCPU)
		if err == nil && (int64(keys) != o.stored+1 || gaps > 0) {
			err = fmt.Errorf("got %d chunks and %d gaps, want %d and none", keys, gaps, o.stored+1)
		}
		return err
	})
	slices.Sort(o.lookups)
	slices.Sort(o.moves)
	o.b.Logf("lookups: p50 %s, p99 %s; slowest of %d moves: %s",
		quantile(o.lookups, 0.5), quantile(o.lookups, 0.99), len(o.moves), quantile(o.moves, 1))
}
