package registry

import (
	"cmp"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/registry/index"
)

// captured is a copy of the state that was taken under the lock. Its method complete finishes the expensive parts
// without the lock.
type captured struct {
	state   State
	events  []*EventEntry            // pending copy into state; nil once complete has run
	holders []*index.Holder[*stream] // by number
}

// capture copies the state. The caller holds mu.
func (r *Registry) capture() *captured {
	c := &captured{state: r.state}
	st := &c.state
	st.Members = r.Members()
	st.Sessions = r.sessionList()
	for _, inst := range r.instances {
		st.Instances = append(st.Instances, inst.InstanceState)
	}
	st.Workers = make([]WorkerState, 0, len(r.workers))
	workers := slices.SortedFunc(maps.Values(r.workers), func(a, b *worker) int {
		return cmp.Compare(a.Number, b.Number)
	})
	for _, w := range workers {
		st.Workers = append(st.Workers, c.captureWorker(w))
	}
	c.events = make([]*EventEntry, 0, len(r.events.byID))
	for _, e := range r.events.created {
		if !e.State.Final() || e.Confirmed == MoveAwaited { // The event may still change, but its slice does not.
			e = new(*e)
		}
		c.events = append(c.events, e)
	}
	st.Finished = make([]uint64, len(r.events.finished))
	for i, e := range r.events.finished {
		st.Finished[i] = e.Number
	}
	st.Retired = slices.Clone(r.events.retired)
	for w := range r.marks.byWorker {
		st.MarkSets = r.marks.appendSets(st.MarkSets, w)
	}
	st.Holders = uint32(len(c.holders))
	return c
}

// complete finishes the copy and returns it. The first call copies the operation records, which can take megabytes,
// and sorts the sets of running syncs.
func (c *captured) complete() *State {
	if c.events != nil {
		c.state.Events = make([]EventEntry, len(c.events))
		for i, e := range c.events {
			c.state.Events[i] = *e
		}
		c.events = nil
		c.state.sortSets()
	}
	return &c.state
}

// sortSets sorts the marks and the sets of running syncs. They are large (up to a quarter of a million
// keys each), and sorting takes most of the time, so it is done without the lock.
func (s *State) sortSets() {
	slices.SortFunc(s.MarkSets, func(a, b MarkSetState) int {
		return cmp.Or(compareStreamRefs(a.Stream, b.Stream), cmp.Compare(a.Kind, b.Kind))
	})
	for _, set := range s.MarkSets {
		slices.SortFunc(set.Marks, func(a, b Mark) int { return cmp.Compare(a.Key, b.Key) })
	}
	for i := range s.Workers {
		for j := range s.Workers[i].Streams {
			if y := s.Workers[i].Streams[j].Sync; y != nil {
				slices.Sort(y.Received)
				slices.Sort(y.Evicted)
			}
		}
	}
}

// captureWorker returns a copy of the state of a worker and its streams.
func (c *captured) captureWorker(w *worker) WorkerState {
	s := w.WorkerState
	s.Suspect = w.Suspect.Load()
	s.LastSeen = w.LastSeen.load()
	s.PeerInitURL = w.PeerInitURL.Load()
	for _, st := range w.Streams {
		s.Streams = append(s.Streams, c.captureStream(st))
	}
	return s
}

// captureStream returns a copy of the state of a stream and its running sync.
func (c *captured) captureStream(st *stream) StreamState {
	s := st.StreamState
	s.Lossy = st.Lossy.Load()
	s.Holder = c.captureHolder(st.Holder)
	s.Sequence.Holes = append([]HoleState(nil), s.Sequence.Holes...)
	if y := st.Sync; y != nil {
		syncCopy := y.SyncState
		syncCopy.Shadow = c.captureHolder(y.Shadow)
		syncCopy.Received = y.Received.ids()
		syncCopy.Evicted = slices.AppendSeq(make([]Key, 0, len(y.Evicted)), maps.Keys(y.Evicted))
		s.Sync = &syncCopy
	}
	return s
}

// captureHolder assigns the next snapshot number to a holder and returns the holder's state.
func (c *captured) captureHolder(h *index.Holder[*stream]) HolderState {
	c.holders = append(c.holders, h)
	return HolderState{Holder: uint32(len(c.holders) - 1), Count: h.Count(), Sum: h.Sum()}
}
