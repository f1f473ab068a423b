package plan

import (
	"slices"
	"time"
)

// This file lets the tasks of one planner wait for each other. Channels and package sync would block the planner.

// Mailbox passes values to one receiving task, in order. The zero value is ready to use.
type Mailbox[T any] struct {
	values   []T
	receiver *Task // nil unless it is waiting
}

// Send adds a value without waiting. A waiting receiver continues later in the same step.
func (m *Mailbox[T]) Send(value T) {
	m.values = append(m.values, value)
	if m.receiver != nil {
		m.receiver.wake()
		m.receiver = nil
	}
}

// HandOver is like Send, but a waiting receiver runs first, until it waits again. It must not stop the sender.
func (m *Mailbox[T]) HandOver(value T) {
	m.values = append(m.values, value)
	if receiver := m.receiver; receiver != nil {
		m.receiver = nil
		receiver.resume()
	}
}

// Receive removes the oldest value, and waits for one if necessary.
func (m *Mailbox[T]) Receive(t *Task) T {
	if len(m.values) == 0 {
		m.receiver = t
		t.suspend()
	}
	value := m.values[0]
	m.values = m.values[1:]
	return value
}

// Within calls run in a child task, which it stops after a timeout. It reports whether run has returned in time.
func (t *Task) Within(timeout time.Duration, run func(*Task)) bool {
	var inTime Mailbox[bool]
	timer := t.Go(func(t *Task) {
		t.Sleep(timeout)
		inTime.Send(false)
	})
	defer timer.Stop()
	child := t.Go(func(t *Task) {
		run(t)
		inTime.Send(true)
	})
	defer child.Stop()
	return inTime.Receive(t)
}

// Group is a set of child tasks that succeed or fail together, like an errgroup.Group.
type Group struct {
	parent  *Task
	tasks   []*Task
	results Mailbox[error]
	failed  bool
}

// NewGroup returns an empty group. Only t may use it.
func (t *Task) NewGroup() *Group { return &Group{parent: t} }

// Go starts a task, unless one has failed already.
func (g *Group) Go(run func(*Task) error) {
	if g.failed {
		return
	}
	g.tasks = append(g.tasks, g.parent.Go(func(t *Task) {
		err := run(t)
		g.failed = g.failed || err != nil
		g.results.Send(err)
	}))
}

// Wait waits for all tasks. If one fails, it stops the others and returns the error. Call it once.
func (g *Group) Wait() error {
	for range g.tasks {
		if err := g.results.Receive(g.parent); err != nil {
			for _, task := range g.tasks {
				task.Stop()
			}
			return err
		}
	}
	return nil
}

// TryEach calls work for each item in order, in up to limit concurrent tasks. The first error stops them all.
func TryEach[T any](t *Task, items []T, limit int, work func(*Task, T) error) error {
	workers := t.NewGroup()
	for range min(limit, len(items)) {
		workers.Go(func(t *Task) (err error) {
			for err == nil && len(items) > 0 {
				item := items[0]
				items = items[1:]
				err = work(t, item)
			}
			return err
		})
	}
	return workers.Wait()
}

// ForEach is like TryEach, for work that cannot fail.
func ForEach[T any](t *Task, items []T, limit int, work func(*Task, T)) {
	_ = TryEach(t, items, limit, func(t *Task, item T) error {
		work(t, item)
		return nil
	})
}

// Semaphore limits how many tasks do something at a time. Tasks get their slots in the order of their requests.
type Semaphore struct {
	free    int
	waiting []*Task
}

// NewSemaphore returns a semaphore with the given number of slots.
func NewSemaphore(slots int) *Semaphore { return &Semaphore{free: slots} }

// Acquire waits for a slot. Defer its Release, because the task may be stopped.
func (s *Semaphore) Acquire(t *Task) {
	if s.free > 0 {
		s.free--
		return
	}
	s.waiting = append(s.waiting, t)
	defer func() {
		if !t.Running() && !slices.Contains(s.waiting, t) {
			s.Release() // The task was given a slot, but stopped before it could continue.
		}
	}()
	t.suspend()
}

// Release passes a slot to the next waiting task, or frees it.
func (s *Semaphore) Release() {
	for len(s.waiting) > 0 {
		next := s.waiting[0]
		s.waiting = s.waiting[1:]
		if next.Running() {
			next.wake()
			return
		}
	}
	s.free++
}
