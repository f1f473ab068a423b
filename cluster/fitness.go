package cluster

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// A replica with a slow disk or a wrong clock is unfit to lead. It campaigns last, is the last choice for a leadership
// transfer, and hands leadership over if it is elected anyway. It is never excluded from elections, because an unfit
// leader is better than none.

const (
	// fitnessInterval is how often a replica checks itself.
	fitnessInterval = 250 * time.Millisecond
	// tickInterval is how long the log may be idle before a member writes to its disk anyway.
	tickInterval = 2 * time.Second
	// maxServingLag is how far a follower may be behind a live leader before it should lose its clients.
	maxServingLag = 10 * time.Second
	// minSpeedup is how many times faster another replica must be to take over leadership or clients. Replicas whose
	// disks slow down together therefore keep both.
	minSpeedup = 4
	// The pause between handovers doubles from firstHandoverPause to maxHandoverPause, in case the fault follows the
	// leadership. It starts over after twice the maximum without a handover.
	firstHandoverPause = 500 * time.Millisecond
	maxHandoverPause   = 5 * time.Minute
)

// yieldWhileUnfit hands leadership to a better voter whenever this replica leads and is unfit. Owner: Node, until it
// stops.
func (n *Node) yieldWhileUnfit() {
	pause := backoff.Exponential{Initial: firstHandoverPause, Max: maxHandoverPause}
	var lastAttempt time.Time
	for backoff.Sleep(n.lifetime, fitnessInterval) {
		if n.raft().State() != raft.Leader {
			continue
		}
		own, _ := n.vitalsOf(raft.ServerID(n.id))
		if !own.unfit() {
			continue
		}
		successor, ok := n.betterLeader(own)
		if !ok {
			continue
		}
		if time.Since(lastAttempt) > 2*maxHandoverPause {
			pause.Reset()
		}
		lastAttempt = time.Now()
		n.log.Warn("transferring leadership because this replica has a slow disk or a wrong clock",
			"to", successor, "slow_disk", own.SlowDisk, "log_write", own.Write.Round(time.Millisecond),
			"clock_offset", own.offset.Round(time.Millisecond))
		if err := n.yieldTo(successor); err != nil && n.raft().State() == raft.Leader && n.lifetime.Err() == nil {
			n.log.Warn("leadership transfer failed; will retry", "error", err)
		}
		backoff.Sleep(n.lifetime, pause.Next())
	}
}

// yieldTo transfers leadership, and holds back proposals meanwhile. Between two writes, Raft chooses at random between
// the transfer and more entries, so under load the transfer could wait for many slow writes.
func (n *Node) yieldTo(successor string) error {
	done := make(chan struct{})
	n.yielding.Store(&done)
	defer close(done)
	defer n.yielding.Store(nil)
	// Raft never answers if it stops before it has taken up the transfer, so Close waits for this.
	ctx, cancel := context.WithTimeout(n.abandoned, 2*n.leaderWait()+n.opts.StoreTimeout)
	defer cancel()
	return n.transferTo(ctx, successor)
}

// awaitYield waits until yieldTo has returned, if it is running.
func (n *Node) awaitYield(ctx context.Context) error {
	if done := n.yielding.Load(); done != nil {
		select {
		case <-*done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// betterLeader returns the best voter that would lead better than this replica, whose vitals are own. A slow
// disk stalls every write, and a wrong clock does no harm by itself, so the disk counts first.
func (n *Node) betterLeader(own memberVitals) (id string, ok bool) {
	var best candidate
	for _, voter := range members.OtherVoters(n.configuration(), n.id) {
		v, responds := n.vitalsOf(voter.ID)
		isFitter := !v.skewed && v.Write < disk.SlowWrite
		if own.SlowDisk {
			isFitter = v.Write*minSpeedup < own.Write
		}
		c := n.candidate(voter.ID)
		isEligible := responds && c.reporting && c.handicap < slowDisk
		isBestSoFar := !ok || c.betterThan(best)
		if isEligible && isFitter && isBestSoFar {
			id = string(voter.ID)
			best = c
			ok = true
		}
	}
	return id, ok
}

// candidate describes a voter as a possible leader.
type candidate struct {
	handicap  int
	lag       uint64
	reporting bool // the voter has recently reported to this leader
	// startedAt is the start of its process by this replica's clock, or zero if that is unknown.
	startedAt time.Time
}

// maxCaughtUpLag is the lag, in entries, up to which a voter can take over without a noticeable delay.
const maxCaughtUpLag = 256

func (n *Node) candidate(id raft.ServerID) candidate {
	c := candidate{handicap: n.handicap(id)}
	c.lag, c.reporting = n.followerReports.lag(string(id), n.reachableWindow())
	if v, responds := n.vitalsOf(id); responds && v.Uptime > 0 {
		c.startedAt = v.sample.At.Add(-v.Uptime)
	}
	return c
}

// betterThan ranks candidates by their handicap, and then by their lag. Among those that have caught up, it prefers the
// one that restarted most recently: a rollout is done with that one, so it needs no second election.
func (c candidate) betterThan(other candidate) bool {
	bothCaughtUp := max(c.lag, other.lag) <= maxCaughtUpLag
	switch {
	case c.handicap != other.handicap:
		return c.handicap < other.handicap
	case bothCaughtUp && !c.startedAt.Equal(other.startedAt):
		return c.startedAt.After(other.startedAt)
	}
	return c.lag < other.lag
}

// A handicap is a fault that makes a member less fit to lead. These are in ascending order of severity.
const (
	wrongClock = iota + 1
	slowDisk
	divergedState
)

// handicap returns a member's most severe handicap, or 0 if it has no known fault.
func (n *Node) handicap(id raft.ServerID) int {
	v, _ := n.vitalsOf(id)
	isDivergedSelf := string(id) == n.id && n.diverged() != nil
	switch {
	case v.Health.Diverged != nil || isDivergedSelf:
		return divergedState
	case v.SlowDisk:
		return slowDisk
	case v.skewed:
		return wrongClock
	}
	return 0
}

// Lagging returns an error if the cluster has a working leader and this replica's state is far behind it, or its writes
// do not get through. Clients are then better served by another replica. It is cheap enough for every request.
func (n *Node) Lagging() error {
	if lag := time.Duration(n.lag.Load()); lag > maxServingLag {
		return fmt.Errorf("this replica is %v behind the leader; its disk or network is too slow",
			lag.Round(time.Second))
	}
	return n.cannotCommit()
}

// watchLag measures how far the state is behind a live leader. It records no lag without a leader, because all replicas
// are stale then. Nor does it record a lag that the leader's own slow writes explain, because those delay the clients
// of every replica. Owner: Node, until it stops.
func (n *Node) watchLag() {
	for backoff.Sleep(n.lifetime, fitnessInterval) {
		asOf := n.freshness.asOf(n.machine.Applied())
		leaderAliveAt := n.freshness.lastConfirmedLeadership()
		var lag time.Duration
		if !asOf.IsZero() && time.Since(leaderAliveAt) <= maxServingLag && !n.IsLeader() {
			lag = leaderAliveAt.Sub(asOf)
		}
		if lag > maxServingLag {
			leader, _ := n.leaderHealth()
			if lag < minSpeedup*leader.WriteDelay() {
				lag = 0
			}
		}
		n.lag.Store(int64(lag))
	}
}

// probeDisk writes to an idle log store, for two purposes. The write shows whether a disk that was slow has recovered.
// It also advances the member's tick counter (peer.Progress.Ticks), by which the others can tell the member from an
// older copy of its data directory. Owner: Node, until it stops.
func (n *Node) probeDisk() {
	for backoff.Sleep(n.lifetime, diskCheckInterval) {
		latency := n.store.Latency()
		ticks := n.ticks.Load()
		isTickDue := latency.Idle >= tickInterval && len(n.configuration().Servers) > 1 && n.leadsOrHasContact()
		needsMeasurement := latency.Suspect && latency.Idle >= diskCheckInterval/2
		if !isTickDue && !needsMeasurement {
			continue
		}
		if isTickDue {
			ticks++
		}
		// Close must not wait for a disk that hangs. The store reports its own errors.
		err := n.await(n.lifetime, func() error { return n.store.Probe(ticks) })
		if err == nil {
			n.ticks.Store(ticks)
		}
	}
}

func (n *Node) leadsOrHasContact() bool { return n.IsLeader() || n.partition.HasRecentContact() }
