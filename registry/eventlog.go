package registry

import (
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/internal/encoding/fixedtext"
)

// Errors with which RunEvent and FinishEvent reject an operation.
var (
	ErrEventUnknown = errors.New("no such event")
	ErrEventTerm    = errors.New("event of another term")
	ErrEventState   = errors.New("event in another state")
)

// eventLog holds the records of the running operations and of the most recently finished operations. Registry.mu guards
// it.
type eventLog struct {
	byID     map[string]*EventEntry
	created  []*EventEntry // in order of creation
	finished []*EventEntry // in order of finish
	awaited  []*EventEntry // moves to be confirmed, in order of finish

	finishedEvictions int // eviction rounds in finished

	// See eventlog_streams.go.
	latestRoutine map[routineResult]*EventEntry
	superseded    []*EventEntry // the other routine operations in finished, in the order of their successors
	retired       []*Event      // no longer in the lists above; read-only
	retiredByID   map[string]*Event
}

// CreateEvent creates the record of an operation. It is idempotent: if the ID exists, it returns the existing record,
// and reports whether that record belongs to a different command.
func (r *Registry) CreateEvent(c EventCreate) EventCreateResult {
	r.mu.Lock()
	defer r.mu.Unlock()

	l := &r.events
	if e, exists := l.find(c.ID); exists {
		same := e.Kind == c.Kind && e.Fingerprint == c.Fingerprint
		return EventCreateResult{Event: e, Existing: true, Conflict: !same}
	}
	switch {
	case c.ID == "":
		return EventCreateResult{Rejected: "an event needs an id"}
	case c.Term < r.state.Term:
		return EventCreateResult{Rejected: fmt.Sprintf("event %q is of term %d and now is term %d: send it again",
			c.ID, c.Term, r.state.Term)}
	case l.openCount() >= r.opts.MaxOpenEvents:
		return EventCreateResult{Rejected: fmt.Sprintf("%d commands are open, which is the limit: try again later",
			l.openCount())}
	}
	e := &EventEntry{Number: r.nextNumber(),
		ID:          c.ID,
		Kind:        c.Kind,
		State:       EventPending,
		Source:      c.Source,
		Dest:        c.Dest,
		Fingerprint: c.Fingerprint,
		Tokens:      c.Tokens,
		Term:        c.Term,
		Created:     c.At,
		Options:     c.Options}
	l.add(e)
	return EventCreateResult{Event: e.clone()}
}

// RunEvent marks an operation as running, just before the command is sent. The workers' outcomes stay EventRunning
// until FinishEvent. After an error, the command must not be sent.
func (r *Registry) RunEvent(e EventRun) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	ev, err := r.findOpenEvent(e.ID, e.Term)
	if err != nil {
		return err
	}
	if ev.State != EventPending {
		return fmt.Errorf("event %q is %s, not pending: %w", e.ID, ev.State, ErrEventState)
	}
	ev.State = EventRunning
	ev.Workers = make([]WorkerOutcome, len(e.Workers))
	for i, w := range e.Workers {
		ev.Workers[i] = WorkerOutcome{WorkerRef: w, State: EventRunning}
	}
	r.expectEvictions(ev)
	return nil
}

// FinishEvent records the outcome of a running operation, or of a pending operation whose command could not be sent.
func (r *Registry) FinishEvent(e EventFinish) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	ev, err := r.findOpenEvent(e.ID, e.Term)
	if err != nil {
		return err
	}
	if !e.State.Final() || !slices.Contains(EventStates, e.State) {
		return fmt.Errorf("event %q cannot end as %q: %w", e.ID, e.State, ErrEventState)
	}
	ev.NumTokens = e.NumTokens
	ev.Cause = e.Cause
	ev.Detail = e.Detail
	if e.Workers != nil {
		ev.Workers = slices.Clone(e.Workers)
	}
	r.events.finish(ev, e.State, e.At, r.state.Level, r.opts)
	r.awaitConfirmation(ev, e.Confirm)
	return nil
}

// findOpenEvent returns an unfinished operation. It returns an error if the operation is unknown, is finished, or
// belongs to another term.
func (r *Registry) findOpenEvent(id string, term uint64) (*EventEntry, error) {
	ev := r.events.byID[id]
	switch {
	case ev == nil:
		return nil, fmt.Errorf("event %q: %w", id, ErrEventUnknown)
	case ev.State.Final():
		return nil, fmt.Errorf("event %q is %s already: %w", id, ev.State, ErrEventState)
	case ev.Term != term:
		return nil, fmt.Errorf("event %q is of term %d, not %d: %w", id, ev.Term, term, ErrEventTerm)
	}
	return ev, nil
}

// Event returns the running or recently finished operation with the given ID. If newer operations have displaced it
// from the history, its record lacks Workers and Warnings.
func (r *Registry) Event(id string) (Event, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.events.find(id)
}

func (l *eventLog) find(id string) (Event, bool) {
	if e := l.byID[id]; e != nil {
		return e.clone(), true
	}
	if e := l.retiredByID[id]; e != nil {
		return *e, true
	}
	return Event{}, false
}

// add appends the record of a new operation, or of an operation loaded from a snapshot.
func (l *eventLog) add(e *EventEntry) {
	l.byID[e.ID] = e
	l.created = append(l.created, e)
}

// openCount returns the number of unfinished operations.
func (l *eventLog) openCount() int { return len(l.byID) - len(l.finished) }

// finish gives an operation its final state, and deletes the finished operations beyond opts.MaxEvents.
func (l *eventLog) finish(e *EventEntry, state EventState, at Micros, level int, opts Options) {
	e.State = state
	e.Finished = max(at, e.Created)
	l.addFinished(e)
	for len(l.finished) > opts.MaxEvents {
		displaced := l.leastValuable(level, opts)
		l.drop(displaced)
		if level >= Level13 {
			l.retire(displaced, at, opts)
		}
	}
}

// leastValuable returns the finished operation to delete from a full log.
func (l *eventLog) leastValuable(level int, opts Options) *EventEntry {
	switch {
	case level >= Level6 && l.finishedEvictions > opts.MaxEvents/10:
		return l.finished[slices.IndexFunc(l.finished, func(e *EventEntry) bool { return e.Kind == CommandEvict })]
	case level >= Level13 && len(l.superseded) > opts.MaxEvents/2:
		return l.superseded[0]
	}
	return l.finished[0]
}

func (l *eventLog) addFinished(e *EventEntry) {
	l.finished = append(l.finished, e)
	if e.Kind == CommandEvict {
		l.finishedEvictions++
	}
	if e.Kind.IsRoutine() {
		l.supersede(e)
	}
}

// interrupt marks all unfinished operations of earlier terms as interrupted, and returns their IDs.
func (l *eventLog) interrupt(term uint64, at Micros, level int, opts Options) (ids []string) {
	var open []*EventEntry // finish may drop some
	for _, e := range l.created {
		if !e.State.Final() && e.Term < term {
			open = append(open, e)
		}
	}
	for _, e := range open {
		e.Cause = string(EventInterrupted)
		switch {
		case e.Kind == CommandDrain, e.Kind == CommandWarm:
			e.Detail = "the leader was lost; the next one goes on, with another event"
		case e.State == EventPending:
			e.Detail = "the leader was lost before it sent anything; send the command again"
		case e.Kind == CommandDelete, e.Kind == CommandPrefetch, e.Kind == CommandEvict:
			e.Detail = "the leader was lost; the MP server may have done it: look before you send it again"
		default:
			e.Detail = "the leader was lost; workers may have done it: look before you send it again"
		}
		e.Workers = slices.Clone(e.Workers)
		for i, w := range e.Workers {
			if w.State == EventRunning {
				e.Workers[i].State = EventInterrupted
			}
		}
		l.finish(e, EventInterrupted, at, level, opts)
		ids = append(ids, e.ID)
	}
	return ids
}

// expire deletes the finished operations that are past their retention, in order of finish. An operation whose finish
// time came from a fast clock therefore also delays the deletion of later operations.
func (l *eventLog) expire(now Micros) {
	for len(l.finished) > 0 && now-l.finished[0].Finished > eventMaxAge {
		l.drop(l.finished[0])
	}
	l.expireRetired(now)
}

// drop deletes a finished operation.
func (l *eventLog) drop(e *EventEntry) {
	if e.Kind == CommandEvict {
		l.finishedEvictions--
	}
	if result := routineResultOf(e); l.latestRoutine[result] == e {
		delete(l.latestRoutine, result)
	}
	delete(l.byID, e.ID)
	for _, list := range []*[]*EventEntry{&l.finished, &l.created, &l.awaited, &l.superseded} {
		*list = withoutEntry(*list, e)
	}
}

// withoutEntry removes e from a list in place. It moves the entries before e, because e is usually among the oldest.
func withoutEntry(list []*EventEntry, e *EventEntry) []*EventEntry {
	i := slices.Index(list, e)
	if i < 0 {
		return list
	}
	copy(list[1:], list[:i])
	list[0] = nil // Release the pointer; the backing array lives until the slice grows.
	return list[1:]
}

// clone returns a copy of the record with its own Workers slice.
func (e *EventEntry) clone() Event {
	c := e.Event
	c.Workers = slices.Clone(e.Workers)
	return c
}

// EventFilter selects events; an empty field matches all.
type EventFilter struct {
	Kind  CommandKind
	State EventState
}

func (f EventFilter) matches(e *Event) bool {
	matchesKind := f.Kind == "" || f.Kind == e.Kind
	matchesState := f.State == "" || f.State == e.State
	return matchesKind && matchesState
}

// Events returns the latest events that match the filter, newest first. A limit of 0 or
// less means all that are kept.
//
// Cost: when few events match, it looks at all that are kept (10 000 by default: some 20
// µs).
func (r *Registry) Events(f EventFilter, limit int) []Event {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if limit <= 0 || limit > len(r.events.byID) {
		limit = len(r.events.byID)
	}
	out := []Event{}
	for _, e := range slices.Backward(r.events.created) {
		if len(out) == limit {
			break
		}
		if f.matches(&e.Event) {
			out = append(out, e.clone())
		}
	}
	return out
}

// FinishedSince yields the operations that have finished at or after a time, the latest first. The registry is locked
// meanwhile, so the loop must not call it, and must neither change nor keep the pointers.
func (r *Registry) FinishedSince(since Micros) iter.Seq[*Event] {
	return func(yield func(*Event) bool) {
		r.mu.RLock()
		defer r.mu.RUnlock()
		for _, e := range slices.Backward(r.events.finished) {
			if e.Finished < since || !yield(&e.Event) {
				return
			}
		}
	}
}

// Workers respond to a move before the destination's cache events report the moved chunks, and the registry trusts only
// cache events. A finished move therefore awaits confirmation, which is checked when the move finishes and at every
// liveness report.

// awaitConfirmation starts to wait for the destination of a move to report the chunks, unless c is nil.
func (r *Registry) awaitConfirmation(e *EventEntry, c *Confirmation) {
	if c == nil || len(c.Ranks) == 0 {
		return
	}
	e.Confirm = &Confirmation{Key: c.Key, Ranks: slices.Clone(c.Ranks)}
	e.Confirmed = MoveAwaited
	if !r.confirm(e) {
		r.events.awaited = append(r.events.awaited, e)
	}
}

// confirm reports whether the destination of an awaited move has reported the chunks, and
// marks the move as confirmed if so.
func (r *Registry) confirm(e *EventEntry) bool {
	if len(r.unreportedRanks(e)) > 0 {
		return false
	}
	e.Confirmed = MoveConfirmed
	e.Confirm = nil
	return true
}

// confirmMoves checks the awaited moves. Cost: one probe for each.
func (r *Registry) confirmMoves(at Micros) {
	l := &r.events
	l.awaited = slices.DeleteFunc(l.awaited, func(e *EventEntry) bool {
		if r.confirm(e) {
			return true
		}
		e.Finished = clampFutureTime(e.Finished, at)
		e.Created = min(e.Created, e.Finished) // stamped by the same clock
		if at-e.Finished <= r.opts.ConfirmWithin {
			return false
		}
		if e.Detail != "" {
			e.Detail += "; "
		}
		e.Detail += r.unconfirmedDetail(e)
		e.Confirmed = MoveUnconfirmed
		e.Confirm = nil
		return true
	})
}

// unreportedRanks returns the ranks that should hold the moved chunk but do not.
func (r *Registry) unreportedRanks(e *EventEntry) []int64 {
	missing := slices.Clone(e.Confirm.Ranks)
	for _, h := range r.idx.Holders(uint64(e.Confirm.Key)) {
		if !h.Visible() {
			continue
		}
		st := h.V
		at := e.Dest
		matchesLocation := st.Location == at.Location || at.Location == ""
		if st.worker.Instance == at.Instance && matchesLocation {
			missing = slices.DeleteFunc(missing, func(rank int64) bool { return rank == st.worker.Worker })
		}
	}
	return missing
}

// unconfirmedDetail returns the Detail text of a move whose destination has not reported the chunks.
func (r *Registry) unconfirmedDetail(e *EventEntry) string {
	const listed = 8
	missing := r.unreportedRanks(e)
	ranks := make([]string, 0, listed)
	for _, rank := range missing[:min(len(missing), listed)] {
		ranks = append(ranks, fmt.Sprint(rank))
	}
	which := "rank " + strings.Join(ranks, ", ") + " does"
	if len(missing) > 1 {
		which = "ranks " + strings.Join(ranks, ", ") + " do"
	}
	if more := len(missing) - listed; more > 0 {
		which = fmt.Sprintf("ranks %s and %d more do", strings.Join(ranks, ", "), more)
	}
	return fmt.Sprintf("instance %s has not reported the moved chunks within %ds: %s not hold the last of them at %s; "+
		"they may be there all the same, but lookups do not find them",
		fixedtext.Quote(e.Dest.Instance), r.opts.ConfirmWithin/second, which, fixedtext.Quote(e.Dest.Location))
}
