package lifecycle

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// roundLog is a Log that records its rounds of replication. A round has a letter for each of its entries: c for
// "created", r for "running", e for effects and f for "finished".
type roundLog struct {
	*memlog.Log
	rounds chan string
}

func (l roundLog) Propose(ctx context.Context, entry []byte) (cluster.Applied, error) {
	applied, err := l.ProposeAll(ctx, [][]byte{entry})
	return append(applied, cluster.Applied{})[0], err
}

func (l roundLog) ProposeAll(ctx context.Context, entries [][]byte) (applied []cluster.Applied, _ error) {
	letters := map[fsm.Type]string{
		fsm.TypeCreateEvent: "c", fsm.TypeRunEvent: "r", fsm.TypeEventEffects: "e", fsm.TypeFinishEvent: "f",
	}
	round := ""
	defer func() { l.rounds <- round }()
	for _, entry := range entries {
		one, err := l.Log.Propose(ctx, entry)
		if err != nil {
			return applied, err
		}
		applied = append(applied, one)
		round += letters[fsm.Type(entry[0])]
	}
	return applied, nil
}

// withRunner runs a test in virtual time, with a runner that leads.
func withRunner(t *testing.T, test func(t *testing.T, runner *Runner, log roundLog)) {
	synctest.Test(t, func(t *testing.T) {
		log := roundLog{memlog.New(), make(chan string, 16)}
		runner := New(Options{Log: log, Registry: log.Registry, Logger: hclog.NewNullLogger(), LogWait: time.Second,
			MaxOpen: 8, MaxTokens: 8, Now: time.Now})
		defer lead(t, log.Log, runner, 1)()
		test(t, runner, log)
	})
}

func TestRun_RoundsOfReplication(t *testing.T) {
	effects := registry.EventEffects{Warnings: []string{"warning"}}
	for _, tt := range []struct {
		name          string
		detach        bool
		waits         time.Duration
		before, after bool   // effects are staged before Begin, or after it
		want          string // the rounds as roundLog records them, separated by spaces
	}{
		{name: "ordinary", want: "cr f"},
		{name: "with warnings", after: true, want: "cr ef"},
		{name: "with marks and warnings", before: true, after: true, want: "cre ef"},
		{name: "short wait", waits: createDelay / 2, want: "cr f"},
		{name: "long wait", waits: 2 * createDelay, want: "c r f"},
		{name: "detached", detach: true, want: "c r f"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withRunner(t, func(t *testing.T, runner *Runner, log roundLog) {
				work := func(e *Execution) (registry.EventFinish, error) {
					time.Sleep(tt.waits)
					if tt.before {
						e.Stage(effects)
					}
					err := e.Begin(nil)
					if tt.after {
						e.Stage(effects)
					}
					return registry.EventFinish{State: registry.EventDone}, err
				}
				job := Job{ID: "e", Kind: registry.CommandPin}
				if _, err := runner.Do(t.Context(), job, tt.detach, planOf(work)); err != nil {
					t.Fatal(err)
				}
				synctest.Wait()
				var rounds []string
				for len(log.rounds) > 0 {
					rounds = append(rounds, <-log.rounds)
				}
				if got := strings.Join(rounds, " "); got != tt.want {
					t.Errorf("got the rounds %q, want %q", got, tt.want)
				}
				if ev, _ := log.Registry().Event("e"); tt.after && !slices.Equal(ev.Warnings, effects.Warnings) {
					t.Errorf("got the warnings %q, want %q", ev.Warnings, effects.Warnings)
				}
			})
		})
	}
}

func planOf(work Work) func() (Work, error) { return func() (Work, error) { return work, nil } }

// The planes have their own runners, so another command can take an ID before the entry "created" is proposed.
func TestRun_SendsNothingUnderAnotherCommandsID(t *testing.T) {
	for name, waits := range map[string]time.Duration{"ready": 0, "waiting": time.Hour} {
		t.Run(name, func(t *testing.T) {
			withRunner(t, func(t *testing.T, runner *Runner, log roundLog) {
				work := func(e *Execution) (f registry.EventFinish, err error) {
					other := registry.EventCreate{ID: "e", Kind: registry.CommandDelete, Term: 1}
					log.Commit(t, fsm.EncodeCreateEvent(other))
					select {
					case <-time.After(waits):
					case <-e.Context().Done():
					}
					err = e.Begin(nil)
					if err == nil {
						t.Error("Begin succeeded, want an error")
					}
					return f, err
				}
				began := time.Now()
				_, err := runner.Do(t.Context(), Job{ID: "e", Kind: registry.CommandPin}, false, planOf(work))
				if took := time.Since(began); !errors.As(err, new(*ConflictError)) || took > createDelay {
					t.Errorf("got %v after %v, want a ConflictError within %v", err, took, createDelay)
				}
				if ev, _ := log.Registry().Event("e"); ev.State.Final() {
					t.Errorf("the other command is %s, want it to be open", ev.State)
				}
			})
		})
	}
}
