package raftnet

import (
	"bytes"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// History is the part of the log that a replica has applied, or is about to. Raft assumes that every leader has the
// same entries there, and that the log still contains those that a leader refers to. The first assumption fails when
// volumes are restored, and the second after an erasure or the installation of a snapshot. The transport therefore
// compares requests with the history, and keeps them from touching it.
type History struct {
	// Last is the newest entry of the history.
	Last disk.EntryID
	// Lookup returns an entry of the log, or false if the log does not have it.
	Lookup func(index uint64) (*raft.Log, bool)
}

// contradicts reports whether a log that has the given entry cannot contain the history. It can miss a contradiction
// with an entry that has been deleted.
func (h History) contradicts(e disk.EntryID) bool {
	switch {
	case e.Index == 0: // The request names no entry.
		return false
	case e.Index > h.Last.Index: // Terms never decrease along a log.
		return e.Term < h.Last.Term
	case e.Index == h.Last.Index:
		return e.Term != h.Last.Term
	case e.Term > h.Last.Term: // An earlier entry cannot have a later term.
		return true
	}
	local, ok := h.Lookup(e.Index)
	return ok && local.Term != e.Term
}

// conflict returns the index at which a leader's request contradicts the history, or 0.
func (h History) conflict(r *raft.AppendEntriesRequest) (index uint64) {
	if p, ok := decodeCommitPoint(r); ok && p.Index <= h.Last.Index && p.Term > h.Last.Term {
		// The entry at a commit point is from the leader's own term, and the history has an older one at that index.
		return p.Index
	}
	if h.contradicts(disk.EntryID{Index: r.PrevLogEntry, Term: r.PrevLogTerm}) {
		return r.PrevLogEntry
	}
	for _, e := range r.Entries {
		if e.Index > h.Last.Index {
			break
		}
		if h.contradicts(disk.EntryID{Index: e.Index, Term: e.Term}) {
			return e.Index
		}
		// Restored replicas reuse term numbers, so equal terms do not prove that the entries are equal.
		local, ok := h.Lookup(e.Index)
		isEqual := ok && local.Type == e.Type && bytes.Equal(local.Data, e.Data)
		if ok && !isEqual {
			return e.Index
		}
	}
	return 0
}

// trim removes the history from a request that does not contradict it, so that Raft does not look for those entries
// in the log. The leader still takes the response to acknowledge all that it has sent.
func (h History) trim(r *raft.AppendEntriesRequest) {
	if r.PrevLogEntry > h.Last.Index {
		return
	}
	known := min(h.Last.Index-r.PrevLogEntry, uint64(len(r.Entries)))
	r.PrevLogEntry = 0
	r.PrevLogTerm = 0
	r.Entries = r.Entries[known:]
}

// has reports whether the history or the log includes the given entry, and therefore all entries before it.
func (h History) has(e disk.EntryID) bool {
	if e.Index <= h.Last.Index {
		return true
	}
	local, ok := h.Lookup(e.Index)
	return ok && local.Term == e.Term
}
