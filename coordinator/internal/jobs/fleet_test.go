package jobs_test

import (
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/jobview"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/simulation"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// The tests of the planners run on the deterministic driver of package simulation, whose oracle checks them too.

var traceFlag = flag.Bool("trace-fleet", false, "log every event of the simulated fleets")

// Sizes in the tests. A prompt has promptChunks chunks, and a chunk has one key.
const (
	chunkBytes   = 100
	promptChunks = 4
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

type options = simulation.ServerOptions

// fleet is a leader and MP servers with P2P.
type fleet struct {
	*simulation.Fleet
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
		if f.samples++; f.noStatus {
			a.Status = plan.UnknownStatus()
			a.Status.Reachable, a.Status.Requested, a.Status.Received = true, f.Now(), f.Now()
		}
		return f.noStatus
	}
	return false
}

var (
	errReset = &plan.Error{Failure: plan.NoAnswer, Message: "connection reset"}
	// errNoop makes a server accept a prefetch without doing anything.
	errNoop error = &plan.Error{}
)

func refusal(message string) error { return &plan.Error{Failure: plan.Refused, Message: message} }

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

func serverID(i int) string { return fmt.Sprint("mp-", i) }

// testPrompt returns prompt number n. Its first token is 1000*n.
func testPrompt(n int) []int64 { return longPrompt(n, promptChunks) }

func longPrompt(n, chunkCount int) []int64 {
	prompt := make([]int64, chunkCount*simulation.ChunkSize)
	for i := range prompt {
		prompt[i] = int64(1000*n + i)
	}
	return prompt
}

// store gives a server permanent copies of the prompts from first to last, and waits for its report.
func (f *fleet) store(server, first, last int) {
	for n := first; n <= last; n++ {
		f.Server(server).Store(testPrompt(n))
		if (n-first+1)%1000 == 0 {
			f.awaitReports() // The server's queue of events would overflow.
		}
	}
	f.awaitReports()
}

func (f *fleet) awaitReports() { f.Run(directory.ReportLag) }

// loseReports runs a function while a server's reports are lost. With reveal, the server then reports something else,
// which shows the gap.
func (f *fleet) loseReports(server int, reveal bool, during func(s simulation.Server)) {
	s := f.Server(server)
	s.LoseReports(true)
	during(s)
	f.awaitReports()
	s.LoseReports(false)
	if reveal {
		s.Store(longPrompt(900, 1))
		s.Evict(longPrompt(900, 1))
		f.awaitReports()
	}
}

// prefetched returns the numbers of the prompts that a server has been asked to prefetch, in order.
func (f *fleet) prefetched(server int) []int { return f.prefetches[serverID(server)] }

func (f *fleet) prefetchesTo(server int) int { return len(f.prefetched(server)) }

// holders returns those of the servers that really have a permanent copy of a whole prompt in L1.
func (f *fleet) holders(prompt []int64, servers ...int) []int {
	return slices.DeleteFunc(slices.Clone(servers), func(i int) bool { return !f.Server(i).Holds(prompt) })
}

func (f *fleet) wantHolders(prompt []int64, want ...int) {
	f.t.Helper()
	if got := f.holders(prompt, 0, 1); !slices.Equal(got, want) {
		f.t.Errorf("servers with a permanent copy: got %v, want %v", got, want)
	}
}

// countHeld returns how many of the prompts from first to last at least one of the servers really has.
func (f *fleet) countHeld(first, last int, servers ...int) (held int) {
	for n := first; n <= last; n++ {
		held += min(len(f.holders(testPrompt(n), servers...)), 1)
	}
	return held
}

func (f *fleet) wantHeld(first, last, want int, servers ...int) {
	f.t.Helper()
	if got := f.countHeld(first, last, servers...); got != want {
		f.t.Errorf("servers %v hold %d of the prompts %d to %d, want %d", servers, got, first, last, want)
	}
}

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

// describe returns the report of a job in one line.
func (f *fleet) describe(id string) string {
	job := f.job(id)
	var moved jobview.Move
	var copied jobview.Copy
	report := jobview.Report(job)
	if err := cmp.Or(json.Unmarshal(report, &moved), json.Unmarshal(report, &copied)); err != nil {
		f.t.Fatal(err)
	}
	parts := []string{strings.TrimSpace(string(job.Result.State) + " " + job.Result.Cause)}
	if job.Kind == registry.CommandMove {
		parts = append(parts, fmt.Sprintf("deleted %d, skipped %d", moved.Deleted, moved.Skipped))
		if moved.Unconfirmed > 0 {
			parts = append(parts, fmt.Sprint("unconfirmed ", moved.Unconfirmed))
		}
		return strings.Join(parts, ", ")
	}
	parts = append(parts, fmt.Sprint("copied ", copied.Copied))
	if copied.Left > 0 {
		parts = append(parts, fmt.Sprint("left ", copied.Left))
	}
	for _, u := range copied.Unsaved {
		parts = append(parts, fmt.Sprint(u.Reason, " ", u.Bytes))
	}
	if copied.SavedFraction != nil {
		parts = append(parts, fmt.Sprintf("saved %.2f", *copied.SavedFraction))
	}
	if copied.IndexIncomplete {
		parts = append(parts, "index incomplete")
	}
	return strings.Join(parts, ", ")
}

func (f *fleet) finished(id string) bool { return !f.job(id).Running() }

// await waits until a job has finished, and returns how long that took.
func (f *fleet) await(id string) time.Duration {
	f.t.Helper()
	began := f.Now()
	if !f.RunUntil(time.Hour, func() bool { return f.finished(id) }) {
		f.t.Fatalf("job has not finished after an hour: %s", f.describe(id))
	}
	return f.Now().Sub(began)
}

// wantResult waits until a job has finished, and compares its description.
func (f *fleet) wantResult(id, want string) time.Duration {
	f.t.Helper()
	took := f.await(id)
	if got := f.describe(id); got != want {
		f.t.Errorf("job result after %v:\n got %s\nwant %s\n%s", took, got, want, f.job(id).Result.Message)
	}
	return took
}

// wantRunning checks that a job has not finished after some time.
func (f *fleet) wantRunning(id string, after time.Duration) {
	f.t.Helper()
	if f.Run(after); f.finished(id) {
		f.t.Fatalf("job has finished within %v, want it still running: %s", after, f.describe(id))
	}
}
