// Package jobtest provides the prompts and checks for tests of moves, drains and warm-ups.
package jobtest

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobview"
	"github.com/kvctrl/kvctrl/registry"
)

// The size of a chunk in tokens, and of a Prompt in chunks.
const (
	ChunkSize    = 4
	PromptChunks = 4
)

// Fleet is a leader and numbered MP servers, in virtual time.
type Fleet interface {
	Now() time.Time
	// Run lets time pass.
	Run(time.Duration)
	// RunUntil lets time pass until done returns true, and reports whether that happened before the timeout.
	RunUntil(timeout time.Duration, done func() bool) bool
	// StorePrompt gives a server a permanent copy of a prompt in L1, and HoldsPrompt reports whether it has one.
	StorePrompt(server int, prompt []int64)
	HoldsPrompt(server int, prompt []int64) bool
	// Operation and Reports return a job as clients see it. Only the report of the job's kind is valid.
	Operation(id string) registry.Event
	Reports(id string) (jobview.Move, jobview.Copy)
}

// Fixture fills the caches of a Fleet, and checks its jobs.
type Fixture struct {
	t     testing.TB
	fleet Fleet
}

// New returns the fixture of one test.
func New(t testing.TB, fleet Fleet) *Fixture { return &Fixture{t: t, fleet: fleet} }

// ServerID returns the ID of server number i.
func ServerID(i int) string { return fmt.Sprint("mp-", i) }

// Prompt returns prompt number n. Its first token is 1000*n.
func Prompt(n int) []int64 { return LongPrompt(n, PromptChunks) }

// LongPrompt is like Prompt, with another number of chunks.
func LongPrompt(n, chunkCount int) []int64 {
	prompt := make([]int64, chunkCount*ChunkSize)
	for i := range prompt {
		prompt[i] = int64(1000*n + i)
	}
	return prompt
}

// Store gives a server permanent copies of the prompts from first to last, and waits for its report.
func (f *Fixture) Store(server, first, last int) {
	for n := first; n <= last; n++ {
		f.fleet.StorePrompt(server, Prompt(n))
		if (n-first+1)%1000 == 0 {
			f.AwaitReports() // The server's queue of events would overflow.
		}
	}
	f.AwaitReports()
}

// AwaitReports waits until the servers have reported their events.
func (f *Fixture) AwaitReports() { f.fleet.Run(directory.ReportLag) }

// Holders returns those of the servers that really have a permanent copy of a whole prompt in L1.
func (f *Fixture) Holders(prompt []int64, servers ...int) []int {
	return slices.DeleteFunc(slices.Clone(servers), func(i int) bool { return !f.fleet.HoldsPrompt(i, prompt) })
}

// WantHolders checks which of the servers 0 and 1 have a prompt.
func (f *Fixture) WantHolders(prompt []int64, want ...int) {
	f.t.Helper()
	if got := f.Holders(prompt, 0, 1); !slices.Equal(got, want) {
		f.t.Errorf("servers with a permanent copy: got %v, want %v", got, want)
	}
}

// WantSomeHolder waits until all requests have ended, and checks that server 0 or 1 has the prompt.
func (f *Fixture) WantSomeHolder(prompt []int64, jobs ...string) {
	f.t.Helper()
	var results []string
	for _, id := range jobs {
		f.Await(id)
		results = append(results, f.Describe(id))
	}
	f.fleet.Run(2 * time.Minute)
	if len(f.Holders(prompt, 0, 1)) == 0 {
		f.t.Errorf("no server has the prompt after the jobs: %q", results)
	}
}

// CountHeld returns how many of the prompts from first to last at least one of the servers really has.
func (f *Fixture) CountHeld(first, last int, servers ...int) (held int) {
	for n := first; n <= last; n++ {
		held += min(len(f.Holders(Prompt(n), servers...)), 1)
	}
	return held
}

// WantHeld checks the result of CountHeld.
func (f *Fixture) WantHeld(first, last, want int, servers ...int) {
	f.t.Helper()
	if got := f.CountHeld(first, last, servers...); got != want {
		f.t.Errorf("servers %v hold %d of the prompts %d to %d, want %d", servers, got, first, last, want)
	}
}

// Describe returns the report of a job in one line.
func (f *Fixture) Describe(id string) string {
	event := f.fleet.Operation(id)
	moved, copied := f.fleet.Reports(id)
	parts := []string{strings.TrimSpace(string(event.State) + " " + event.Cause)}
	if event.Kind == registry.CommandMove {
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

// Finished reports whether a job has a result.
func (f *Fixture) Finished(id string) bool {
	state := f.fleet.Operation(id).State
	return state != "" && state.Final()
}

// Await waits until a job has finished, and returns how long that took.
func (f *Fixture) Await(id string) time.Duration {
	f.t.Helper()
	began := f.fleet.Now()
	if !f.fleet.RunUntil(time.Hour, func() bool { return f.Finished(id) }) {
		f.t.Fatalf("job has not finished after an hour: %s", f.Describe(id))
	}
	return f.fleet.Now().Sub(began)
}

// WantResult waits until a job has finished, and compares its description.
func (f *Fixture) WantResult(id, want string) time.Duration {
	f.t.Helper()
	took := f.Await(id)
	if got := f.Describe(id); got != want {
		f.t.Errorf("job result after %v:\n got %s\nwant %s\n%s", took, got, want, f.fleet.Operation(id).Detail)
	}
	return took
}

// WantRunning checks that a job has not finished after some time.
func (f *Fixture) WantRunning(id string, after time.Duration) {
	f.t.Helper()
	f.fleet.Run(after)
	if f.Finished(id) {
		f.t.Fatalf("job has finished within %v, want it still running: %s", after, f.Describe(id))
	}
}
