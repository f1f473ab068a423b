package lifecycle

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// lead makes a runner lead a term, until the returned function is called.
func lead(t *testing.T, l *memlog.Log, runner *Runner, term uint64) (end func()) {
	t.Helper()
	l.Commit(t, fsm.EncodeTermBegin(registry.TermBegin{Term: term, Node: "n1", At: 1}))
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- runner.Lead(ctx, term) }()
	synctest.Wait()
	return func() {
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	}
}

// Requests with the same ID get the same result while the command runs, after it ends, and in a later term. The command
// is executed once.
func TestDo_IsIdempotent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := memlog.New()
		runner := New(Options{Log: log, Registry: log.Registry, Logger: hclog.NewNullLogger(), LogWait: time.Second,
			MaxOpen: 8, MaxTokens: 8, Now: time.Now})
		type outcome struct {
			ev  registry.Event
			err error
		}
		executions := 0
		do := func(j Job, end chan registry.EventFinish) chan outcome {
			got := make(chan outcome, 1)
			go func() {
				ev, err := runner.Do(t.Context(), j, false, func() (Work, error) {
					return func(execution *Execution) (f registry.EventFinish, err error) {
						executions++
						if err := execution.Begin(nil); err != nil {
							return f, err
						}
						select {
						case f = <-end:
						case <-execution.Context().Done():
						}
						return f, nil
					}, nil
				})
				got <- outcome{ev, err}
			}()
			synctest.Wait()
			return got
		}
		job, other := Job{ID: "e", Kind: registry.CommandClear},
			Job{ID: "e", Kind: registry.CommandClear, Fingerprint: [16]byte{1}}
		if o := <-do(job, nil); !errors.Is(o.err, ErrNotLeading) {
			t.Errorf("before Lead: got %v, want ErrNotLeading", o.err)
		}
		end := lead(t, log, runner, 1)
		finish := make(chan registry.EventFinish)
		first, second := do(job, finish), do(job, finish)
		var conflict *ConflictError
		if o := <-do(other, finish); !errors.As(o.err, &conflict) {
			t.Errorf("another command with the same ID: got %v, want a ConflictError", o.err)
		}
		finish <- registry.EventFinish{State: registry.EventDone, NumTokens: 7}
		for _, o := range []outcome{<-first, <-second, <-do(job, nil)} {
			if o.err != nil || o.ev.NumTokens != 7 || o.ev.State != registry.EventDone {
				t.Errorf("got %+v, %v, want success with 7 tokens", o.ev, o.err)
			}
		}

		open := Job{ID: "open", Kind: registry.CommandClear}
		first, second = do(open, finish), do(open, finish)
		end()
		for _, o := range []outcome{<-first, <-second} {
			if !errors.Is(o.err, ErrOutcomeUnknown) {
				t.Errorf("after stepping down: got %v, want ErrOutcomeUnknown", o.err)
			}
		}
		end = lead(t, log, runner, 2)
		var failed *CommandError
		if o := <-do(open, finish); !errors.As(o.err, &failed) || failed.Event.State != registry.EventInterrupted {
			t.Errorf("in the next term: got %v, want interrupted", o.err)
		}
		if ev, known, err := Recorded(log.Registry(), job); !known || err != nil || ev.NumTokens != 7 {
			t.Errorf("Recorded: got %+v, %v, want 7 tokens", ev, err)
		}
		end()
		if executions != 2 || runner.InFlight() != 0 || runner.Leading() != 0 {
			t.Errorf("got %d executions, %d in flight and term %d, want 2, 0 and 0",
				executions, runner.InFlight(), runner.Leading())
		}
	})
}
