package jobs_test

import (
	"cmp"
	"encoding/json"
	"flag"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobview"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/coordinator/simulation/jobtest"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// The tests of the planners run on the deterministic driver of package simulation, whose oracle checks them too.
//
// A test states a job's result as in "done, copied 800, no_room 400, saved 0.67": the outcome, the bytes copied, the
// bytes skipped for each reason, and a drain's saved fraction. A prompt has 400 bytes. A move counts keys instead, of
// which a prompt has 4. By default, a drain or warm-up fills 64% of a target's L1.

var traceFlag = flag.Bool("trace-fleet", false, "log every event of the simulated fleets")

// Sizes in the tests. A prompt has promptChunks chunks, and a chunk has one key.
const (
	chunkBytes   = 100
	promptChunks = jobtest.PromptChunks
	promptBytes  = promptChunks * chunkBytes
)

// Limits and waiting periods of the planners, as documented.
const (
	peerAttachGrace        = 15 * time.Second
	drainEngineWait        = 5 * time.Minute
	failuresBeforePause    = 3
	failuresBeforeGivingUp = 12
	maxParts               = 32
	maxPeers               = 128
)

var serverID, testPrompt, longPrompt = jobtest.ServerID, jobtest.Prompt, jobtest.LongPrompt

type options = simulation.ServerOptions

// fleet is a leader and MP servers with P2P.
type fleet struct {
	*simulation.Fleet
	*jobtest.Fixture
	t *testing.T
	// prefetches lists, by server ID, the number of the prompt in each prefetch that was requested.
	prefetches map[string][]int
	samples    int
	// onPrefetch, if set, sees each prefetch request first, and can make it fail.
	onPrefetch func(server string, prompt *plan.Prompt) error
	// noStatus makes all servers lack GET /status.
	noStatus bool
}

// withFleet runs a test against servers that have been running for some minutes. configure may be nil.
func withFleet(t *testing.T, count int, configure func(i int, o *options), test func(f *fleet)) {
	t.Helper()
	servers := make([]options, count)
	for i := range servers {
		servers[i] = simulation.DefaultServer(engines("m")[0], 10_000, chunkBytes)
		if configure != nil {
			configure(i, &servers[i])
		}
	}
	f := &fleet{Fleet: simulation.NewFleet(t, servers, *traceFlag), t: t, prefetches: map[string][]int{}}
	f.Fixture = jobtest.New(t, f)
	f.Intercept(f.intercept)
	f.Run(drainEngineWait + time.Second)
	test(f)
}

func (f *fleet) intercept(action plan.Action) (handled bool) {
	switch a := action.(type) {
	case *plan.Prefetch:
		f.prefetches[a.Server.ID] = append(f.prefetches[a.Server.ID], int(a.Prompt.Tokens[0]/1000))
		if f.onPrefetch == nil {
			return false
		}
		err := f.onPrefetch(a.Server.ID, &a.Prompt)
		if err != errNoop {
			a.Err = err
		}
		return err != nil
	case *plan.Sample:
		f.samples++
		if f.noStatus {
			a.Status = plan.UnknownStatus()
			a.Status.Reachable, a.Status.Requested, a.Status.Received = true, f.Now(), f.Now()
		}
		return f.noStatus
	}
	return false
}

var (
	errReset = &plan.Error{Failure: plan.NoResponse, Message: "connection reset"}
	// errNoop makes a server accept a prefetch without doing anything.
	errNoop error = &plan.Error{}
)

func refusal(message string) error { return &plan.Error{Failure: plan.Rejected, Message: message} }

func withoutEngine(string, *plan.Prompt) error { return refusal("no layout registered for m") }

// engines returns an engine with one rank for each model.
func engines(models ...string) (list []mpmodel.Engine) {
	for _, model := range models {
		list = append(list, mpmodel.Engine{Model: model, Ranks: 1})
	}
	return list
}

func hybridEngine(model string) mpmodel.Engine {
	return mpmodel.Engine{Model: model, Ranks: 1, Attention: mpmodel.SlidingWindow}
}

func withDisks(_ int, o *options) { o.Adapter = "fs" }

// withCapacities sets the size of each server's L1, in chunks.
func withCapacities(chunks ...int) func(int, *options) {
	return func(i int, o *options) { o.L1Objects = chunks[i] }
}

// withBufferOnly makes one server keep its chunks only in L2.
func withBufferOnly(server int) func(int, *options) {
	return func(i int, o *options) {
		if i == server {
			o.Adapter, o.BufferOnly = "fs", true
		}
	}
}

// loseReports runs a function while a server's reports are lost. With reveal, the server then reports something else,
// which shows the gap.
func (f *fleet) loseReports(server int, reveal bool, during func(s simulation.Server)) {
	s := f.Server(server)
	s.LoseReports(true)
	during(s)
	f.AwaitReports()
	s.LoseReports(false)
	if reveal {
		s.Store(longPrompt(900, 1))
		s.Evict(longPrompt(900, 1))
		f.AwaitReports()
	}
}

// prefetched returns the numbers of the prompts that a server has been asked to prefetch, in order.
func (f *fleet) prefetched(server int) []int { return f.prefetches[serverID(server)] }

func (f *fleet) prefetchesTo(server int) int { return len(f.prefetched(server)) }

// start starts a drain or a warm-up, and returns its ID. The settings that spec omits have the defaults of the API.
func (f *fleet) start(kind registry.CommandKind, server int, spec directory.CopySpec) string {
	f.t.Helper()
	spec.MaxRequests, spec.WindowSeconds = cmp.Or(spec.MaxRequests, 4), 3600
	return f.StartCopy(kind, server, spec)
}

func (f *fleet) drain(server int) string {
	f.t.Helper()
	return f.start(registry.CommandDrain, server, directory.CopySpec{})
}

func (f *fleet) warm(server int) string {
	f.t.Helper()
	return f.start(registry.CommandWarm, server, directory.CopySpec{})
}

func (f *fleet) move(from, to int, prompt []int64) string {
	f.t.Helper()
	return f.StartMove(from, to, prompt, simulation.MoveOptions{})
}

// slowCopy copies one prompt per second.
func slowCopy() directory.CopySpec {
	return directory.CopySpec{BytesPerSecond: promptBytes, MaxRequests: 1}
}

func minSaved(fraction float64) directory.CopySpec {
	return directory.CopySpec{MinSavedPPM: int64(fraction * 1e6)}
}

// jobsToServer1 starts each kind of job, so that it copies prompt 1 from server 0 to server 1.
var jobsToServer1 = map[string]struct {
	start func(f *fleet) string
	want  string
}{
	"drain":   {func(f *fleet) string { return f.drain(0) }, "done, copied 400, saved 1.00"},
	"warm-up": {func(f *fleet) string { return f.warm(1) }, "done, copied 400"},
	"move":    {func(f *fleet) string { return f.move(0, 1, testPrompt(1)) }, "done, deleted 4, skipped 0"},
}

func (f *fleet) job(id string) *directory.Job {
	job, _ := f.Directory().Job(id)
	return &job
}

// These methods complete jobtest.Fleet.

func (f *fleet) StorePrompt(server int, prompt []int64)      { f.Server(server).Store(prompt) }
func (f *fleet) HoldsPrompt(server int, prompt []int64) bool { return f.Server(server).Holds(prompt) }

func (f *fleet) Operation(id string) registry.Event {
	job := f.job(id) // jobview.Event is too slow to be called after every step.
	return registry.Event{Kind: job.Kind, State: job.Result.State, Cause: job.Result.Cause, Detail: job.Result.Message}
}

func (f *fleet) Reports(id string) (moved jobview.Move, copied jobview.Copy) {
	report := jobview.Report(f.job(id))
	if err := cmp.Or(json.Unmarshal(report, &moved), json.Unmarshal(report, &copied)); err != nil {
		f.t.Fatal(err)
	}
	return moved, copied
}
