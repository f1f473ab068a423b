package plan

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// mustRun runs a planner, and fails the test on an error.
func mustRun(ctx context.Context, t *testing.T, d Driver, planner Planner) {
	t.Helper()
	if err := d.Run(ctx, t.Name(), planner); err != nil {
		t.Errorf("Run = %v, want nil", err)
	}
}

func TestDriver_DeliversResultsInTimeOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var trace []string
		began := time.Now()
		note := func(what string) { trace = append(trace, fmt.Sprint(what, " ", time.Since(began))) }
		noteAfter := func(action Action, what string) func(*Task) {
			return func(task *Task) {
				task.Do(action)
				note(what)
			}
		}
		child := New(func(task *Task) { task.Sleep(2 * time.Second) })
		planner := New(func(task *Task) {
			task.Go(noteAfter(&Spawn{Planner: child}, "child"))
			task.Go(noteAfter(&Sleep{For: time.Second}, "cancelled")).Stop()
			task.Go(noteAfter(&Sleep{For: time.Hour}, "after the exit"))
			poll := &Poll{}
			task.Do(poll)
			note(fmt.Sprint("ended=", poll.Ended))
			task.Sleep(3 * time.Second)
		})
		mustRun(t.Context(), t, Driver{Perform: func(_ context.Context, action Action, _ func(Observation) bool) {
			action.(*Poll).Ended = true
		}}, planner)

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
	a = New(func(task *Task) {
		watch := &Watch{Chunks: map[Chunk]bool{{Hash: "watched"}: true}}
		a.Watch(watch, func(events Events) { deleted = append(deleted, events.Deleted...) })
		task.Delete(del, func() (Deletion, error) { return Deletion{Keys: make([]chunks.Key, len(deleted))}, nil })
	})
	mustRun(t.Context(), t, Driver{
		Observe: func(o directory.DeleteObserver) func() {
			observer = o
			return func() { stopped = true }
		},
		Perform: func(_ context.Context, _ Action, step func(Observation) bool) {
			for _, hash := range []string{"watched", "other", "watched"} {
				observer.Deleted("a", chunks.Namespace{}, []byte(hash))
			}
			step(Barrier{Delete: del})
		},
	}, a)

	if len(del.Deletion.Keys) != 1 || !stopped {
		t.Errorf("got %d deletes at the barrier, want 1; watch stopped: %v", len(del.Deletion.Keys), stopped)
	}
}

func TestDriver_StopsSteppingWhenTheTermEnds(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	a := New(func(task *Task) {
		task.Delete(&Delete{}, func() (Deletion, error) {
			t.Error("the planner was asked for keys after its term")
			return Deletion{}, nil
		})
		t.Error("the planner got a result after its term")
	})
	mustRun(ctx, t, Driver{Perform: func(_ context.Context, action Action, step func(Observation) bool) {
		cancel()
		if step(Barrier{Delete: action.(*Delete)}) {
			t.Error("step reported a running planner")
		}
	}}, a)
}

func plantedBug() { panic("planted bug") }

// synctest fails this test if a task or an action outlives the driver.
func TestDriver_PanicEndsOnlyItsPlanner(t *testing.T) {
	perform := func(_ context.Context, action Action, step func(Observation) bool) {
		del, isDelete := action.(*Delete)
		if !isDelete {
			plantedBug()
		}
		if step(Barrier{Delete: del}) {
			t.Error("the gate may send a delete whose planner has panicked")
		}
	}
	for name, faulty := range map[string]func(*Task){
		"in the first step": func(*Task) { plantedBug() },
		"in an action":      func(task *Task) { task.Do(&Poll{}) },
		"in a child": func(task *Task) {
			task.Within(time.Minute, func(task *Task) {
				task.Sleep(time.Second)
				plantedBug()
			})
		},
		"at the gate": func(task *Task) {
			task.Delete(&Delete{}, func() (Deletion, error) {
				plantedBug()
				return Deletion{}, nil
			})
		},
		"in several deferred calls": func(task *Task) {
			for range 5 {
				task.Go(func(task *Task) {
					defer plantedBug()
					task.Sleep(time.Hour)
				})
			}
		},
		"in a task that its child has resumed": func(task *Task) {
			var mailbox Mailbox[int]
			task.Go(func(task *Task) {
				task.Sleep(time.Second)
				mailbox.HandOver(1)
			})
			mailbox.Receive(task)
			plantedBug()
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var log strings.Builder
				logger := hclog.New(&hclog.LoggerOptions{Output: &log})
				driver := Driver{Perform: perform, Panics: panics.NewGuard(), Logger: logger}
				stopped := false
				spawn := &Spawn{Name: "faulty-job", Planner: New(func(task *Task) {
					task.Go(sleeper("sibling", func(...any) { stopped = true }))
					faulty(task)
				})}

				if err := driver.Run(t.Context(), "parent", New(func(task *Task) { task.Do(spawn) })); err != nil {
					t.Errorf("Run of the parent = %v, want nil", err)
				}
				if !spawn.Panicked || !stopped {
					t.Errorf("Panicked = %t, sibling stopped = %t, want both true", spawn.Panicked, stopped)
				}
				if got := log.String(); !strings.Contains(got, "faulty-job") || !strings.Contains(got, "plantedBug") {
					t.Errorf("log = %s, want the planner's name and the function that panicked", got)
				}
			})
		})
	}
}

func TestDriver_PanicOfOperationEndsItsParent(t *testing.T) {
	driver := Driver{Perform: func(_ context.Context, action Action, _ func(Observation) bool) {
		action.(*Operation).Panicked = true
	}}
	err := driver.Run(t.Context(), "parent", New(func(task *Task) {
		task.Do(&Operation{})
		t.Error("the parent has continued")
	}))
	if !errors.Is(err, panics.ErrPanicked) {
		t.Errorf("Run = %v, want %v", err, panics.ErrPanicked)
	}
}
