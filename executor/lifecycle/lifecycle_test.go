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

// begin makes a runner lead a term, until the returned function is called.
func begin(t *testing.T, l *memlog.Log, x *Runner, term uint64) (end func()) {
	t.Helper()
	l.Commit(t, fsm.EncodeTermBegin(registry.TermBegin{Term: term, Node: "n1", At: 1}))
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- x.Lead(ctx, term) }()
	synctest.Wait()
	return func() {
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	}
}

// TestDo: whoever asks with the same id gets the same outcome, during the command, after it,
// and at the next leader. Nobody carries it out again.
func TestDo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := memlog.New()
		x := New(Options{Log: log, Registry: log.Registry, Logger: hclog.NewNullLogger(), LogWait: time.Second,
			MaxOpen: 8, MaxTokens: 8, Now: time.Now})
		type outcome struct {
			ev  registry.Event
			err error
		}
		worked := 0
		do := func(j Job, end chan registry.EventFinish) chan outcome {
			got := make(chan outcome, 1)
			go func() {
				ev, err := x.Do(t.Context(), j, false, func() (Work, error) {
					return func(turn *Execution) (f registry.EventFinish, err error) {
						worked++
						if err := turn.Begin(nil); err != nil {
							return f, err
						}
						select {
						case f = <-end:
						case <-turn.Context().Done():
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
			t.Errorf("without a term: %v", o.err)
		}
		end := begin(t, log, x, 1)
		finish := make(chan registry.EventFinish)
		first, second := do(job, finish), do(job, finish)
		var conflict *ConflictError
		if o := <-do(other, finish); !errors.As(o.err, &conflict) {
			t.Errorf("another command with the id: %v", o.err)
		}
		finish <- registry.EventFinish{State: registry.EventDone, NumTokens: 7}
		for _, o := range []outcome{<-first, <-second, <-do(job, nil)} {
			if o.err != nil || o.ev.NumTokens != 7 || o.ev.State != registry.EventDone {
				t.Errorf("%+v, %v", o.ev, o.err)
			}
		}

		open := Job{ID: "open", Kind: registry.CommandClear}
		first, second = do(open, finish), do(open, finish)
		end()
		for _, o := range []outcome{<-first, <-second} {
			if !errors.Is(o.err, ErrOutcomeUnknown) {
				t.Errorf("leadership lost: %v", o.err)
			}
		}
		end = begin(t, log, x, 2)
		var failed *CommandError
		if o := <-do(open, finish); !errors.As(o.err, &failed) || failed.Event.State != registry.EventInterrupted {
			t.Errorf("at the next leader: %v", o.err)
		}
		if ev, known, err := Recorded(log.Registry(), job); !known || err != nil || ev.NumTokens != 7 {
			t.Errorf("recorded: %+v, %v", ev, err)
		}
		end()
		if worked != 2 || x.InFlight() != 0 || x.Leading() != 0 {
			t.Errorf("%d carried out, %d open", worked, x.InFlight())
		}
	})
}

// Programs may write a Job without the names of its fields, so it keeps those with which it was released.
var _ = Job{"id", registry.CommandPin, registry.Target{}, registry.Target{}, [16]byte{}, 0}
