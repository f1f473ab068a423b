package refmodel

import "github.com/kvctrl/kvctrl/registry"

func (m *Model) event(id string) *registry.Event {
	for _, e := range m.events {
		if e.ID == id {
			return e
		}
	}
	return nil
}

// CreateEvent records an operator's command as pending, unless its ID is taken or its term is over.
func (m *Model) CreateEvent(c registry.EventCreate) {
	if m.event(c.ID) != nil || c.Term < m.term {
		return
	}
	m.events = append(m.events, &registry.Event{
		ID: c.ID, Kind: c.Kind, State: registry.EventPending, Source: c.Source, Dest: c.Dest,
		Fingerprint: c.Fingerprint, Tokens: c.Tokens, Term: c.Term, Created: c.At, Options: c.Options,
	})
}

// RunEvent marks a pending command of the same term as running.
func (m *Model) RunEvent(r registry.EventRun) {
	e := m.event(r.ID)
	if e == nil || e.State != registry.EventPending || e.Term != r.Term {
		return
	}
	e.State = registry.EventRunning
	for _, w := range r.Workers {
		e.Workers = append(e.Workers, registry.WorkerOutcome{WorkerRef: w, State: registry.EventRunning})
	}
}

// FinishEvent records the outcome of an unfinished command of the same term.
func (m *Model) FinishEvent(f registry.EventFinish) {
	e := m.event(f.ID)
	if e == nil || e.State.Final() || e.Term != f.Term {
		return
	}
	e.State = f.State
	e.NumTokens = f.NumTokens
	e.Cause = f.Cause
	e.Finished = max(f.At, e.Created)
	if f.Workers != nil {
		e.Workers = f.Workers
	}
	if f.Confirm != nil {
		e.Confirmed = registry.MoveAwaited
		e.Confirm = f.Confirm
		m.confirmMove(e, f.At)
	}
}

// confirmMove ends the wait for a move if all ranks of its destination hold the last chunk, or if it has timed out.
func (m *Model) confirmMove(e *registry.Event, now registry.Micros) {
	arrived := true
	for _, rank := range e.Confirm.Ranks {
		w := m.Worker(registry.WorkerRef{Instance: e.Dest.Instance, Worker: rank})
		arrived = arrived && w != nil && w.holds(e.Confirm.Key, e.Dest.Location)
	}
	switch {
	case arrived:
		m.Cases["moves confirmed"]++
		e.Confirmed = registry.MoveConfirmed
		e.Confirm = nil
	case now-e.Finished > confirmTimeout:
		m.Cases["moves unconfirmed"]++
		e.Confirmed = registry.MoveUnconfirmed
		e.Confirm = nil
	}
}

// BeginTerm starts a new term, which interrupts the unfinished commands of earlier terms.
func (m *Model) BeginTerm(t registry.TermBegin) {
	m.advanceTime(t.At)
	if t.Term <= m.term {
		return
	}
	m.term = t.Term
	for _, e := range m.events {
		if e.State.Final() || e.Term >= t.Term {
			continue
		}
		e.State = registry.EventInterrupted
		e.Cause = string(registry.EventInterrupted)
		e.Finished = max(t.At, e.Created)
		for i := range e.Workers {
			if e.Workers[i].State == registry.EventRunning {
				e.Workers[i].State = registry.EventInterrupted
			}
		}
	}
}
