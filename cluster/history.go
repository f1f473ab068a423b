package cluster

import (
	"context"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
)

// A replica's history is the part of its log that it has applied. Raft assumes that every leader has those entries,
// which is false after volumes have been restored. This file tracks where the history ends, and withholds the replica's
// vote from candidates that lack a part of it. raftnet.History compares a leader's requests with it.

// historyEnd is the newest entry that the replica has applied, or will apply without a leader's help. It is safe for
// concurrent use.
type historyEnd struct {
	mu   sync.Mutex
	last disk.EntryID
}

func (h *historyEnd) get() disk.EntryID {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.last
}

// advance moves the end to e, unless it is further already.
func (h *historyEnd) advance(e disk.EntryID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if e.Index > h.last.Index {
		h.last = e
	}
}

// reset moves the end to e after a repair.
func (h *historyEnd) reset(e disk.EntryID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.last = e
}

// lookup returns an entry of the log, or false if the log does not have it.
func (n *Node) lookup(index uint64) (*raft.Log, bool) {
	entry := new(raft.Log)
	return entry, n.cachedLog.GetLog(index, entry) == nil
}

// deleteLogUpTo deletes the entries up to an index.
func (n *Node) deleteLogUpTo(index uint64) error {
	first, err := n.store.FirstIndex()
	if err != nil || first == 0 || first > index {
		return err
	}
	last, err := n.store.LastIndex()
	if err != nil {
		return err
	}
	return n.cachedLog.DeleteRange(first, min(index, last))
}

// deleteUnrelatedLog deletes the entries up to a snapshot, unless the log contains the snapshot's last entry. Raft
// keeps the old entries when it installs a snapshot, although they may never have been committed. If this replica
// became the leader, it would send them to its followers.
func (n *Node) deleteUnrelatedLog(snapshot disk.EntryID) error {
	if entry, ok := n.lookup(snapshot.Index); ok && entry.Term == snapshot.Term {
		return nil
	}
	return n.deleteLogUpTo(snapshot.Index)
}

// loadHistory finds the end of the history after Raft has started.
func (n *Node) loadHistory() error {
	snapshot := n.newestSnapshotEntry()
	n.history.advance(snapshot)
	n.history.advance(n.recoveredCommit)
	return n.deleteUnrelatedLog(snapshot) // The last run may have ended right after an installation.
}

// supports reports whether this replica may vote for a candidate whose log ends with the given entry. It implements
// raftnet.Node.Supports.
func (n *Node) supports(candidate string, last disk.EntryID) bool {
	if !n.started.Load() {
		return false
	}
	if candidate == n.id && n.monitor.Diverged().IsConflict() {
		return false // The majority has rejected this replica's log.
	}
	if n.monitor.IsRival(candidate, time.Now()) {
		return false
	}
	if n.hasCaughtUp() {
		return true
	}
	_, newest, polled := n.newestHistory()
	return polled && !last.Before(newest)
}

// newestHistory returns the other voter with the newest history, and the end of that history. polled is false until
// this replica has tried to ask all of them.
//
// A replica that has just started may run on a restored volume, and so may a majority of the voters. It therefore votes
// only for candidates whose logs include everything that any other voter has applied. Without restored volumes, Raft's
// own rules elect only such candidates anyway.
func (n *Node) newestHistory() (voter string, end disk.EntryID, polled bool) {
	voters := members.OtherVoters(n.configuration(), n.id)
	n.vitals.mu.Lock()
	defer n.vitals.mu.Unlock()
	for _, s := range voters {
		if !n.vitals.polled[s.ID] {
			return "", disk.EntryID{}, false
		}
		// A response counts however old it is, because the voter may only be restarting.
		if theirs := n.vitals.latest[s.ID].History; end.Before(theirs) && !n.monitor.IsRival(string(s.ID), time.Now()) {
			voter = string(s.ID)
			end = theirs
		}
	}
	return voter, end, true
}

// hasCaughtUp reports whether this replica is the leader, or has been up to date with a leader at some time since it
// started.
func (n *Node) hasCaughtUp() bool {
	return !n.freshness.asOf(n.machine.Applied()).Before(n.startedAt) || n.IsLeader()
}

// offeredHistory returns the end of the history that this replica reports in its vitals. It is zero if this replica
// cannot become the leader, because the other voters would otherwise wait for it in vain.
func (n *Node) offeredHistory() disk.EntryID {
	if n.monitor.Diverged().IsConflict() || !members.IsVoter(n.configuration(), n.id) {
		return disk.EntryID{}
	}
	return n.history.get()
}

// transportNode implements raftnet.Node, whose comments describe the methods. It keeps them out of Node's API.
type transportNode struct{ node *Node }

func (t transportNode) Term() uint64                            { return t.node.Term() }
func (t transportNode) HandleCommitPoint(p raftnet.CommitPoint) { t.node.handleCommitPoint(p) }
func (t transportNode) CheckState() error                       { return t.node.monitor.CheckState() }

func (t transportNode) HasMember(id raft.ServerID) bool {
	if !t.node.started.Load() {
		return true // The configuration is not known yet.
	}
	_, ok := members.Find(t.node.configuration(), string(id))
	return ok
}

func (t transportNode) History() raftnet.History {
	return raftnet.History{Last: t.node.history.get(), Lookup: t.node.lookup}
}

func (t transportNode) CommitPoint(now time.Time) (raftnet.CommitPoint, bool) {
	return t.node.commitPoint(now)
}

func (t transportNode) Consider(leader raftnet.Leader, conflict uint64) raftnet.Stance {
	return t.node.monitor.Consider(leader, conflict, time.Now())
}

func (t transportNode) Supports(candidate string, last disk.EntryID) bool {
	return t.node.supports(candidate, last)
}

func (t transportNode) LockSnapshots(ctx context.Context) (func(), error) {
	return t.node.snapshots.lock(ctx)
}

func (t transportNode) Installed(last disk.EntryID) {
	t.node.history.advance(last)
	_ = t.node.deleteUnrelatedLog(last) // The store reports its own errors.
}
