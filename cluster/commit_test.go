package cluster

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
)

// Commit ends with what is known of the entry: applied, refused, or possibly applied.
func TestCommit(t *testing.T) {
	other := errors.New("something else")
	for _, tt := range []struct {
		name     string
		answers  []error // the last one again and again
		attempts int     // 0: until the context ends
		want     []error
		repeated bool
	}{
		{"at once", []error{nil}, 1, nil, false},
		{"no leader at first", []error{ErrNoLeader, &NotLeaderError{}, ErrBusy, ErrStarting, other, nil},
			6, nil, false},
		{"not before a format level", []error{fmt.Errorf("%w: %w", ErrLevel, ErrInvalid), nil}, 2, nil, false},
		{"an answer is lost", []error{unknown(ErrStopped), ErrNoLeader, nil}, 3, nil, true},
		{"too large", []error{ErrNoLeader, ErrTooLarge}, 2, []error{ErrTooLarge}, false},
		{"invalid", []error{ErrInvalid}, 1, []error{ErrInvalid}, false},
		{"this replica stops", []error{ErrStopped}, 1, []error{ErrStopped}, false},
		{"this replica stops, and an answer was lost", []error{unknown(other), ErrStopped}, 2,
			[]error{ErrStopped, ErrUnknownOutcome}, false},
		{"never a leader", []error{ErrNoLeader}, 0, []error{ErrNoLeader}, false},
		{"never a leader again", []error{unknown(other), ErrNoLeader}, 0,
			[]error{ErrNoLeader, ErrUnknownOutcome}, false},
		{"never the level", []error{ErrLevel}, 0, []error{ErrLevel, ErrInvalid}, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				attempts, told := 0, 0
				a, err := Commit(ctx, func(context.Context) (Applied, error) {
					attempts++
					return Applied{Index: 7}, tt.answers[min(attempts, len(tt.answers))-1]
				}, func(error) { told++ })
				if len(tt.want) == 0 && (err != nil || a.Index != 7 || a.Repeated != tt.repeated) ||
					tt.want != nil && err == nil {
					t.Errorf("%+v, %v", a, err)
				}
				for _, want := range tt.want {
					if !errors.Is(err, want) {
						t.Errorf("%v, want %v", err, want)
					}
				}
				unsure := errors.Is(err, ErrUnknownOutcome)
				if unsure != (len(tt.want) == 2 && tt.want[1] == ErrUnknownOutcome) {
					t.Errorf("%v: unknown is %v", err, unsure)
				}
				if tt.attempts > 0 && (attempts != tt.attempts || told != attempts-1) ||
					tt.attempts == 0 && (ctx.Err() == nil || attempts < 400) {
					t.Errorf("%d attempts, told of %d failures, want %d attempts", attempts, told, tt.attempts)
				}
			})
		})
	}
}

// An attempt that hangs has an end, and so has a call whose context has ended before.
func TestCommit_Hangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		attempts := 0
		a, err := Commit(t.Context(), func(ctx context.Context) (Applied, error) {
			if attempts++; attempts == 1 {
				<-ctx.Done()
				return Applied{}, unknown(ctx.Err())
			}
			return Applied{}, nil
		})
		if err != nil || !a.Repeated || attempts != 2 {
			t.Errorf("%+v, %v after %d attempts", a, err, attempts)
		}
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := Commit(ended, nil); !errors.Is(err, context.Canceled) || errors.Is(err, ErrUnknownOutcome) {
			t.Error(err)
		}
	})
}

// An entry that the cluster does not write yet is told from one that it never takes, at the leader and
// at others.
func TestSubmit_BeforeItsLevel(t *testing.T) {
	t.Parallel()
	c := openCluster(t, 3, nil) // whose level stays the first
	leader, others := c.leader()
	early := fsm.EncodeReplace(fsm.Replace{Step: fsm.ReplaceAbort, At: now()})
	broken := batch(1, 1, 0)
	broken[len(broken)-1]++
	for _, n := range []*Node{leader, others[0]} {
		if _, err := n.Submit(ctxFor(t, patience), early); !errors.Is(err, ErrLevel) || !errors.Is(err, ErrInvalid) {
			t.Errorf("%s: %v, want %v", n.id, err, ErrLevel)
		}
		if _, err := n.Submit(ctxFor(t, patience), broken); !errors.Is(err, ErrInvalid) || errors.Is(err, ErrLevel) {
			t.Errorf("%s, broken: %v", n.id, err)
		}
	}
}
