package raftnet

import (
	"context"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// Node is the replica that a transport belongs to. Any goroutine may call its methods.
type Node interface {
	// Term returns Raft's current term.
	Term() uint64
	// History returns the entries that the replica has applied.
	History() History
	// HasMember reports whether the newest configuration lists a replica.
	HasMember(raft.ServerID) bool

	// CommitPoint returns the commit point to attach to a message. The bool is false unless this node is the leader.
	CommitPoint(now time.Time) (CommitPoint, bool)
	// HandleCommitPoint is called with each commit point that arrives from a leader that the replica follows.
	HandleCommitPoint(CommitPoint)

	// Consider decides about a leader's request. conflict is the index at which the request contradicts the history, or
	// 0.
	Consider(leader Leader, conflict uint64) Stance
	// Supports reports whether a candidate whose log ends with the given entry may get the replica's vote. Raft's own
	// conditions apply too. The candidate may be the replica itself.
	Supports(candidate string, last disk.EntryID) bool

	// LockSnapshots waits until no snapshot is being written, and prevents new ones until unlock is called. Raft takes
	// whichever snapshot it completes last for its newest.
	LockSnapshots(context.Context) (unlock func(), err error)
	// Installed is called after Raft has installed a leader's snapshot that ends with the given entry.
	Installed(last disk.EntryID)
	// CheckState returns an error if the replica's snapshots must not be sent to others.
	CheckState() error
}

// Leader is the sender of a request.
type Leader struct {
	ID   string
	Term uint64
	// Established is true if the request proves that a majority has accepted an entry of this leader.
	Established bool
}

// Stance is how a replica treats the requests of a leader.
type Stance int

const (
	// Follow passes them on to Raft.
	Follow Stance = iota
	// Listen passes on only heartbeats, so that the replica knows its leader.
	Listen
	// Refuse passes on nothing, so that a leader without a majority steps down.
	Refuse
)

// noNode is the Node of a transport until Serve is called. It has no history and no objections.
type noNode struct{}

func (noNode) Term() uint64                                  { return 0 }
func (noNode) CommitPoint(time.Time) (CommitPoint, bool)     { return CommitPoint{}, false }
func (noNode) HasMember(raft.ServerID) bool                  { return true }
func (noNode) HandleCommitPoint(CommitPoint)                 {}
func (noNode) Consider(Leader, uint64) Stance                { return Follow }
func (noNode) Supports(string, disk.EntryID) bool            { return true }
func (noNode) LockSnapshots(context.Context) (func(), error) { return func() {}, nil }
func (noNode) Installed(disk.EntryID)                        {}
func (noNode) CheckState() error                             { return nil }

func (noNode) History() History {
	return History{Lookup: func(uint64) (*raft.Log, bool) { return nil, false }}
}
