package executor

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// A command is logged as running before any worker receives it.
func TestDo_LogsBeforeSending(t *testing.T) {
	f := newFixture(t, Options{})
	f.startEngine("i", func(m lmcache.Message) []byte {
		if ev, _ := f.log.Registry().Event("e"); ev.State != registry.EventRunning {
			t.Errorf("got state %q when the request arrived, want running", ev.State)
		}
		return replyTokens(1)(m)
	})
	f.wantDone(clearWithID("e"), 1)
}

// An event ID is an idempotency key, for concurrent requests and across terms. It cannot be reused for another command.
func TestDo_EventIDIsIdempotent(t *testing.T) {
	f := newFixture(t, Options{})
	w := f.startEngine("i", replyTokens(9))[0]
	c := clearWithID("e")
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			if ev := f.wantDone(c, 9); ev.ID != "e" {
				t.Errorf("got ID %q, want e", ev.ID)
			}
		})
	}
	wg.Wait()
	f.stepDown()
	f.lead(2)
	f.wantDone(c, 9)
	w.wantRequests(t, 1)

	c.Source.Location = disk
	if _, err := f.do(c); !isA[*lifecycle.ConflictError](err) {
		t.Errorf("another command with the same ID: got %v, want a ConflictError", err)
	}
}

// Losing leadership cancels running commands. The next term marks them as interrupted, and does not resend them.
func TestLead_EndsWithItsCommands(t *testing.T) {
	f := newFixture(t, Options{Deadline: time.Minute})
	w := f.startEngine("i", noReply)[0]
	done := f.start(clearWithID("e"))
	<-w.arrived
	f.stepDown()
	wantError(t, <-done, lifecycle.ErrOutcomeUnknown)
	wantError(t, <-f.start(clearOf("i")), lifecycle.ErrNotLeading)

	f.lead(2)
	f.wantFailure(clearWithID("e"), registry.EventInterrupted, CauseInterrupted, "")
	w.wantRequests(t, 1)
}

// A command continues if its client disconnects.
func TestDo_ClientCancels(t *testing.T) {
	f := newFixture(t, Options{})
	release := make(chan struct{})
	w := f.startEngine("i", replyAfter(release, 3))[0]
	ctx, cancel := context.WithCancel(t.Context())
	go func() { <-w.arrived; cancel() }()
	_, err := f.exec.Do(ctx, clearWithID("e"))
	wantError(t, err, context.Canceled)
	close(release)
	f.wantDone(clearWithID("e"), 3)
}

// A detached command returns before its worker replies, and finishes in the background.
func TestDo_Detached(t *testing.T) {
	f := newFixture(t, Options{})
	release := make(chan struct{})
	f.startEngine("i", replyAfter(release, 3))
	c := f.detach(clearOf("i"))
	close(release)
	f.wantDone(c, 3)
}

// If an entry is committed but its proposal returns an unknown outcome, the command is sent at most once, and its
// operation still ends.
func TestDo_UnknownProposalOutcome(t *testing.T) {
	for _, tt := range []struct {
		name         string
		proposal     int // the one that is affected, counting from 1
		wantState    registry.EventState
		wantRequests int
	}{
		{"create", 1, registry.EventFailed, 0},
		{"run", 2, registry.EventFailed, 0},
		{"finish", 3, registry.EventDone, 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture(t, Options{})
			w := f.startEngine("i", replyTokens(3))[0]
			proposals := 0
			f.log.SetFault(func(context.Context, []byte) (apply bool, err error) {
				proposals++
				if proposals == tt.proposal {
					return true, cluster.ErrUnknownOutcome
				}
				return true, nil
			})
			ev, err := f.do(clearOf("i"))
			if ev.State != tt.wantState || (err == nil) != (tt.wantState == registry.EventDone) {
				t.Errorf("got state %q and error %v, want state %q", ev.State, err, tt.wantState)
			}
			w.wantRequests(t, tt.wantRequests)
			wantNoOpenOperations(t, f.log.Registry())
		})
	}
}

// If the log rejects the first entry, the command fails with a definite error, and its event ID can be used again.
func TestDo_RejectedProposal(t *testing.T) {
	for _, tt := range []struct{ err, want error }{
		{cluster.ErrNotLeader, lifecycle.ErrNotLeading},
		{cluster.ErrNoLeader, lifecycle.ErrNotLeading},
		{cluster.ErrStopped, lifecycle.ErrNotLeading},
		{cluster.ErrBusy, lifecycle.ErrBusy},
		{context.DeadlineExceeded, lifecycle.ErrBusy},
		{cluster.ErrTooLarge, cluster.ErrTooLarge},
		{cluster.ErrInvalid, cluster.ErrInvalid},
	} {
		t.Run(tt.err.Error(), func(t *testing.T) {
			f := newFixture(t, Options{})
			w := f.startEngine("i", replyTokens(3))[0]
			proposals := 0
			f.log.SetFault(func(context.Context, []byte) (bool, error) { proposals++; return false, tt.err })
			if _, err := f.do(clearWithID("e")); !errors.Is(err, tt.want) ||
				errors.Is(err, lifecycle.ErrOutcomeUnknown) {
				t.Errorf("got error %v, want only %v", err, tt.want)
			}
			if proposals != 1 {
				t.Errorf("got %d proposals, want 1", proposals)
			}
			w.wantRequests(t, 0)

			f.log.SetFault(nil)
			f.wantDone(clearWithID("e"), 3)
		})
	}
}

// If a result is too large for a log entry, it is recorded without the workers' error texts.
func TestDo_OversizedResult(t *testing.T) {
	f := newFixture(t, Options{})
	f.startEngine("i", replyWith(&lmcache.ErrorMsg{Error: strings.Repeat("x", 1000)}))
	f.log.SetFault(func(_ context.Context, entry []byte) (apply bool, err error) {
		if len(entry) > 1500 {
			return false, cluster.ErrTooLarge
		}
		return true, nil
	})
	ev := f.wantFailure(clearOf("i"), registry.EventFailed, CauseWorkerError, "")
	want := []registry.WorkerOutcome{{WorkerRef: workerRef("i", 0), State: registry.EventFailed}}
	if !slices.Equal(ev.Workers, want) {
		t.Errorf("got results %+v, want %+v", ev.Workers, want)
	}
	wantNoOpenOperations(t, f.log.Registry())
}

// MaxOpen limits the number of open commands across all instances.
func TestDo_MaxOpen(t *testing.T) {
	f := newFixture(t, Options{MaxOpen: 1})
	release := make(chan struct{})
	w := f.startEngine("i", replyAfter(release, 3))[0]
	f.startEngine("j", replyTokens(1))
	first := f.start(pinOf("i", 4))
	<-w.arrived
	wantError(t, <-f.start(pinOf("j", 4)), lifecycle.ErrBusy)
	close(release)
	wantError(t, <-first, nil)
	if s := f.exec.Stats(); s.Open != 0 || s.Finished[Outcome{registry.CommandPin, "done"}] != 1 {
		t.Errorf("got stats %+v, want 0 open commands and 1 done", s)
	}
}

// MaxTokens limits the total tokens of open commands. A command that runs alone may exceed it.
func TestDo_MaxTokens(t *testing.T) {
	f := newFixture(t, Options{MaxTokens: 4})
	release := make(chan struct{})
	w := f.startEngine("i", replyAfter(release, 3))[0]
	f.startEngine("j", replyTokens(1))
	first := f.start(pinOf("i", 3))
	<-w.arrived
	wantError(t, <-f.start(pinOf("j", 2)), lifecycle.ErrBusy)
	f.wantDone(pinOf("j", 1), 1)
	close(release)
	wantError(t, <-first, nil)
	f.wantDone(pinOf("j", 5), 1)
}

// New reports all invalid options at once.
func TestOptions_Validate(t *testing.T) {
	_, err := New(Options{Deadline: -1})
	for _, want := range []string{"no Log", "no Registry", "negative limits"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want one with %q", err, want)
		}
	}
}
