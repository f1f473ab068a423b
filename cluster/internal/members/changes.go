package members

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

const (
	// changeTimeout limits one membership change, and the wait for earlier ones.
	changeTimeout = 20 * time.Second
	// memberCheckInterval is how often the leader looks for non-voters to promote and for interrupted removals.
	// levelCheckInterval is how often the leader tries to raise the format level.
	memberCheckInterval = time.Second
	levelCheckInterval  = 100 * time.Millisecond
)

// change is a membership change that is queued for the leader's goroutine (see Membership.Lead).
type change struct {
	do   func(context.Context) error
	done chan error // receives the result; buffered
}

// runChange runs do on the goroutine that serializes membership changes. A change that has started runs to completion,
// even if the caller's context ends.
func (m *Membership) runChange(ctx context.Context, do func(context.Context) error) error {
	ctx, cancel := context.WithTimeoutCause(ctx, changeTimeout, errChangeTimeout)
	defer cancel()
	c := change{do, make(chan error, 1)}
	for {
		_, leading, changed := m.View()
		if !leading {
			return m.NotLeading()
		}
		select {
		case m.changes <- c:
			select {
			case err := <-c.done:
				return err
			case <-ctx.Done():
				return peer.Unknown(context.Cause(ctx))
			}
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("%w: other membership changes are in progress: %w", peer.ErrBusy, ctx.Err())
		case <-m.Stopping():
			return peer.ErrStopped
		}
	}
}

var (
	errChangeTimeout = fmt.Errorf("%w: the membership change did not finish within %v: send the request again",
		peer.ErrUnknownOutcome, changeTimeout)
	errTermEnded = fmt.Errorf("%w: the leader changed: send the request again", peer.ErrUnknownOutcome)
)

// Lead executes the membership changes of one leader term, one at a time, until ctx ends.
func (m *Membership) Lead(ctx context.Context, _ uint64) error {
	if err := m.recordOwnAddress(ctx); err != nil {
		return err
	}
	m.markMember()
	var learners sync.WaitGroup
	defer learners.Wait()
	learners.Go(func() { m.promoteLearners(ctx) })
	tick := time.NewTicker(memberCheckInterval)
	levels := time.NewTicker(levelCheckInterval)
	defer tick.Stop()
	defer levels.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case c := <-m.changes:
			c.done <- m.makeChange(ctx, c.do)
		case <-levels.C:
			m.RaiseLevel(ctx)
		case <-tick.C:
			if err := m.makeChange(ctx, m.finishInterruptedRemovals); err != nil {
				m.Log.Warn("cannot delete the metadata of a replica that left the cluster; will retry", "error", err)
			}
		}
	}
}

// makeChange calls do with a context that ends with the term or after changeTimeout.
func (m *Membership) makeChange(term context.Context, do func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(context.WithoutCancel(term))
	defer cancel(nil)
	defer context.AfterFunc(term, func() { cancel(errTermEnded) })()
	ctx, stop := context.WithTimeoutCause(ctx, changeTimeout, errChangeTimeout)
	defer stop()
	return do(ctx)
}

// reconfigure makes a change of raft's configuration, waits until raft has decided it, and
// classifies the outcome.
func (m *Membership) reconfigure(ctx context.Context, f func() raft.IndexFuture) error {
	err := m.Await(ctx, func() error { return f().Error() })
	if err == nil {
		return nil
	}
	return cmp.Or(m.rejectionOf(err), peer.Unknown(err))
}

// propose commits an entry, and classifies a failure like reconfigure, so that the request is retried.
func (m *Membership) propose(ctx context.Context, entry []byte) error {
	err := m.Propose(ctx, entry)
	if errors.Is(err, peer.ErrUnknownOutcome) {
		return err
	}
	return cmp.Or(m.rejectionOf(err), err)
}

// rejectionOf returns the error for a change that raft has rejected without effect. For any other err, it returns nil.
func (m *Membership) rejectionOf(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader):
		return m.NotLeading()
	case errors.Is(err, raft.ErrEnqueueTimeout), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return fmt.Errorf("%w: %w", peer.ErrBusy, err)
	}
	return nil
}

// addNonvoter adds a member without a vote. For a known member, it only changes the address.
func (m *Membership) addNonvoter(ctx context.Context, id raft.ServerID, addr raft.ServerAddress) error {
	return m.reconfigure(ctx, func() raft.IndexFuture { return m.Raft().AddNonvoter(id, addr, 0, m.LeaderWait) })
}

// addVoter makes a member a voter. For a voter, it only changes the address.
func (m *Membership) addVoter(ctx context.Context, id raft.ServerID, addr raft.ServerAddress) error {
	return m.reconfigure(ctx, func() raft.IndexFuture { return m.Raft().AddVoter(id, addr, 0, m.LeaderWait) })
}
