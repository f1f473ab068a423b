package plan

import (
	"container/list"
	"fmt"
	"iter"
	"runtime/debug"
	"time"
)

// Task is a coroutine that lets a planner wait for its actions in sequential code.
//
// Tasks run only inside Agenda.Step, one at a time, and each runs until it waits. They therefore share state without
// locks, and the planner stays deterministic.
//
// A task is stopped when its parent or its planner ends. Its pending wait then does not return: as with
// runtime.Goexit, only its deferred calls run. Those may start actions, but cannot wait for them.
type Task struct {
	agenda   *Agenda
	children list.List // of *Task
	ended    bool      // it has returned or is being stopped
	entered  bool      // it is executing, or has resumed a task that is

	// The coroutine, from iter.Pull.
	next  func() (struct{}, bool)
	stop  func()
	yield func(struct{}) bool
}

// stopSignal is the panic value that unwinds a stopped task. runtime.Goexit would also end the driver's goroutine.
type stopSignal struct{}

// Go starts a task that ends with the planner at the latest. It returns when the task first waits.
func (a *Agenda) Go(run func(*Task)) *Task { return a.startTask(&a.tasks, run) }

// Go starts a child task, which ends with t at the latest. It returns when the child first waits.
func (t *Task) Go(run func(*Task)) *Task { return t.agenda.startTask(&t.children, run) }

// Do performs an action, and returns when its result fields are set. Stopping the task cancels the action.
func (t *Task) Do(action Action) { t.perform(action, callbacks{}) }

// Sleep waits for a delay. Even a delay of 0 lasts until a later step.
func (t *Task) Sleep(delay time.Duration) { t.Do(&Sleep{For: delay}) }

// Delete performs a delete. decide is called after each barrier, and returns what may be deleted at that moment. It
// must not wait.
func (t *Task) Delete(d *Delete, decide func() (Deletion, error)) {
	t.perform(d, callbacks{barrier: decide})
}

// Running reports whether the task has neither returned nor been stopped. It is false for a nil task.
func (t *Task) Running() bool { return t != nil && !t.ended }

// Stop ends a waiting task and its descendants, and returns when their deferred calls have run. It does nothing unless
// the task is running. A task must not stop itself or an ancestor.
func (t *Task) Stop() {
	if !t.Running() {
		return
	}
	t.ended = true
	// A panicking task stops its children, one of which may have resumed it. The panic will unwind that child next.
	if !t.entered {
		t.switchTo(t.stop)
	}
}

// StopChildren stops the tasks that were started with t.Go, oldest first.
func (t *Task) StopChildren() { stopAll(&t.children) }

func stopAll(tasks *list.List) {
	defer func() {
		if tasks.Len() > 0 { // A task's deferred call has panicked.
			stopAll(tasks)
		}
	}()
	for tasks.Len() > 0 {
		tasks.Remove(tasks.Front()).(*Task).Stop()
	}
}

func (a *Agenda) startTask(siblings *list.List, run func(*Task)) *Task {
	t := &Task{agenda: a}
	entry := siblings.PushBack(t)
	t.next, t.stop = iter.Pull(func(yield func(struct{}) bool) {
		defer func() {
			t.ended = true
			t.StopChildren()
			siblings.Remove(entry)
		}()
		defer recoverStop()
		t.yield = yield
		run(t)
	})
	t.resume()
	return t
}

// recoverStop ends the unwinding of a stopped task. To any other panic it adds the task's stack, which is lost when
// iter.Pull passes the panic on.
func recoverStop() {
	if cause := recover(); cause != nil && cause != (stopSignal{}) {
		panic(fmt.Sprintf("%v\n\n%s", cause, debug.Stack()))
	}
}

func (t *Task) perform(action Action, c callbacks) {
	c.waiter = t
	t.agenda.add(action, c)
	defer func() {
		if t.ended {
			t.agenda.Cancel(action)
		}
	}()
	t.suspend()
}

// suspend waits until the task is resumed.
func (t *Task) suspend() {
	if t.agenda.current != t {
		panic("plan: a task can wait only in its own function")
	}
	if t.ended || !t.yield(struct{}{}) {
		panic(stopSignal{})
	}
}

// resume runs the task until it waits again. It does nothing if the task has ended.
func (t *Task) resume() { t.switchTo(func() { t.next() }) }

// switchTo makes t the current task while enter runs its coroutine.
func (t *Task) switchTo(enter func()) {
	caller := t.agenda.current
	t.agenda.current = t
	t.entered = true
	defer func() {
		t.agenda.current = caller
		t.entered = false
	}()
	enter()
}

// wake resumes a suspended task later in the current step.
func (t *Task) wake() { t.agenda.woken = append(t.agenda.woken, t) }
