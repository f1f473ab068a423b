package cluster

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// The keys under which raft keeps its term and its vote.
var (
	raftTermKey = []byte("CurrentTerm")
	raftVoteKey = []byte("LastVoteTerm")
)

// checkState returns an error if data from a previous run is missing, because a store with empty or missing files would
// silently start empty. It also prepares Raft's term in two special cases: a log whose creation was interrupted, and a
// data directory created from a backup.
func (n *Node) checkState() error {
	p := n.resources
	last, lastErr := n.store.LastIndex()
	list, listErr := p.snapshots.List()
	term, termErr := n.readStable(raftTermKey)
	vote, voteErr := n.readStable(raftVoteKey)
	logMarker, markerErr := p.dir.Read(disk.LogStoreFile)
	if err := errors.Join(lastErr, listErr, termErr, voteErr, markerErr); err != nil {
		return err
	}
	hadEntries := logMarker != ""
	if !hadEntries { // Write the marker with the first entry. From then on, an empty log counts as lost (I7).
		n.store.Begin = func() error { return p.dir.Write(disk.LogStoreFile, n.opts.LogStore) }
	}
	if last == 0 && len(list) == 0 {
		createsLog := n.membership.HasCommitted() || len(p.bootstrap.Servers) > 0
		// Raft creates a log with two writes: first term 1, then the first entry. A process that ends between them
		// leaves a term without a log, and Raft then refuses to create the log. If this node has not voted, no other
		// node knows of the log, so the term can be reset.
		creationWasInterrupted := createsLog && term == 1 && vote == 0
		switch {
		case creationWasInterrupted:
			n.log.Info("Raft log creation was interrupted in an earlier run; creating the log again", "node", n.id)
			return n.store.SetUint64(raftTermKey, 0)
		case hadEntries:
			return errors.New("the log had entries, but now it is empty and there is no snapshot")
		}
		return nil
	}
	var newest raft.Log
	if last > 0 {
		if err := n.store.GetLog(last, &newest); err != nil {
			return err
		}
	} else {
		newest.Index, newest.Term = list[0].Index, list[0].Term
		if e, err := p.committed.Load(); err == nil && e.Index > newest.Index {
			return fmt.Errorf(
				"entry %d was committed, but the log is empty, and the newest snapshot ends with entry %d",
				e.Index, newest.Index)
		}
	}
	// A term older than the newest entry means that the vote was lost, unless the directory was created from a backup
	// and has not been used yet.
	if term < newest.Term {
		restoredAt, err := p.dir.Read(disk.RestoredFile)
		if err != nil {
			return err
		}
		isUnusedRestore := restoredAt != "" && last == 0
		if !isUnusedRestore {
			return fmt.Errorf("its last entry is of term %d, but the vote is of term %d", newest.Term, term)
		}
		// Raft would start at term 1, and reuse terms that the state already contains.
		if err := n.store.SetUint64(raftTermKey, newest.Term); err != nil {
			return err
		}
	}
	return n.store.RecordEntries() // Write the marker now if a crash has prevented that.
}

// readStable returns a number from Raft's stable store, or 0 if the key is absent.
func (n *Node) readStable(key []byte) (uint64, error) {
	number, err := n.store.GetUint64(key)
	if err != nil && disk.NotFound(err) {
		return 0, nil
	}
	return number, err
}

// raft keeps the commit index only in memory. After a restart, the state is therefore that
// of the newest snapshot until a leader says what is committed. To show at least what it
// showed before, a replica records the newest committed entry itself, and applies its log
// up to there when it starts, without a leader.

// committedStore keeps the newest committed entry. A kill of the process loses nothing; a
// loss of power may lose the newest half a minute.
type committedStore interface {
	// Load returns the zero value if there is none.
	Load() (disk.EntryID, error)
	Save(disk.EntryID) error
	Sync() error
	Close() error
}

// loadCommitIndex returns the newest committed entry that was recorded before the restart, or the zero value if there
// is no usable record.
func (n *Node) loadCommitIndex() disk.EntryID {
	e, err := n.resources.committed.Load()
	switch applied := n.machine.Applied(); {
	case err != nil:
	case e.Index > applied:
		var entry raft.Log
		err = n.store.GetLog(e.Index, &entry)
		if err == nil && entry.Term != e.Term {
			err = fmt.Errorf("entry %d has term %d, not %d", e.Index, entry.Term, e.Term)
		}
	case e.Index < applied && n.raft().LastIndex() > n.snapshotIndex():
		// The snapshot contains more than was recorded, so the record is old: a build that
		// keeps none has run since, or the power failed. More of the log may be committed.
		err = fmt.Errorf("entry %d is the newest recorded, and the snapshot has entry %d", e.Index, applied)
	}
	if err != nil {
		n.log.Warn("cannot recover the Raft commit index from disk; "+
			"this replica will serve lookups once there is a leader",
			"file", disk.CommittedFile, "error", err)
		return disk.EntryID{}
	}
	return e
}

// applyCommitted makes a new instance of Raft apply the log up to the end of the history.
//
// It does so with an AppendEntries request that names no leader. That is safe, because the instance has not heard from
// another replica yet, and so has no leader to forget. If an election raises the term first, Raft ignores the request.
func (n *Node) applyCommitted() {
	if end := n.history.get().Index; end > n.machine.Applied() {
		n.resources.transport.Commit(n.raft().CurrentTerm(), end)
	}
}
