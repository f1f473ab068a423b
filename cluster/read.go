package cluster

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"
)

// Consistency says how fresh the state must be for a read.
type Consistency uint8

const (
	// Stale has no requirement: the read uses what this replica has.
	Stale Consistency = iota
	// Bounded requires a state that is no older than MaxStaleness.
	Bounded
	// Linearizable requires everything that was committed when the read began.
	Linearizable
)

// Read holds the requirements of a read.
type Read struct {
	Consistency  Consistency
	MaxStaleness time.Duration // with Bounded
	MinIndex     uint64        // the state must have applied this index, to read your own writes
}

// Freshness describes the state that can be read now.
type Freshness struct {
	Index uint64 // applied index; the state may be newer
	// Staleness is an upper bound for the age of the state: everything committed longer
	// ago is included. 0 after a read that had to ask for the commit index: it has what was
	// committed when it asked. StalenessUnknown if there is no bound.
	Staleness time.Duration
}

// StalenessUnknown is the staleness of a replica that has not learned the cluster's
// commit index.
const StalenessUnknown = time.Duration(math.MaxInt64)

// Read waits until this replica's state is as fresh as required and returns how fresh it
// is. The caller then reads the state. Without requirements, Read never waits and works
// without a leader, once the replica has caught up after its start.
//
// For a linearizable read, a follower asks the leader for its commit index over the peer
// port and waits until its own state has reached it.
//
// Errors: ErrStarting, ErrForming, ErrNoLeader, ErrStale together with ctx's error if the time ran out,
// ErrStopped.
func (n *Node) Read(ctx context.Context, r Read) (Freshness, error) {
	if !n.started.Load() {
		return Freshness{}, ErrStarting
	}
	if !n.calls.Enter() { // not n.enter: after a disk failure, the state in memory is still good
		return Freshness{}, ErrStopped
	}
	defer n.calls.Leave()

	if err := n.diverged(); err != nil {
		return Freshness{}, err
	}
	if r.Consistency == Linearizable {
		if err := n.barrier(ctx); err != nil {
			return Freshness{}, err
		}
	}
	if r.MinIndex > n.machine.Applied() {
		if err := n.machine.WaitApplied(ctx, r.MinIndex); err != nil {
			return Freshness{}, fmt.Errorf("%w: applied index %d, requested %d: %w",
				ErrStale, n.machine.Applied(), r.MinIndex, err)
		}
	}
	var f Freshness
	switch r.Consistency {
	case Stale:
		if r.MinIndex > 0 { // this read may wait
			select {
			case <-n.CaughtUp():
			case <-ctx.Done():
			case <-n.lifetime.Done():
			}
		}
		if err := n.starting(); err != nil {
			return Freshness{}, err
		}
		f.Staleness = n.staleness()
	case Bounded: // checked last, because the state would grow older during another wait
		var err error
		f.Staleness, err = n.waitFresh(ctx, r.MaxStaleness)
		if err != nil {
			return Freshness{}, err
		}
	}
	if err := n.diverged(); err != nil { // It may have been found during a wait.
		return Freshness{}, err
	}
	f.Index = n.machine.Applied()
	return f, nil
}

// waitFresh waits until the age of the state is within the bound, and returns an upper
// bound for it. If the leader's commit points cannot prove that, a barrier does.
func (n *Node) waitFresh(ctx context.Context, bound time.Duration) (time.Duration, error) {
	for {
		if old := n.staleness(); old <= bound {
			return old, nil
		}
		s, changed := n.view.get()
		followsLeader := s.leader.ID != "" && s.leader.ID != n.id
		if s.leading || followsLeader {
			return 0, n.barrier(ctx)
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return 0, fmt.Errorf("%w: there is no leader, and the state may be older than %v: %w",
				ErrStale, bound, context.Cause(ctx))
		case <-n.lifetime.Done():
			return 0, ErrStopped
		}
	}
}

// barrier returns once everything committed before the call is applied here (I5). At the
// leader, all calls that arrive while a no-op is being committed share the next one. At a
// follower, all calls that arrive while it is asking the leader share the next request.
func (n *Node) barrier(ctx context.Context) error {
	var index uint64
	err := n.withLeader(ctx, func(s viewState) (retry bool, err error) {
		if s.leading {
			index, err = n.leaderReads.get(ctx)
		} else {
			index, err = n.followerReads.get(ctx)
		}
		// Fetching a read index is idempotent, so any failure can be retried.
		return err != nil && ctx.Err() == nil && !errors.Is(err, ErrStopped), err
	})
	if err == nil {
		err = n.machine.WaitApplied(ctx, index)
		if err == nil {
			return nil
		}
		err = fmt.Errorf("applied index %d, committed %d: %w", n.machine.Applied(), index, err)
	}
	if ctx.Err() != nil {
		return fmt.Errorf("%w: timed out fetching or applying the leader's commit index: %w", ErrStale, err)
	}
	return err
}
