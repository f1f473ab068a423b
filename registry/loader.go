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
	numbers numbers
	holders []*index.Holder[*stream] // by number
	put     []*index.Holder[*stream] // scratch of Add
}

// numbers are those that a state has given. Each belongs to one thing.
type numbers struct {
	last uint64
	seen map[uint64]bool
}

// take notes a number. Things of one kind stand in the order of theirs: before is that of the last one.
func (n *numbers) take(what string, number, before uint64) error {
	if number <= before || number > n.last || n.seen[number] {
		return damaged("%s has number %d after %d, of %d: it belongs to another, or is out of order",
			what, number, before, n.last)
	}
	n.seen[number] = true
	return nil
}

// NewLoader starts a rebuild. st is not kept.
func NewLoader(st State, opts Options) (*Loader, error) {
	if err := opts.Validate(); err != nil {
		return nil, fmt.Errorf("registry options: %w", err)
	}
	l := &Loader{reg: New(opts), numbers: numbers{st.LastNumber, map[uint64]bool{}}}
	r := l.reg
	r.state = st
	r.state.Level = max(st.Level, Level1)
	r.state.Instances, r.state.Workers, r.state.Events = nil, nil, nil
	r.state.Finished, r.state.Members, r.state.Sessions = nil, nil, nil
	r.clock.store(st.Time)
	before := uint64(0)
	for _, inst := range st.Instances {
		if r.byID[inst.ID] != nil {
			return nil, damaged("instance %q appears twice", inst.ID)
		}
		if err := l.numbers.take("an instance", inst.Number, before); err != nil {
			return nil, err
		}
		before = inst.Number
		r.newInstance(inst)
	}
	for i := range st.Workers {
		if err := l.loadWorker(&st.Workers[i]); err != nil {
			return nil, err
		}
	}
	if err := r.events.load(&st, &l.numbers); err != nil {
		return nil, err
	}
	for _, m := range st.Members {
		r.SetMember(m)
	}
	for _, s := range st.Sessions {
		r.sessions[s.ID] = s
	}
	return l, nil
}

func (l *Loader) loadWorker(ws *WorkerState) error {
	inst := l.reg.byID[ws.Instance]
	if inst == nil {
		return damaged("worker %q/%d does not belong to an instance", ws.Instance, ws.Worker)
	}
	before := uint64(0)
	if n := len(inst.workers); n > 0 {
		before = inst.workers[n-1].Number
	}
	if l.reg.workers[ws.WorkerRef] != nil {
		return damaged("worker %q/%d appears twice", ws.Instance, ws.Worker)
	}
	if err := l.numbers.take("a worker", ws.Number, before); err != nil {
		return err
	}
	w := l.reg.newWorker(inst, *ws)
	w.WorkerState.Streams = nil
	w.Suspect.Store(ws.Suspect)
	w.LastHeard.store(ws.LastHeard)
	w.setPeer(ws.PeerInitURL)
	before = 0
	for i := range ws.Streams {
		if err := l.numbers.take("a stream", ws.Streams[i].Number, before); err != nil {
			return err
		}
		before = ws.Streams[i].Number
		l.loadStream(w, &ws.Streams[i])
	}
	return nil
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

// load takes the events of a state.
func (l *eventLog) load(st *State, given *numbers) error {
	finished, before := make(map[uint64]*EventEntry), uint64(0)
	for _, entry := range st.Events {
		e := &EventEntry{entry.Number, entry.clone()}
		if err := given.take("an event", e.Number, before); err != nil {
			return err
		}
		awaited := e.Confirm != nil && len(e.Confirm.Ranks) > 0
		if l.byID[e.ID] != nil || awaited != (e.Confirmed == MoveAwaited) || e.Confirmed != "" && !e.State.Final() {
			return damaged("event %q appears twice, or is %s and to be confirmed as %q", e.ID, e.State, e.Confirmed)
		}
		before = e.Number
		l.add(e)
		if e.State.Final() {
			finished[e.Number] = e
		}
	}
	for _, n := range st.Finished {
		e := finished[n]
		if e == nil {
			return damaged("event number %d is listed as finished but is not, or is listed twice", n)
		}
		delete(finished, n)
		l.finished = append(l.finished, e)
		if e.Confirm != nil {
			l.awaited = append(l.awaited, e)
		}
	}
	if len(finished) > 0 {
		return damaged("%d finished events are not listed as such", len(finished))
	}
	return nil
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
// silence began before now.
func (r *Registry) MarkAllLossy(at Micros) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for w := range r.fleet("") {
		w.want(ReasonEventsLost)
		w.hear(at, 0)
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
