package cluster

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Log takes entries if this replica leads; *Node implements it.
type Log interface {
	Propose(ctx context.Context, entry []byte) (Applied, error)
}

// Applied is the position of a committed entry and the result of applying it.
type Applied struct {
	Index  uint64
	Result any // from the state machine; may be an error value
	// Repeated: an earlier attempt of Commit may have been applied before.
	Repeated bool
}

// Propose appends an entry to the log and waits until it is applied here.
//
// Only the leader can propose; other replicas return a *NotLeaderError that names the
// leader. While there is no leader, the call waits for one, up to two election timeouts,
// and then returns ErrNoLeader. The errors' comments say whether the entry may be in the
// log.
//
// Ownership: from now on, nobody may change the entry's bytes, even after an error. Cost:
// blocks for a commit, which is an fsync on a majority.
func (n *Node) Propose(ctx context.Context, entry []byte) (Applied, error) {
	return n.submit(ctx, entry, false)
}

// submit takes an entry of a caller. With forward, another replica may lead.
func (n *Node) submit(ctx context.Context, entry []byte, forward bool) (Applied, error) {
	if err := n.enter(); err != nil { // first, because the limits are not known before the start
		return Applied{}, err
	}
	defer n.calls.Leave()
	if len(entry) > n.opts.MaxEntry {
		return Applied{}, fmt.Errorf("%w: %d bytes, the limit is %d", ErrTooLarge, len(entry), n.opts.MaxEntry)
	}
	level := n.level()
	applied, err := n.propose(ctx, entry, forward)
	return applied, n.levelError(entry, level, err)
}

// enter registers a call, or returns the reason why the node accepts none.
func (n *Node) enter() error {
	if !n.started.Load() {
		return ErrStarting
	}
	if err := n.failed(); err != nil {
		return err
	}
	if !n.calls.Enter() {
		return ErrStopped
	}
	return nil
}

// propose waits for a leader and proposes an entry there. Without forward, that has to be this node.
func (n *Node) propose(ctx context.Context, entry []byte, forward bool) (applied Applied, err error) {
	err = n.atLeader(ctx, func(s viewState) (again bool, err error) {
		switch {
		case s.leading:
			applied, again, err = n.proposeHere(ctx, entry)
		case forward:
			applied, again, err = n.submitTo(ctx, s.leader, entry)
		default:
			err = &NotLeaderError{Leader: Leader{NodeID: s.leader.ID, URL: n.urlOf(s.leader.ID)}}
		}
		return again, err
	})
	return applied, err
}

// proposeHere proposes an entry at this node, which leads. again reports that raft refused it
// for a passing reason.
func (n *Node) proposeHere(ctx context.Context, entry []byte) (applied Applied, again bool, err error) {
	start := time.Now()
	applied, err = n.apply(ctx, entry)
	outcome := n.proposals.count(err, time.Since(start))
	if n.opts.Hooks.Proposed != nil {
		n.opts.Hooks.Proposed(outcome, time.Since(start))
	}
	again = !errors.Is(err, ErrUnknownOutcome) &&
		(errors.Is(err, raft.ErrNotLeader) || errors.Is(err, raft.ErrLeadershipTransferInProgress))
	return applied, again, err
}

// maxEnqueue is how long raft's main loop may take to accept an entry. It accepts
// between two fsyncs.
const maxEnqueue = 10 * time.Second

// apply proposes one entry, whether or not this node leads. For a refused entry it
// returns raft's error.
func (n *Node) apply(ctx context.Context, entry []byte) (Applied, error) {
	if err := n.machine.Check(entry); err != nil {
		return Applied{}, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	select {
	case n.slots <- struct{}{}:
	case <-ctx.Done():
		return Applied{}, context.Cause(ctx)
	case <-n.gone.Done():
		return Applied{}, context.Cause(n.gone)
	}
	timeout := maxEnqueue
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, max(time.Until(deadline), time.Millisecond)) // for raft, 0 means no limit
	}
	var applied Applied
	var failed error
	err := n.await(ctx, func() error {
		defer func() { <-n.slots }()
		f := n.raft.Apply(entry, timeout)
		if failed = f.Error(); failed == nil {
			applied.Result = f.Response()
		}
		applied.Index = f.Index()
		return nil
	})
	if err != nil { // raft has not answered, and may still write to applied
		return Applied{}, unknown(err)
	}
	n.watchTransfer(failed)
	if err := proposalError(failed, applied.Index); err != nil {
		return Applied{}, err
	}
	if refused := fsm.Refusal(applied.Result); refused != nil {
		// Committed, but the state machine of this replica stopped before applying it.
		return Applied{}, unknown(refused)
	}
	return applied, nil
}

// proposalError translates raft's answer into one of our errors, by what it proves (I3). An entry that
// never got a position was not proposed, and raft returns only four errors for such an entry.
// After any other error, the entry may be committed by the next leader, or after a restart.
func proposalError(err error, index uint64) error {
	switch {
	case err == nil:
		return nil
	case index > 0:
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return err
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return ErrBusy
	case errors.Is(err, raft.ErrRaftShutdown):
		return ErrStopped
	}
	return unknown(err)
}

const (
	// attemptWithin limits one attempt. It is longer than submitTimeout.
	attemptWithin = 20 * time.Second
	// What users see of a failover is how long a change waits after there is a leader again, so
	// the pauses between attempts stay short. Each attempt waits for a leader itself.
	retryFirst = 10 * time.Millisecond
	retryMost  = 100 * time.Millisecond
)

// Commit brings a change into the log, whatever happens to leaders meanwhile: it calls submit,
// which submits or proposes an entry, until that is applied or refused for good, or ctx ends. The
// change must be one that a second time alters nothing, because what an attempt did may be unknown.
//
// failed is told of each failure after which there is another attempt.
//
// Errors: ErrUnknownOutcome if the entry may be in the log, now or later. After any other, it is
// not, and never will be: ErrTooLarge, ErrInvalid and ErrStopped at once, the others when ctx ends.
func Commit(
	ctx context.Context, submit func(context.Context) (Applied, error), failed ...func(error),
) (Applied, error) {
	unsure, last := false, error(nil)
	for range backoff.Attempts(ctx, retryFirst, retryMost) {
		attempt, cancel := context.WithTimeout(ctx, attemptWithin)
		applied, err := submit(attempt)
		cancel()
		if err == nil {
			applied.Repeated = unsure
			return applied, nil
		}
		unsure = unsure || errors.Is(err, ErrUnknownOutcome)
		if last == nil || ctx.Err() == nil { // the end of ctx says nothing about the cause
			last = err
		}
		if final(err) || ctx.Err() != nil {
			break
		}
		for _, tell := range failed {
			tell(err)
		}
	}
	switch {
	case last == nil:
		return Applied{}, context.Cause(ctx)
	case unsure && !errors.Is(last, ErrUnknownOutcome):
		return Applied{}, unknown(last)
	}
	return Applied{}, last
}

// final reports whether another attempt would fail in the same way.
func final(err error) bool {
	if errors.Is(err, ErrUnknownOutcome) || errors.Is(err, ErrLevel) {
		return false
	}
	return errors.Is(err, ErrTooLarge) || errors.Is(err, ErrInvalid) || errors.Is(err, ErrStopped)
}

// await runs a call into raft. If ctx ends first, the call continues alone, and its outcome is
// unknown.
//
// raft's futures do not support contexts, must not be waited for by two goroutines, and
// may never complete. So one goroutine owns each future, and the caller waits for that
// goroutine.
func (n *Node) await(ctx context.Context, f func() error) error {
	if !n.futures.Enter() {
		return ErrStopped
	}
	done := make(chan error, 1)
	go func() {
		defer n.futures.Leave()
		done <- f()
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		select {
		case err := <-done: // at the same time
			return err
		default:
			return context.Cause(ctx)
		}
	case <-n.gone.Done():
		return context.Cause(n.gone)
	}
}
