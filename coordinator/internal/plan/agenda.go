package plan

import (
	"container/list"
	"time"
)

// Agenda is a Planner that routes each observation to the Task that waits for it, or to the callback that was
// registered with its action. Both run inside Step, one at a time, and start further actions.
type Agenda struct {
	start   func()
	now     time.Time
	actions []Action // started during the current step
	running map[Action]callbacks
	exited  bool

	tasks   list.List // of *Task, those without a parent
	current *Task     // the task that is executing, or nil
	woken   []*Task   // to be resumed in the current step
}

// callbacks are the task and the functions that receive the observations about one action. Each may be nil.
type callbacks struct {
	waiter  *Task
	done    func()
	barrier func() (Deletion, error)
	events  func(Events)
}

// New returns an agenda that runs main as a task, and exits when it returns.
func New(main func(*Task)) *Agenda {
	a := NewAgenda(nil)
	a.start = func() {
		a.Go(func(t *Task) {
			main(t)
			t.StopChildren() // Their deferred actions must precede the exit.
			a.Exit()
		})
	}
	return a
}

// NewAgenda returns an agenda that calls start in its first step.
func NewAgenda(start func()) *Agenda {
	return &Agenda{start: start, running: map[Action]callbacks{}}
}

// Step implements Planner.
func (a *Agenda) Step(now time.Time, o Observation) []Action {
	a.now = now
	switch o := o.(type) {
	case Start:
		a.start()
	case Done:
		registered := a.running[o.Action]
		delete(a.running, o.Action)
		if registered.waiter != nil {
			registered.waiter.resume()
		} else if registered.done != nil {
			registered.done()
		}
	case Barrier:
		o.Delete.Deletion, o.Delete.Veto = Deletion{}, nil
		if decide := a.running[o.Delete].barrier; decide != nil {
			o.Delete.Deletion, o.Delete.Veto = decide()
		}
	case Events:
		if observe := a.running[o.Watch].events; observe != nil {
			observe(o)
		}
	case End:
		a.Exit()
	}
	for i := 0; i < len(a.woken) && !a.exited; i++ { // A task may wake further ones.
		a.woken[i].resume()
	}
	a.woken = nil
	if a.exited {
		stopAll(&a.tasks)
	}
	actions := a.actions
	a.actions = nil
	return actions
}

// Now returns the time of the current step.
func (a *Agenda) Now() time.Time { return a.now }

// Since returns the time from t, which is an earlier Now, to the current step.
func (a *Agenda) Since(t time.Time) time.Duration { return a.now.Sub(t) }

// Do starts an action, and calls done, unless it is nil, when the action has its result.
func (a *Agenda) Do(action Action, done func()) { a.add(action, callbacks{done: done}) }

// After calls then after a delay.
func (a *Agenda) After(delay time.Duration, then func()) *Sleep {
	sleep := &Sleep{For: delay}
	a.Do(sleep, then)
	return sleep
}

// Delete starts a delete. decide is called after each barrier, and returns what may be deleted at that moment.
func (a *Agenda) Delete(d *Delete, decide func() (Deletion, error), done func()) {
	a.add(d, callbacks{done: done, barrier: decide})
}

// Watch starts a watch, and passes its events to observe.
func (a *Agenda) Watch(w *Watch, observe func(Events)) { a.add(w, callbacks{events: observe}) }

// Cancel cancels an action if it is running. Its callbacks are not called again, except that a Watch still delivers
// the events that it has collected. To replace a watch without a gap, start the new one first.
func (a *Agenda) Cancel(action Action) {
	if registered, running := a.running[action]; running {
		a.running[action] = callbacks{events: registered.events}
		a.actions = append(a.actions, &Cancel{Action: action})
	}
}

// Forget drops the callbacks of all running actions. The actions continue, but a Delete sends nothing more. A task
// that waits for one of them never continues.
func (a *Agenda) Forget() { clear(a.running) }

// Exit ends the planner and its tasks. Actions that are started afterwards are ignored.
func (a *Agenda) Exit() {
	if !a.exited {
		a.exited = true
		a.actions = append(a.actions, &Exit{})
		a.Forget()
	}
}

func (a *Agenda) add(action Action, c callbacks) {
	if !a.exited {
		a.running[action] = c
		a.actions = append(a.actions, action)
	}
}
