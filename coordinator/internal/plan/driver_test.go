package plan

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestDriver_DeliversResultsInTimeOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var trace []string
		var a *Agenda
		began := time.Now()
		note := func(what string) func() {
			return func() { trace = append(trace, fmt.Sprint(what, " ", a.Since(began))) }
		}
		var child *Agenda
		child = NewAgenda(func() { child.After(2*time.Second, child.Exit) })
		a = NewAgenda(func() {
			poll := &Poll{}
			a.Do(poll, func() { note(fmt.Sprint("ended=", poll.Ended))() })
			a.Do(&Spawn{Planner: child}, note("child"))
			a.Cancel(a.After(time.Second, note("cancelled")))
			a.After(time.Hour, note("after the exit"))
			a.After(3*time.Second, a.Exit)
		})
		Driver{Perform: func(_ context.Context, action Action, _ func(Observation) bool) {
			action.(*Poll).Ended = true
		}}.Run(t.Context(), a)

		if want := []string{"ended=true 0s", "child 2s"}; !slices.Equal(trace, want) {
			t.Errorf("trace = %q, want %q", trace, want)
		}
		if took := time.Since(began); took != 3*time.Second {
			t.Errorf("Run returned after %v, want 3s", took)
		}
	})
}

func TestDriver_DeliversEventsBeforeBarrier(t *testing.T) {
	var observer directory.DeleteObserver
	stopped := false
	var a *Agenda
	var deleted []Copy
	del := &Delete{}
	a = NewAgenda(func() {
		watch := &Watch{Chunks: map[Chunk]bool{{Hash: "watched"}: true}}
		a.Watch(watch, func(events Events) { deleted = append(deleted, events.Deleted...) })
		a.Delete(del, func() (Deletion, error) { return Deletion{Keys: make([]chunks.Key, len(deleted))}, nil }, a.Exit)
	})
	Driver{
		Observe: func(o directory.DeleteObserver) func() {
			observer = o
			return func() { stopped = true }
		},
		Perform: func(_ context.Context, _ Action, step func(Observation) bool) {
			for _, hash := range []string{"watched", "other", "watched"} {
				observer.Deleted("a", chunks.Space{}, []byte(hash))
			}
			step(Barrier{Delete: del})
		},
	}.Run(t.Context(), a)

	if len(del.Deletion.Keys) != 1 || !stopped {
		t.Errorf("got %d deletes at the barrier, want 1; watch stopped: %v", len(del.Deletion.Keys), stopped)
	}
}

func TestDriver_StopsSteppingWhenTheTermEnds(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	var a *Agenda
	a = NewAgenda(func() {
		a.Delete(&Delete{}, func() (Deletion, error) {
			t.Error("the planner was asked for keys after its term")
			return Deletion{}, nil
		}, func() { t.Error("the planner got a result after its term") })
	})
	Driver{Perform: func(_ context.Context, action Action, step func(Observation) bool) {
		cancel()
		if step(Barrier{Delete: action.(*Delete)}) {
			t.Error("step reported a running planner")
		}
	}}.Run(ctx, a)
}
