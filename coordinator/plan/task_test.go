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
)

// termLength is when wantLog ends the term.
const termLength = time.Minute

type logFunc func(values ...any)

// wantLog runs a task in virtual time until it returns or the term ends, and compares what it has logged. Each line
// starts with the time. synctest fails the test if a goroutine outlives the driver.
func wantLog(t *testing.T, run func(task *Task, log logFunc), want ...string) {
	t.Helper()
	var got []string
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		log := func(values ...any) { got = append(got, fmt.Sprint(time.Since(began), " ", fmt.Sprint(values...))) }
		ctx, cancel := context.WithTimeout(t.Context(), termLength)
		defer cancel()
		mustRun(ctx, t, Driver{}, New(func(task *Task) { run(task, log) }))
	})
	if !slices.Equal(got, want) {
		t.Errorf("log = %q, want %q", got, want)
	}
}

// sleeper returns a task that sleeps beyond the end of the term.
func sleeper(name string, log logFunc) func(*Task) {
	return func(task *Task) {
		defer log(name, " stopped")
		task.Sleep(2 * termLength)
		log(name, " continued")
	}
}

func TestTask_RunsUntilItWaits(t *testing.T) {
	wantLog(t, func(task *Task, log logFunc) {
		var box Mailbox[string]
		task.Go(func(task *Task) {
			log("child")
			task.Sleep(time.Second)
			box.Send("a")
			box.Send("b")
			log("sent")
		})
		log("parent")
		log(box.Receive(task), box.Receive(task))
	}, "0s child", "0s parent", "1s sent", "1s ab")
}

func TestTask_EndsWithItsParent(t *testing.T) {
	wantLog(t, func(task *Task, log logFunc) {
		parent := task.Go(func(task *Task) {
			task.Go(sleeper("child", log))
			task.Sleep(time.Second)
		})
		log(parent.Running())
		task.Sleep(2 * time.Second)
		log(parent.Running())
	}, "0s true", "1s child stopped", "2s false")
}

func TestTask_EndsWithTheTerm(t *testing.T) {
	wantLog(t, func(task *Task, log logFunc) {
		defer log("main stopped")
		task.Go(sleeper("child", log))
		task.Do(&Spawn{Planner: New(sleeper("spawned planner", log))})
	}, "1m0s spawned planner stopped", "1m0s main stopped", "1m0s child stopped")
}

func TestTask_StopCancelsItsAction(t *testing.T) {
	poll := &Poll{}
	actions := New(func(task *Task) {
		task.Go(func(task *Task) { task.Do(poll) }).Stop()
	}).Step(time.Time{}, Start{})

	if len(actions) != 3 || actions[0] != poll || actions[1].(*Cancel).Action != poll {
		t.Errorf("actions = %#v, want the poll, its cancellation and an exit", actions)
	}
}

func waitInParent(parent *Task) { parent.Go(func(*Task) { parent.Sleep(time.Second) }) }

func TestTask_WaitInAnotherTaskPanicsWithItsStack(t *testing.T) {
	defer func() {
		got := fmt.Sprint(recover())
		if !strings.Contains(got, "only in its own function") || !strings.Contains(got, "waitInParent") {
			t.Errorf("panic = %s, want the cause and the function that waited", got)
		}
	}()
	New(waitInParent).Step(time.Time{}, Start{})
}

func TestWithin(t *testing.T) {
	wantLog(t, func(task *Task, log logFunc) {
		log(task.Within(5*time.Second, func(task *Task) { task.Sleep(time.Second) }))
		log(task.Within(5*time.Second, sleeper("slow", log)))
	}, "1s true", "6s slow stopped", "6s false")
}

func TestForEach_LimitsConcurrency(t *testing.T) {
	wantLog(t, func(task *Task, log logFunc) {
		ForEach(task, []time.Duration{5, 1, 2, 4}, 2, func(task *Task, seconds time.Duration) {
			log("item ", int(seconds))
			task.Sleep(seconds * time.Second)
		})
		log("done")
	}, "0s item 5", "0s item 1", "1s item 2", "3s item 4", "7s done")
}

func TestTryEach_StopsAtFirstError(t *testing.T) {
	wantLog(t, func(task *Task, log logFunc) {
		log(TryEach(task, []string{"first", "bad", "never started"}, 3, func(task *Task, item string) error {
			if item == "bad" {
				return errors.New("failed")
			}
			sleeper(item, log)(task)
			return nil
		}))
	}, "0s first stopped", "0s failed")
}

func TestSemaphore_SkipsStoppedTasks(t *testing.T) {
	wantLog(t, func(task *Task, log logFunc) {
		slots := NewSemaphore(1)
		slots.Acquire(task)
		var users []*Task
		for i := range 4 {
			users = append(users, task.Go(func(task *Task) {
				slots.Acquire(task)
				defer slots.Release()
				log("user ", i)
				task.Sleep(time.Second)
			}))
		}
		users[0].Stop() // while it waits
		slots.Release()
		users[1].Stop() // after it was given the slot
		task.Sleep(5 * time.Second)
		slots.Acquire(task)
		log("free")
	}, "0s user 2", "1s user 3", "5s free")
}
