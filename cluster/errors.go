package cluster

import (
	"errors"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// The errors that callers branch on. The error of a proposal tells whether the entry may
// be in the log. After ErrNotLeader, ErrNoLeader, ErrTooLarge, ErrInvalid, ErrBusy and
// ErrStopped it is not in the log and never will be. After ErrUnknownOutcome it may be,
// now or later. A context's error is wrapped together with ErrUnknownOutcome if the entry
// may have been proposed, and is returned alone if it was not.
var (
	// ErrNotLeader is returned when another replica leads. It is a *NotLeaderError.
	ErrNotLeader = peer.ErrNotLeader
	// ErrNoLeader is returned when there is no leader, after waiting for an election.
	ErrNoLeader = peer.ErrNoLeader
	// ErrStarting is returned while a replica that has just started does not know a leader
	// yet, and for reads until it has caught up. It is also an ErrNoLeader.
	ErrStarting = peer.Errorf(ErrNoLeader, "this replica has just started and has not caught up with the cluster yet")
	// ErrPartitioned is returned by Ready while the replica's Connectivity is Partitioned. It is also an ErrNoLeader.
	ErrPartitioned = peer.Errorf(ErrNoLeader, "this replica is partitioned from the rest of the cluster")
	// ErrNeedsToken is what Options.Discover returns if a replica rejects this one's credentials.
	ErrNeedsToken = members.ErrNeedsToken
	// ErrUnknownOutcome is returned when the entry may or may not be committed. Retry it
	// only with the same session and number.
	ErrUnknownOutcome = peer.ErrUnknownOutcome
	// ErrTooLarge is returned for an entry larger than Options.MaxEntry.
	ErrTooLarge = peer.ErrTooLarge
	// ErrInvalid is returned for an entry that the state machine could not apply.
	ErrInvalid = peer.ErrInvalid
	// ErrLevel is returned for an entry of a format level that the cluster does not write yet.
	// It is also an ErrInvalid.
	ErrLevel = peer.Errorf(ErrInvalid, "some replicas may not support this entry's format level yet")
	// ErrBusy is returned when raft did not accept the entry in time.
	ErrBusy = peer.ErrBusy
	// ErrStopped is returned once Close has been called or the node has failed.
	ErrStopped = peer.ErrStopped
	// ErrStale is returned by Read when the state did not become as fresh as requested in
	// time.
	ErrStale = peer.ErrStale
	// ErrNotVoter is returned by Transfer for a target that cannot lead.
	ErrNotVoter = peer.ErrNotVoter
	// ErrIsLeader is returned by calls that send a request to the leader when this
	// replica is the leader.
	ErrIsLeader = errors.New("this replica is itself the leader")
	// ErrUnreachable is returned when a replica cannot be reached at its peer address, or
	// refuses the connection. Nothing was sent to it.
	ErrUnreachable = peer.ErrUnreachable
	// ErrUnknownNode is returned for a node that is not a member.
	ErrUnknownNode = peer.ErrUnknownNode
	// ErrQuorum is returned for a change that would leave too few voters.
	ErrQuorum = peer.ErrQuorum
	// ErrConflict is returned for a node id or a peer address that is in use.
	ErrConflict = peer.ErrConflict
	// ErrForming is returned while this node does not belong to a cluster yet.
	ErrForming = peer.ErrForming
	// ErrRemoved is passed to OnFatal, and returned by Start, when this node was removed
	// from its cluster.
	ErrRemoved = peer.ErrRemoved
	// ErrStore is passed to OnFatal when the log store fails or hangs.
	ErrStore = disk.ErrStore
	// ErrDiskSpace is passed to OnFatal, and returned by Start, when there is less free
	// disk space than Options.MinFreeBytes.
	ErrDiskSpace = disk.ErrDiskSpace
	// ErrOptions is returned by Start for invalid options.
	ErrOptions = peer.ErrOptions
	// ErrDataDir is returned by Start for a directory that it cannot or must not use.
	ErrDataDir = disk.ErrDataDir
	// ErrDamaged is returned by Start, together with ErrDataDir, when the log or the
	// snapshots cannot be read, unless the operating system has refused the access.
	ErrDamaged = disk.ErrDamaged
)

// Leader identifies the replica that leads.
type Leader = peer.Leader

// NotLeaderError names the replica that leads instead.
type NotLeaderError = peer.NotLeaderError

func unknown(cause error) error { return peer.Unknown(cause) }
