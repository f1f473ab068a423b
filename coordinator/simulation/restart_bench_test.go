package simulation

import (
	"cmp"
	"flag"
	"fmt"
	"math"
	"runtime/debug"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
	"github.com/kvctrl/kvctrl/registry"
)

var (
	traceFlag    = flag.String("sim.requests", "", "request trace for BenchmarkRestart and BenchmarkScaleOut")
	capacityFlag = flag.Int("sim.capacity", 10_000, "size of each L1 in those benchmarks, in chunks")
)

const (
	benchServers = 8
	// A chunk stands for 256 tokens and 32 MiB, but has only two token IDs, which saves most of the CPU time.
	benchChunkTokens = 256
	benchChunkSize   = 2
	hashBytes        = 32
	benchChunkBytes  = 32 << 20
	benchLink        = 100e9 / 8
	prefillSpeed     = 20_000 // tokens per second
	// A restarted server's L1 starts with LMCache's 20 GiB. The growth of 2 GiB/s is an assumption.
	initialL1Chunks = 640
	l1Growth        = 64

	// fillTime is the part of the trace that fills the caches. It is not measured.
	fillTime        = 15 * time.Minute
	restartInterval = 5 * time.Minute
	restartDowntime = 30 * time.Second
	// scaleOutPeriod is how long after a scale-out requests are measured.
	scaleOutPeriod = 10 * time.Minute
)

// BenchmarkRestart replays a request trace while all servers are restarted one at a time. Time is virtual, so the
// results do not depend on the machine. Each iteration is one seed, and the metrics are means. hit-error-% is the
// standard error of the mean hit rate.
func BenchmarkRestart(b *testing.B) {
	for _, scenario := range []struct {
		name string
		rollout
	}{
		{"none", rollout{}},
		{"unheld", rollout{restart: true, unheld: true}},
		{"plain", rollout{restart: true}},
		{"drain", rollout{restart: true, drain: true}},
		{"drain+warm", rollout{restart: true, drain: true, warm: true}},
		{"ideal", rollout{restart: true, ideal: true}},
	} {
		b.Run(scenario.name, func(b *testing.B) {
			measure(b, benchServers, never, func(r *replay) {
				if scenario.restart {
					r.restartNext(scenario.rollout, 0)
				}
			})
		})
	}
}

// BenchmarkScaleOut replays a request trace on half of the servers, and then adds the other half.
func BenchmarkScaleOut(b *testing.B) {
	for _, name := range []string{"cold", "warm"} {
		b.Run(name, func(b *testing.B) {
			measure(b, benchServers/2, fillTime+scaleOutPeriod, func(r *replay) {
				for _, s := range r.servers[benchServers/2:] {
					r.bringUp(s, name == "warm", func() {})
				}
			})
		})
	}
}

// rollout says how servers are restarted.
type rollout struct {
	restart, drain, warm bool
	// unheld answers a deregistration at once, as LMCache's coordinator does, so the peers keep a stopped server.
	unheld bool
	// ideal replaces the drain with one that takes no time and knows everything. The loss that remains is due to the
	// capacity that a restart takes from the fleet.
	ideal bool
}

// replay is a world without faults that serves a trace through a router with the leader's index.
type replay struct {
	*world
	trace    *trace.Trace
	router   *routing.Router
	operator *client
	engines  []engine
	result   *routing.Result
	// For the ideal drain, lastUsed is when each chunk was last in a request, apart from the requests in finished.
	lastUsed map[string]chunkUse
	finished []chunkUse

	failedJobs, drains     int
	savedFractions         float64
	copiedBytes            int64
	longestJob, worstStall time.Duration
}

type chunkUse struct {
	at     time.Duration
	prompt *prompt
	index  int
}

// engine prefills one prompt at a time.
type engine struct {
	queue []queuedRequest
	busy  bool
}

type queuedRequest struct {
	*trace.Request
	prompt *prompt
}

var benchEngine = mpmodel.Engine{Model: "model", Ranks: 1}

// measure replays the trace once per iteration, up to a time. change is called when the caches have filled.
func measure(b *testing.B, initialServers int, until time.Duration, change func(*replay)) {
	requests, prompts := loadTrace(b)
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	sums, runs := map[string]float64{}, 0
	var hitRates []float64
	for b.Loop() {
		runs++
		r := newReplay(*firstFlag+uint64(runs-1), requests, initialServers)
		b.Cleanup(r.close)
		r.after(fillTime, func() { change(r) })
		for _, i := range arrivalOrder(requests, r.random("arrivals")) {
			request := &requests.Requests[i]
			if request.Arrival > until {
				break
			}
			r.runFor(request.Arrival - r.now)
			r.route(request, prompts[i])
		}
		busy := func(e engine) bool { return e.busy }
		r.await(time.Hour, func() bool { return !slices.ContainsFunc(r.engines, busy) })
		if r.violation != "" {
			b.Fatal(r.violation)
		}
		hitRates = append(hitRates, 100*r.result.HitRate())
		sums["hit-%"] += 100 * r.result.HitRate()
		sums["p90-s"] += r.result.Wait(90).Seconds()
		sums["failed-jobs"] += float64(r.failedJobs)
		sums["saved-%"] += 100 * r.savedFractions / float64(max(r.drains, 1))
		sums["copied-GB"] += float64(r.copiedBytes) / 1e9
		sums["longest-job-s"] += r.longestJob.Seconds()
		sums["longest-stall-s"] += r.worstStall.Seconds()
	}
	for unit, sum := range sums {
		b.ReportMetric(sum/float64(runs), unit)
	}
	if runs > 1 {
		var squares float64
		for _, rate := range hitRates {
			squares += math.Pow(rate-sums["hit-%"]/float64(runs), 2)
		}
		b.ReportMetric(math.Sqrt(squares/float64(runs*(runs-1))), "hit-error-%")
	}
	if testing.Verbose() {
		fmt.Printf("hit rates: %.2f\n", hitRates)
	}
}

// arrivalOrder returns the indexes of the requests, with those of equal timestamps in random order. The router is
// deterministic, so without this, all seeds of a scenario without jobs would repeat one lucky or unlucky run.
func arrivalOrder(requests *trace.Trace, r random) []int {
	order := r.Perm(len(requests.Requests))
	slices.SortStableFunc(order, func(a, b int) int {
		return cmp.Compare(requests.Requests[a].Arrival, requests.Requests[b].Arrival)
	})
	return order
}

func newReplay(seed uint64, requests *trace.Trace, initialServers int) *replay {
	w := newWorld(seed, benchChunkSize, false)
	w.readReport = convertReport
	r := &replay{
		world: w, trace: requests, operator: w.newClient("operator"), engines: make([]engine, benchServers),
		result: routing.NewResult(benchServers), lastUsed: map[string]chunkUse{},
		router: routing.NewRouter(requests, routing.Scenario{
			Policy: routing.KVCtrl, Servers: benchServers, PrefillSpeed: prefillSpeed,
		}),
	}
	r.router.Unavailable = func(i int) bool { return w.servers[i].process == nil || w.servers[i].outOfService }
	w.cluster.elect(0)
	for i := range benchServers {
		config := baseConfig([]mpmodel.Engine{benchEngine}, *capacityFlag, benchChunkBytes)
		config.Link = benchLink
		config.InitialL1Objects, config.L1Growth = min(initialL1Chunks, *capacityFlag), l1Growth
		if s := w.addServer(config); i < initialServers {
			s.start()
		}
	}
	return r
}

// route sends a request to the server that the router chooses from the index.
func (r *replay) route(request *trace.Request, p *prompt) {
	cached := make([]int32, benchServers)
	space := chunks.Namespace{Model: benchEngine.Model}
	query := chunks.Prompt{Namespace: space, World: 1, Width: hashBytes, Hashes: p.hashes()}
	for _, prefix := range r.directory().Chunks().Usable(query, nil) {
		cached[slices.Index(r.servers, r.server(prefix.Instance))] = int32(prefix.Chunks * benchChunkTokens)
	}
	i := r.router.Route(request, nil, cached)
	r.engines[i].queue = append(r.engines[i].queue, queuedRequest{Request: request, prompt: p})
	if !r.engines[i].busy {
		r.prefillNext(i)
	}
}

// prefillNext starts an engine's next request. A hit is a prefix on the chosen server, as in kvctrld bench trace.
func (r *replay) prefillNext(i int) {
	e := &r.engines[i]
	e.busy = len(e.queue) > 0
	if !e.busy {
		return
	}
	next := e.queue[0]
	e.queue = e.queue[1:]
	lookup := r.servers[i].process.cache.LookupLocally(r.time(), next.prompt.Prompt)
	hitTokens := lookup.HitChunks * benchChunkTokens
	prefill := time.Duration(int(next.Length)-hitTokens) * time.Second / prefillSpeed
	if next.Arrival >= fillTime {
		// An engine looks up a request on arrival, so stalls overlap with each other and with the wait in the queue.
		r.result.Add(i, int(next.Length), hitTokens, max(r.now-next.Arrival, lookup.Stall)+prefill)
		r.worstStall = max(r.worstStall, lookup.Stall)
	}
	r.after(prefill, func() {
		lookup.Finish(r.time())
		r.finished = append(r.finished, chunkUse{at: r.now, prompt: next.prompt})
		r.prefillNext(i)
	})
}

// restartNext restarts server i as the manual recommends, and then the following servers.
func (r *replay) restartNext(how rollout, i int) {
	s, began := r.servers[i], r.now
	next := func() {
		if i+1 < len(r.servers) {
			r.after(began+restartInterval-r.now, func() { r.restartNext(how, i+1) })
		}
	}
	startAgain := func() { r.after(restartDowntime, func() { r.bringUp(s, how.warm, next) }) }
	stop := func() {
		if !how.unheld {
			s.terminate(startAgain)
			return
		}
		s.stop(true)
		startAgain()
	}
	s.outOfService = true
	r.when(func() bool { return !r.engines[i].busy }, func() {
		if how.ideal {
			r.drainIdeally(s)
		}
		if !how.drain {
			stop()
			return
		}
		r.runJob(registry.CommandDrain, s, func() { r.when(func() bool { return !s.isPeerOfAny() }, stop) })
	})
}

// bringUp starts a server and returns it to the router. With warm, it then warms the server up before it calls done.
func (r *replay) bringUp(s *server, warm bool, done func()) {
	s.start()
	r.when(func() bool { return s.process.registered }, func() {
		s.outOfService = false
		r.router.Rejoin(slices.Index(r.servers, s))
		if warm {
			r.runJob(registry.CommandWarm, s, done)
		} else {
			done()
		}
	})
}

func (r *replay) when(ready func() bool, then func()) {
	r.every(fixed(250*time.Millisecond), func() bool {
		if !ready() {
			return true
		}
		then()
		return false
	})
}

func (r *replay) runJob(kind registry.CommandKind, s *server, then func()) {
	began := r.now
	r.operator.copy(kind, s, defaultCopySpec, func(job directory.Job) {
		if testing.Verbose() {
			fmt.Printf("%s of %s took %v: %+v, %+v\n", job.ID, s.id, r.now-began, job.Result, job.CopyProgress)
		}
		if job.Result.State != registry.EventDone {
			r.failedJobs++
		}
		if kind == registry.CommandDrain {
			r.drains++
			r.savedFractions += job.CopyProgress.SavedFraction()
		}
		r.copiedBytes += job.CopyProgress.CopiedBytes
		r.longestJob = max(r.longestJob, r.now-began)
		then()
	})
}

// drainIdeally moves a server's conversations to the others at once. Together they keep the most recently used chunks
// of the whole fleet, in their true order of use.
func (r *replay) drainIdeally(source *server) {
	for _, use := range r.finished {
		for n, c := range use.prompt.Chunks {
			r.lastUsed[c.Hash] = chunkUse{at: use.at, prompt: use.prompt, index: n}
		}
	}
	r.finished = nil
	targets := slices.DeleteFunc(slices.Clone(r.servers), func(s *server) bool { return s == source })
	uses := map[*server][]chunkUse{}
	for _, s := range r.servers {
		for o := range s.process.cache.Objects(mpmodel.L1) {
			uses[s] = append(uses[s], r.lastUsed[o.Hash])
		}
	}
	// Each prompt goes to the target with the fewest chunks, and so first fills a server that has just restarted.
	bySize := func(a, b *server) int { return len(uses[a]) - len(uses[b]) }
	assigned := map[*prompt]*server{}
	for _, use := range uses[source] {
		if assigned[use.prompt] == nil {
			assigned[use.prompt] = slices.MinFunc(targets, bySize)
		}
		uses[assigned[use.prompt]] = append(uses[assigned[use.prompt]], use)
	}
	for _, s := range targets {
		slices.SortStableFunc(uses[s], func(a, b chunkUse) int { return int(a.at - b.at) })
		var parts []mpmodel.Part
		for _, use := range uses[s] {
			parts = append(parts, use.prompt.Parts[use.index])
		}
		s.process.cache.Arrange(r.time(), parts)
	}
}
