package cluster

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/members"
)

// watchLeader makes raft check for its leader's silence in time. By itself, a follower
// checks only once every one to two heartbeat timeouts, so it notices a dead leader after
// one and a half to two of them, and with pre-vote half of the followers must notice.
// Here, each follower checks when the leader has been silent for the timeout plus a delay
// that depends on the follower's rank, so that no two campaign at the same time
// and split the vote.
//
// This changes when raft checks, not what it finds: the timeout, the pre-vote and the
// election are raft's. Owner: Node, until it stops.
func (n *Node) watchLeader() {
	timeout := n.timeout
	var looked time.Time // the last contact for which raft was made to check
	late := false
	for {
		last := n.raft.LastContact()
		silent := n.raft.State() == raft.Follower && !last.IsZero() && !last.Equal(looked)
		wait := timeout / 4
		if silent && !late {
			wait = max(0, time.Until(last)+timeout+time.Duration(n.electionRank())*timeout/8+rand.N(timeout/32))
		}
		due := time.Now().Add(wait)
		select {
		case <-n.life.Done():
			return
		case <-n.leaderLost:
			n.replaceEndedLeader()
			continue
		case <-time.After(wait):
		}
		// If this node itself is late, heartbeats may be waiting to be read.
		late = time.Since(due) > timeout/10
		if silent && !late && n.raft.LastContact().Equal(last) {
			looked = last
			n.checkLeader()
		}
	}
}

// lostConnection is told that another replica has ended a connection. It does not block.
func (n *Node) lostConnection(id string) {
	if s, _ := n.view.get(); s.leader.ID == id {
		select {
		case n.leaderLost <- struct{}{}:
		default:
		}
	}
}

// replaceEndedLeader holds an election if the leader's process has ended, without waiting for the
// heartbeat timeout. That timeout is for leaders of which nothing is known; this one's machine has
// closed its connections, and says that nobody listens there any more.
func (n *Node) replaceEndedLeader() {
	ended, err := n.leaderTarget()
	if err != nil || !members.IsVoter(n.configuration(), n.id) {
		return
	}
	timeout := n.timeout
	pause := timeout/10 + time.Duration(n.electionRank())*timeout/4 + rand.N(timeout/32)
	ctx, cancel := context.WithTimeout(n.life, timeout)
	defer cancel()
	for n.port.Ended(ctx, ended) {
		last, term := n.raft.LastContact(), n.raft.CurrentTerm()
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
		if s, _ := n.view.get(); s.leader.ID != "" && s.leader.ID != ended.ID || n.raft.State() != raft.Follower {
			return // another replica was quicker, or this one has begun in the usual way
		}
		if n.raft.LastContact().Equal(last) && n.raft.CurrentTerm() == term { // else it may be voting for another
			// A raft that is busy with its disk would hold it later, when the next in line does.
			soon, cancel := context.WithTimeout(ctx, timeout/16)
			begun := n.parts.transport.Elect(soon)
			if cancel(); begun {
				return
			}
		}
	}
}

// electionRank returns the number of voters before this node in the member list, without
// the leader. The list is the same on all nodes.
func (n *Node) electionRank() (rank int) {
	_, leader := n.raft.LeaderWithID()
	for _, s := range n.configuration().Servers {
		switch {
		case s.ID == raft.ServerID(n.id):
			return rank
		case s.Suffrage == raft.Voter && s.ID != leader:
			rank++
		}
	}
	return rank
}

// checkLeader makes raft check at once whether its leader has been silent for too long.
// raft does so when its heartbeat timeout is shortened (followerNotifyCh). checkLeader
// therefore restores the normal timeout and then shortens it by a millisecond.
func (n *Node) checkLeader() {
	for _, less := range []time.Duration{0, time.Millisecond} {
		err := n.reload(func(rc *raft.ReloadableConfig) { rc.HeartbeatTimeout = n.timeout - less })
		if err != nil {
			n.log.Warn("cannot trigger an early leader election; waiting for the election timeout",
				"error", err) // it happens later by itself
			return
		}
	}
}

// reload changes raft's settings at run time. Any goroutine.
func (n *Node) reload(change func(*raft.ReloadableConfig)) error {
	n.reloading.Lock()
	defer n.reloading.Unlock()
	rc := n.raft.ReloadableConfig() // ReloadConfig sets all fields
	change(&rc)
	return n.raft.ReloadConfig(rc)
}
