package registry

import (
	"errors"
	"fmt"
	"maps"
	"math"

	"github.com/kvctrl/kvctrl/registry/index"
)

// ErrDamaged says that a snapshot contradicts itself.
var ErrDamaged = errors.New("snapshot is damaged")

func damaged(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrDamaged, fmt.Sprintf(format, args...))
}

// Loader rebuilds a registry from a State and the contents of its index. It refuses what it
// cannot follow, and what a registry never has: two replicas could go on differently from there.
// Whatever else is wrong changes the digest of the registry: only if that is the State's, every
// field and every key has come back.
//
// Concurrency: one goroutine. The registry it builds has no readers before Finish.
type Loader struct {
	reg     *Registry
	given   map[uint64]bool          // the numbers so far: each belongs to one thing
	holders []*index.Holder[*stream] // by number
	put     []*index.Holder[*stream] // scratch of Add
	err     error                    // the first thing that is wrong with the state
}

func (l *Loader) fail(format string, args ...any) {
	if l.err == nil {
		l.err = damaged(format, args...)
	}
}

// take notes a number, and returns it. Things of one kind stand in the order of theirs: before is that of the last one.
func (l *Loader) take(what string, number, before uint64) uint64 {
	if last := l.reg.state.LastNumber; number <= before || number > last || l.given[number] {
		l.fail("%s has number %d after %d, of %d: it belongs to another, or is out of order",
			what, number, before, last)
	}
	l.given[number] = true
	return number
}

// NewLoader starts a rebuild. st is not kept.
func NewLoader(st State, opts Options) (*Loader, error) {
	if err := opts.Validate(); err != nil {
		return nil, fmt.Errorf("registry options: %w", err)
	}
	l := &Loader{reg: New(opts), given: map[uint64]bool{}}
	r := l.reg
	r.state = st
	r.state.Level = max(st.Level, Level1)
	r.state.Instances, r.state.Workers, r.state.Events = nil, nil, nil
	r.state.Finished, r.state.Members, r.state.Sessions = nil, nil, nil
	r.clock.store(st.Time)
	before := uint64(0)
	for _, inst := range st.Instances {
		if r.byID[inst.ID] != nil {
			l.fail("instance %q appears twice", inst.ID)
		}
		before = l.take("an instance", inst.Number, before)
		r.newInstance(inst)
	}
	for i := range st.Workers {
		l.loadWorker(&st.Workers[i])
	}
	l.loadEvents(&st)
	if l.err != nil {
		return nil, l.err
	}
	for _, m := range st.Members {
		r.SetMember(m)
	}
	for _, s := range st.Sessions {
		r.sessions[s.ID] = s
	}
	return l, nil
}

func (l *Loader) loadWorker(ws *WorkerState) {
	inst := l.reg.byID[ws.Instance]
	if inst == nil {
		l.fail("worker %q/%d does not belong to an instance", ws.Instance, ws.Worker)
		return
	}
	if l.reg.workers[ws.WorkerRef] != nil {
		l.fail("worker %q/%d appears twice", ws.Instance, ws.Worker)
	}
	before := uint64(0)
	if n := len(inst.workers); n > 0 {
		before = inst.workers[n-1].Number
	}
	l.take("a worker", ws.Number, before)
	w := l.reg.newWorker(inst, *ws)
	w.WorkerState.Streams = nil
	w.Suspect.Store(ws.Suspect)
	w.restored.Store(ws.Unverified)
	w.LastHeard.store(ws.LastHeard)
	w.setPeer(ws.PeerInitURL)
	before = 0
	for i := range ws.Streams {
		before = l.take("a stream", ws.Streams[i].Number, before)
		l.loadStream(w, &ws.Streams[i])
	}
}

func (l *Loader) loadStream(w *worker, ss *StreamState) {
	st := l.reg.newStream(w, *ss)
	st.StreamState.Sync = nil
	st.Lossy.Store(ss.Lossy)
	st.Sequence.Holes = append([]HoleState(nil), ss.Sequence.Holes...)
	l.holders = append(l.holders, st.Holder)
	if ss.Sync == nil {
		return
	}
	y := &fullSync{SyncState: *ss.Sync, Shadow: l.reg.idx.NewHolder(st)}
	y.SyncState.Received, y.SyncState.Evicted = nil, nil
	y.Evicted = make(map[Key]struct{}, len(ss.Sync.Evicted))
	for _, id := range ss.Sync.Received {
		y.take(id)
	}
	for _, k := range ss.Sync.Evicted {
		y.Evicted[k] = struct{}{}
	}
	l.reg.idx.Hide(y.Shadow)
	l.holders = append(l.holders, y.Shadow)
	st.Sync = y
}

func (l *Loader) loadEvents(st *State) {
	events, finished, before := &l.reg.events, make(map[uint64]*EventEntry), uint64(0)
	for _, entry := range st.Events {
		e := &EventEntry{entry.Number, entry.clone()}
		before = l.take("an event", e.Number, before)
		awaited := e.Confirm != nil && len(e.Confirm.Ranks) > 0
		if events.byID[e.ID] != nil || awaited != (e.Confirmed == MoveAwaited) ||
			e.Confirmed != "" && !e.State.Final() {
			l.fail("event %q appears twice, or is %s and to be confirmed as %q", e.ID, e.State, e.Confirmed)
		}
		events.add(e)
		if e.State.Final() {
			finished[e.Number] = e
		}
	}
	for _, n := range st.Finished {
		e := finished[n]
		if e == nil {
			l.fail("event number %d is listed as finished but is not, or is listed twice", n)
			return
		}
		delete(finished, n)
		events.finished = append(events.finished, e)
		if e.Confirm != nil {
			events.awaited = append(events.awaited, e)
		}
	}
	if len(finished) > 0 {
		l.fail("%d finished events are not listed as such", len(finished))
	}
}

// Add admits a key for the holders of these numbers. holders is not kept.
func (l *Loader) Add(k Key, holders []uint32) error {
	l.put = l.put[:0]
	for _, n := range holders {
		if int(n) >= len(l.holders) {
			return damaged("key %016x has holder %d of %d", uint64(k), n, len(l.holders))
		}
		l.put = append(l.put, l.holders[n])
	}
	if l.reg.idx.Put(index.Key(k), l.put) != len(holders) {
		return damaged("key %016x appears twice, or has a holder twice", uint64(k))
	}
	return nil
}

// Finish returns the registry. The loader must not be used afterwards.
func (l *Loader) Finish() (*Registry, error) {
	r := l.reg
	for _, inst := range r.instances {
		inst.publishStoring()
	}
	l.reg = nil
	return r, nil
}

// Succeed makes a registry that was read from a backup the successor of the current one. Of
// that it takes what is about the replicas: the time, the leader, the members, the batches that
// have been received, and the format level. Commands that were open when the backup was made
// are interrupted: they are not sent again.
func (r *Registry) Succeed(old *Registry, at Micros) {
	old.mu.RLock()
	defer old.mu.RUnlock()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.state.Level = max(r.state.Level, old.state.Level)
	r.state.Time, r.state.Term, r.state.Leader = old.state.Time, old.state.Term, old.state.Leader
	r.clock.store(r.state.Time)
	r.members.Store(old.members.Load())
	r.sessions = maps.Clone(old.sessions)
	r.events.interrupt(math.MaxUint64, at, r.opts)
}

// MarkAllLossy notes that every worker may have sent events that this registry lacks, because it comes
// from a backup. Any number may follow in a stream, and every worker owes a full sync. Nobody's
// silence began before now. Every worker is unverified until it contacts this cluster.
func (r *Registry) MarkAllLossy(at Micros) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for w := range r.fleet("") {
		w.want(ReasonEventsLost)
		w.hear(at, 0)
		w.markUnverified(r.state.Level)
		for _, st := range w.Streams {
			r.endSync(st)
			st.Sequence = SequenceState{}
			r.lose(st)
		}
	}
}

// Doubt is the former name of MarkAllLossy.
//
// Deprecated: use MarkAllLossy.
func (r *Registry) Doubt(at Micros) { r.MarkAllLossy(at) }
