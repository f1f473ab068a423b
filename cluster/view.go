package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// viewState says which replica leads, as far as this node knows.
type viewState struct {
	leading bool        // this node leads and has applied the first entry of its term
	term    uint64      // the term in which this node leads
	leader  peer.Target // its ID is "" if unknown
}

// view publishes viewState and wakes goroutines that wait for a change. Any goroutine.
type view struct {
	mu        sync.Mutex
	state     viewState
	changed   chan struct{} // closed at the next change
	span      leaderSpan
	elections electionLog
}

// leaderSpan is the period from when a leader is known until one is known again, the same or
// another. A time without a leader does not end it, because the old leader may still respond.
//
// If the same leader is heard again, the network was interrupted. Requests from before may
// then wait for as long again, because TCP doubles its pauses between attempts. The same
// requests over new connections are answered at once.
type leaderSpan struct {
	ctx    context.Context // nil before the first leader
	cancel context.CancelFunc
	leader peer.Target
	began  time.Time
}

// get returns the state and a channel that closes when it changes.
func (v *view) get() (viewState, <-chan struct{}) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.changed == nil {
		v.changed = make(chan struct{})
	}
	return v.state, v.changed
}

func (v *view) update(f func(*viewState)) {
	v.mu.Lock()
	defer v.mu.Unlock()
	old := v.state
	f(&v.state)
	if v.state != old && v.changed != nil {
		close(v.changed)
		v.changed = nil
	}
	leader := v.state.leader
	startsSpan := old.leader.ID == "" || leader != v.span.leader
	if leader.ID != "" && startsSpan {
		if v.span.cancel != nil {
			v.span.cancel()
		}
		ctx, cancel := context.WithCancel(context.Background())
		v.span = leaderSpan{ctx, cancel, leader, time.Now()}
	}
}

// leaderKnownFor returns how long the current leader has been known without interruption, or 0 if there is no leader.
func (v *view) leaderKnownFor() time.Duration {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.state.leader.ID == "" {
		return 0
	}
	return time.Since(v.span.began)
}

// errLeaderChanged ends requests that were sent before the latest leader was heard.
var errLeaderChanged = errors.New("the leader changed or was temporarily unreachable")

// whileLeading returns a ctx that also ends with the leader's span: when another replica is
// known to lead, or the same one again after an interruption. A leader that hangs or is cut
// off does not respond, and its connections show no error. release must be called.
func (v *view) whileLeading(ctx context.Context, leader peer.Target) (_ context.Context, release func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.span.leader != leader {
		cancel(errLeaderChanged)
	}
	unhook := context.AfterFunc(v.span.ctx, func() { cancel(errLeaderChanged) })
	return ctx, func() {
		unhook()
		cancel(context.Canceled)
	}
}

// observe updates the view from raft's observations. raft drops observations if the
// channel is full, but then there are others in it that make this loop look again. Owner:
// Node, until it stops.
func (n *Node) observe() {
	for n.lifetime.Err() == nil {
		n.observeInstance(n.instance.Load())
	}
}

// observeInstance returns when the instance has been replaced, or the node stops.
func (n *Node) observeInstance(instance *raftInstance) {
	ch := make(chan raft.Observation, 64)
	o := raft.NewObserver(ch, false, func(o *raft.Observation) bool {
		_, ok := o.Data.(raft.LeaderObservation)
		return ok
	})
	instance.RegisterObserver(o)
	defer instance.DeregisterObserver(o)
	for {
		addr, id := instance.LeaderWithID()
		if id != "" || !n.forwardsAfterRemoval() {
			n.view.update(func(s *viewState) { s.leader = peer.Target{ID: string(id), Addr: string(addr)} })
		}
		if id != "" {
			n.view.elections.record(instance.CurrentTerm(), time.Now())
		}
		select {
		case <-n.lifetime.Done():
			return
		case <-instance.replaced:
			return
		case o := <-ch:
			n.followerReports.clear()
			n.leaderInfo.members.Store(nil)
			switch d := o.Data.(raft.LeaderObservation); string(d.LeaderID) {
			case "":
				n.resources.transport.ResetContacts()
				n.log.Info("no leader: cache commands and worker events are delayed until a leader is elected",
					"term", n.raft().CurrentTerm())
			case n.id:
			default:
				n.log.Info("leader elected",
					"node", string(d.LeaderID), "peer", string(d.LeaderAddr), "term", n.raft().CurrentTerm())
			}
		}
	}
}

// forwardsAfterRemoval reports whether this node has been removed, and still knows a leader. Such a node keeps
// forwarding until Close, so that the replica can finish what it has accepted. It remembers the leader, although it
// gets no more heartbeats.
func (n *Node) forwardsAfterRemoval() bool {
	if !errors.Is(n.failed(), ErrRemoved) {
		return false
	}
	s, _ := n.view.get()
	return s.leader.ID != "" && s.leader.ID != n.id
}

// leaderWait is how long a call waits for a leader before it reports that there is none. A
// normal election fits into it.
func (n *Node) leaderWait() time.Duration { return 2 * n.timeout }

// maxWaits limits how long a call waits while leaders keep changing, in units of leaderWait.
const maxWaits = 5

// withLeader waits until a leader is known, which may be this node, and calls do. If do returns retry, a leader change
// prevented the operation, and withLeader calls do again. It waits up to two election timeouts for each new leader, and
// then returns ErrNoLeader. After ErrNoLeader, the operation has not been executed.
func (n *Node) withLeader(ctx context.Context, do func(viewState) (retry bool, err error)) error {
	begin := time.Now()
	deadline := begin.Add(n.leaderWait())
	var last string // the last known leader
	for {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		s, changed := n.view.get()
		if s.leader.ID != "" && s.leader.ID != last {
			last = s.leader.ID
			if time.Since(begin) < (maxWaits-1)*n.leaderWait() {
				deadline = time.Now().Add(n.leaderWait())
			}
		}
		retry := true
		var err error
		followsLeader := s.leader.ID != "" && s.leader.ID != n.id
		if s.leading || followsLeader {
			retry, err = do(s)
		}
		if !retry {
			return err
		}
		now, _ := n.view.get()
		hasLeader := now.leading || now.leader.ID != ""
		if now != s && hasLeader {
			continue // with the new leader
		}
		if !time.Now().Before(deadline) {
			if err != nil {
				return fmt.Errorf("%w (%v)", n.noLeader(), err)
			}
			return n.noLeader()
		}
		wait := time.Until(deadline)
		if err != nil { // leadership is being handed over, or was lost and the view does not show it yet
			wait = min(wait, 5*time.Millisecond+rand.N(20*time.Millisecond))
		}
		select {
		case <-changed:
		case <-time.After(wait):
		case <-n.lifetime.Done():
			return ErrStopped
		case <-ctx.Done():
		}
	}
}

// notLeading returns an error that names the leader, or ErrNoLeader.
func (n *Node) notLeading() error {
	if l, ok := n.Leader(); ok && l.NodeID != n.id {
		return &NotLeaderError{Leader: l}
	}
	return ErrNoLeader
}

// noLeader returns the error for calls that need a leader while none is known.
func (n *Node) noLeader() error { return cmp.Or(n.starting(), ErrNoLeader) }

// leaderTarget returns the address of the leader. It returns an error if this replica is the leader or knows no leader.
func (n *Node) leaderTarget() (peer.Target, error) {
	switch s, _ := n.view.get(); {
	case s.leader.ID == n.id: // whether or not its term has begun
		return peer.Target{}, ErrIsLeader
	case s.leader.ID == "":
		return peer.Target{}, n.noLeader()
	default:
		return s.leader, nil
	}
}
