package cluster

import (
	"container/list"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// A replica can be in contact with its leader and still be unable to commit, for example if the network drops large
// packets but delivers heartbeats. This file measures how long writes have been waiting, whichever plane made them.

const (
	// minCommitWait is the shortest wait that a replica reports to the others.
	minCommitWait = 2 * time.Second
	// retryWindow is how soon a failed entry must be submitted again to count as still waiting.
	retryWindow = 2 * time.Second
	// latencyMemory is how long the leader reports a slow proposal after its end. It spans a follower's next attempt.
	latencyMemory = 2 * submitTimeout
)

// commitWatch holds the state of watchCommits. It is safe for concurrent use.
type commitWatch struct {
	wait        atomic.Int64 // nanoseconds for which the oldest write has been waiting
	shedClients atomic.Bool  // writes are stalled here, but not at the leader

	mu sync.Mutex
	// forwarded has the entries that this replica is trying to commit through the leader, by the address of their
	// first byte, because a retry submits the same slice. Each entry is tracked separately, because small ones can
	// succeed while a large one fails.
	forwarded map[*byte]*forwardedEntry
	// proposals has the start times of this replica's pending proposals, oldest first.
	proposals list.List
	// slowest is the duration of the slowest recent proposal, which ended at slowestAt.
	slowest   time.Duration
	slowestAt time.Time
}

type forwardedEntry struct {
	since    time.Time // start of the first attempt
	failedAt time.Time // end of the latest attempt; zero while one is running
}

// beginForward records an attempt to forward an entry. The caller must pass its outcome to end.
func (w *commitWatch) beginForward(entry []byte) (end func(error)) {
	if len(entry) == 0 {
		return func(error) {}
	}
	key := &entry[0]
	w.mu.Lock()
	defer w.mu.Unlock()
	e := w.forwarded[key]
	if e == nil {
		if w.forwarded == nil {
			w.forwarded = map[*byte]*forwardedEntry{}
		}
		e = &forwardedEntry{since: time.Now()}
		w.forwarded[key] = e
	}
	e.failedAt = time.Time{}
	return func(err error) {
		w.mu.Lock()
		defer w.mu.Unlock()
		e.failedAt = time.Now()
		if err == nil || errors.Is(err, ErrInvalid) || errors.Is(err, ErrTooLarge) { // The leader has decided.
			delete(w.forwarded, key)
		}
	}
}

// oldestForward returns how long the oldest forwarded entry has been waiting, and forgets the abandoned ones.
func (w *commitWatch) oldestForward() (wait time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for key, e := range w.forwarded {
		if !e.failedAt.IsZero() && time.Since(e.failedAt) > retryWindow {
			delete(w.forwarded, key)
		} else {
			wait = max(wait, time.Since(e.since))
		}
	}
	return wait
}

// beginProposal records that this replica proposes entries as the leader. The caller must call end.
func (w *commitWatch) beginProposal() (end func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	began := time.Now()
	pending := w.proposals.PushBack(began)
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.proposals.Remove(pending)
		took := time.Since(began)
		if took >= w.slowest || time.Since(w.slowestAt) > latencyMemory {
			w.slowest = took
			w.slowestAt = time.Now()
		}
	}
}

// proposalLatency returns how long the slowest pending or recent proposal has taken, or 0 if that is not unusual.
func (w *commitWatch) proposalLatency() (latency time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if time.Since(w.slowestAt) <= latencyMemory {
		latency = w.slowest
	}
	if oldest := w.proposals.Front(); oldest != nil {
		latency = max(latency, time.Since(oldest.Value.(time.Time)))
	}
	if latency < minCommitWait {
		return 0
	}
	return latency
}

// watchCommits measures how long writes have been waiting under the current leader. A follower's writes are the entries
// that it forwards, and the leader's are the uncommitted entries in its log. Owner: Node, until it stops.
func (n *Node) watchCommits() {
	var committed uint64
	var wait time.Duration
	advancedAt := time.Now()
	for backoff.Sleep(n.lifetime, fitnessInterval) {
		r := n.raft()
		leading := r.State() == raft.Leader
		index := r.CommitIndex()
		isLogStalled := leading && index == committed && index < r.LastIndex()
		if !isLogStalled {
			committed = index
			advancedAt = time.Now()
		}
		oldest := max(n.commits.oldestForward(), time.Since(advancedAt))
		// The wait grows by at most a second per iteration, so that a pause of this process does not count.
		wait = min(oldest, n.view.leaderKnownFor(), wait+time.Second)
		n.commits.wait.Store(int64(wait))
		n.commits.shedClients.Store(!leading && wait >= statecheck.MaxCommitWait && n.leaderCommitsFaster(wait))
	}
}

// leaderCommitsFaster reports whether the leader has recently said that it serves clients, and commits their writes in
// much less than wait. If it does not, no replica can, so clients gain nothing by moving.
func (n *Node) leaderCommitsFaster(wait time.Duration) bool {
	leader, responds := n.leaderHealth()
	if !responds || leader.NotServing != "" || leader.Diverged != nil {
		return false
	}
	return leader.WriteDelay() < statecheck.MaxCommitWait && leader.WriteDelay()*minSpeedup < wait
}

// leaderHealth returns what the leader has reported about itself, or false if it has not responded recently.
func (n *Node) leaderHealth() (statecheck.Health, bool) {
	_, id := n.raft().LeaderWithID()
	v, responds := n.vitalsOf(id)
	return v.Health, responds
}

// commitWait returns how long this replica's oldest write has been waiting, or 0 if that is not unusual.
func (n *Node) commitWait() time.Duration {
	if wait := time.Duration(n.commits.wait.Load()); wait >= minCommitWait {
		return wait
	}
	return 0
}

// cannotCommit returns an error if this replica's writes are stalled, and another replica can commit them.
func (n *Node) cannotCommit() error {
	if !n.commits.shedClients.Load() {
		return nil
	}
	return fmt.Errorf("this replica has been unable to commit a write through the leader for %v",
		n.commitWait().Round(time.Second))
}
