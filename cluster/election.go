package cluster

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/members"
)

// watchLeader makes Raft notice a dead leader sooner. By itself, a follower checks for its leader's silence only once
// every one to two heartbeat timeouts. It therefore notices a dead leader after one and a half to two timeouts, and
// with pre-vote, half of the followers must notice before one can be elected.
//
// watchLeader triggers that check as soon as the leader has been silent for one timeout. Each follower adds a delay
// that depends on its rank, so that no two campaign at the same time and split the vote. The timeout, the pre-vote and
// the election are still Raft's. Owner: Node, until it stops.
func (n *Node) watchLeader() {
	timeout := n.timeout
	var checkedContact time.Time // the last contact after which a check has been triggered
	wokeLate := false
	for {
		lastContact := n.raft().LastContact()
		needsCheck := n.raft().State() == raft.Follower && !lastContact.IsZero() && !lastContact.Equal(checkedContact)
		wait := timeout / 4
		if needsCheck && !wokeLate {
			untilTimeout := time.Until(lastContact) + timeout
			rankDelay := time.Duration(n.electionRank()) * timeout / 8
			jitter := rand.N(timeout / 32)
			wait = max(0, untilTimeout+rankDelay+jitter)
		}
		due := time.Now().Add(wait)
		select {
		case <-n.lifetime.Done():
			return
		case <-n.leaderLost:
			n.replaceEndedLeader()
			continue
		case <-time.After(wait):
		}
		// If this process was paused or starved, the leader's heartbeats may be waiting to be read.
		wokeLate = time.Since(due) > timeout/10
		if needsCheck && !wokeLate && n.raft().LastContact().Equal(lastContact) {
			checkedContact = lastContact
			n.checkLeader()
		}
	}
}

// onConnectionLost is called when another replica closes a connection. It does not block.
func (n *Node) onConnectionLost(id string) {
	if s, _ := n.view.get(); s.leader.ID == id {
		select {
		case n.leaderLost <- struct{}{}:
		default:
		}
	}
}

// replaceEndedLeader starts an election without waiting for the heartbeat timeout if the leader's process has ended:
// the leader has closed its connections, and its machine refuses new ones.
//
// The election skips raft's pre-vote, which the other voters would reject until their own timeouts expire. A local
// firewall or proxy can also refuse connections, so a majority of the voters must first confirm the loss. Otherwise
// this replica would raise its term, and depose a healthy leader when it reconnects.
func (n *Node) replaceEndedLeader() {
	leader, err := n.leaderTarget()
	if err != nil || !members.IsVoter(n.configuration(), n.id) || n.monitor.Diverged().IsConflict() {
		return
	}
	timeout := n.timeout
	rankDelay := time.Duration(n.electionRank()) * timeout / 4
	jitter := rand.N(timeout / 32)
	delay := timeout/10 + rankDelay + jitter
	ctx, cancel := context.WithTimeout(n.lifetime, timeout)
	defer cancel()
	for n.port.HasExited(ctx, leader) {
		lastContact := n.raft().LastContact()
		term := n.raft().CurrentTerm()
		select {
		case <-time.After(delay):
		case <-ctx.Done():
			return
		}
		confirmed := n.majorityLostLeader(ctx, leader.ID, term)
		s, _ := n.view.get()
		hasNewLeader := s.leader.ID != "" && s.leader.ID != leader.ID
		if hasNewLeader || n.raft().State() != raft.Follower {
			return // Another replica has won, or raft has started an ordinary election.
		}
		if !confirmed || !n.raft().LastContact().Equal(lastContact) || n.raft().CurrentTerm() != term {
			continue // The leader may be alive, or this replica may have voted for another candidate.
		}
		// If raft is busy with its disk, a late election would collide with that of the next voter.
		electCtx, cancelElect := context.WithTimeout(ctx, timeout/16)
		started := n.resources.transport.Elect(electCtx)
		cancelElect()
		if started {
			return
		}
	}
}

// majorityLostLeader reports whether a majority of the voters, including this replica, have no connection from the
// given leader and know of no newer leader or term.
func (n *Node) majorityLostLeader(ctx context.Context, leaderID string, term uint64) bool {
	configuration := n.configuration()
	voters := slices.DeleteFunc(members.OtherVoters(configuration, n.id),
		func(voter raft.Server) bool { return string(voter.ID) == leaderID })

	var requests sync.WaitGroup
	defer requests.Wait()
	ctx, cancel := context.WithTimeout(ctx, n.timeout/2)
	defer cancel()
	responses := make(chan bool, len(voters)) // true if the voter has lost the leader
	for _, voter := range voters {
		requests.Go(func() {
			status, err := n.requestLeaderStatus(ctx, voter)
			isDisconnected := status.LeaderID == leaderID && !status.LeaderConnected
			lost := status.LeaderID == "" || isDisconnected
			responses <- err == nil && lost && status.Term <= term
		})
	}
	// Stop as soon as enough voters have confirmed the loss, or too few responses are pending for that.
	missing := quorumSize(configuration) - 1 // This replica is the first to confirm it.
	for pending := len(voters); missing > 0 && pending >= missing; pending-- {
		if <-responses {
			missing--
		}
	}
	return missing == 0
}

// electionRank returns the number of voters other than the leader that campaign before this node: the fitter ones, and
// the equally fit ones that precede it in the member list.
func (n *Node) electionRank() (rank int) {
	_, leader := n.raft().LeaderWithID()
	own := n.handicap(raft.ServerID(n.id))
	precedes := true
	for _, s := range n.configuration().Servers {
		if s.ID == raft.ServerID(n.id) {
			precedes = false
		} else if s.Suffrage == raft.Voter && s.ID != leader {
			other := n.handicap(s.ID)
			winsTie := other == own && precedes
			if other < own || winsTie {
				rank++
			}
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
	rc := n.raft().ReloadableConfig() // ReloadConfig sets all fields
	change(&rc)
	return n.raft().ReloadConfig(rc)
}
