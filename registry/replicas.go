package registry

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
)

// This file has the replicated state about the replicas: the leader, the members, and the batches that have been
// applied.

// BeginTerm records a new leader, and marks the unfinished operations of earlier leaders as interrupted: their outcome
// is unknown, and the new leader must not resend them. It returns the IDs of the interrupted operations, oldest first.
// A term that is not newer than the current term has no effect.
func (r *Registry) BeginTerm(t TermBegin) (interrupted []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.advanceTime(t.At)
	if t.Term <= r.state.Term {
		return nil
	}
	r.state.Term = t.Term
	r.state.Leader = t.Node
	return r.events.interrupt(t.Term, t.At, r.state.Level, r.opts)
}

// Term returns the current term and the node that leads it; 0 before the first.
func (r *Registry) Term() (term uint64, node string) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.state.Term, r.state.Leader
}

// SetMember adds a replica, or updates its addresses.
func (r *Registry) SetMember(m Member) { r.replaceMember(m.NodeID, m) }

// RemoveMember removes a replica.
func (r *Registry) RemoveMember(nodeID string) { r.replaceMember(nodeID) }

// replaceMember removes the member with the given node ID, and inserts the replacement if there is one.
func (r *Registry) replaceMember(nodeID string, with ...Member) {
	r.mu.Lock()
	defer r.mu.Unlock()
	list := slices.DeleteFunc(slices.Clone(r.Members()), func(m Member) bool { return m.NodeID == nodeID })
	list = append(list, with...)
	slices.SortFunc(list, func(a, b Member) int { return cmp.Compare(a.NodeID, b.NodeID) })
	r.members.Store(&list)
}

// Members returns the replicas by node id. It takes no lock; the caller must not change
// what it returns.
func (r *Registry) Members() []Member { return *r.members.Load() }

// AcceptBatch deduplicates worker batches. It reports whether the session's batch with this number is new, and records
// the number. A batch that is not new must not be applied again.
func (r *Registry) AcceptBatch(id SessionID, number uint64) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	s, known := r.sessions[id]
	if known && number <= s.Last {
		return false
	}
	if !known && len(r.sessions) >= r.opts.MaxSessions {
		r.expireSessions()
		if len(r.sessions) >= r.opts.MaxSessions {
			delete(r.sessions, r.sessionList()[0].ID)
		}
	}
	r.sessions[id] = SessionState{ID: id, Last: number, Seen: r.state.Time}
	return true
}

// expireSessions deletes the sessions that have been idle for longer than sessionMaxAge. Their batchers have
// exited, or will not retry a batch of that age.
func (r *Registry) expireSessions() {
	for id, s := range r.sessions {
		if r.state.Time-s.Seen > sessionMaxAge {
			delete(r.sessions, id)
		}
	}
}

// shiftSessions advances every session's last-seen time by step, so that its age stays the same when the registry's
// time jumps.
func (r *Registry) shiftSessions(step Micros) {
	for id, s := range r.sessions {
		s.Seen += step
		r.sessions[id] = s
	}
}

// sessionList returns the sessions, least recently seen first.
func (r *Registry) sessionList() []SessionState {
	return slices.SortedFunc(maps.Values(r.sessions), func(a, b SessionState) int {
		return cmp.Or(cmp.Compare(a.Seen, b.Seen), bytes.Compare(a.ID[:], b.ID[:]))
	})
}
