package plan

import (
	"container/list"
	"time"
)

// Agenda is a Planner that runs tasks, and routes each observation to the one that waits for it.
type Agenda struct {
	main    func(*Task)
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
	barrier func() (Deletion, error)
	events  func(Events)
}

// New returns an agenda that runs main as a task, and exits when it returns.
func New(main func(*Task)) *Agenda { return &Agenda{main: main, running: map[Action]callbacks{}} }

// Step implements Planner.
func (a *Agenda) Step(now time.Time, o Observation) []Action {
	a.now = now
	switch o := o.(type) {
	case Start:
		a.Go(func(t *Task) {
			a.main(t)
			t.StopChildren() // Their deferred actions must precede the exit.
			a.exit()
		})
	case Done:
		registered := a.running[o.Action]
		delete(a.running, o.Action)
		if registered.waiter != nil {
			registered.waiter.resume()
		}
	case Barrier:
		o.Delete.Deletion = Deletion{}
		o.Delete.Veto = nil
		if decide := a.running[o.Delete].barrier; decide != nil {
			o.Delete.Deletion, o.Delete.Veto = decide()
		}
	case Events:
		if observe := a.running[o.Watch].events; observe != nil {
			observe(o)
		}
	case End:
		a.exit()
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

// Launch starts an action whose result is of no interest.
func (a *Agenda) Launch(action Action) { a.add(action, callbacks{}) }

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

// exit ends the planner and its tasks. Actions that are started afterwards are ignored.
func (a *Agenda) exit() {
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
