package cluster

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"maps"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/divergence"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file runs the consistency checks. The leader commits a check, every replica hashes its state as of that entry,
// and the replicas exchange the digests with their vitals. Each one then judges for itself.

const (
	// checkMark, in the Extensions of a no-op entry, makes it a check. Releases without checks ignore the field, so
	// checks need no format level.
	checkMark = "check"

	// minCheckInterval is the least time from an election, or from a check, to the next check.
	minCheckInterval = time.Second
	// recheckInterval is the longest time between two checks while a replica differs from the others.
	recheckInterval = 30 * time.Second
	// checkPollInterval is how often the leader decides whether a check is due.
	checkPollInterval = 250 * time.Millisecond
	// digestWait is how long after its own digest a replica polls the others quickly for theirs.
	digestWait = time.Second
)

// checkVitals is the part of a replica's vitals that describes its checks.
type checkVitals struct {
	Results []divergence.Result `json:"results,omitempty"`
	// Enabled is true if its check interval is not 0.
	Enabled bool `json:"enabled,omitempty"`
	// Hashing is true while it computes a digest.
	Hashing bool `json:"hashing,omitempty"`
	// Able is true if it has caught up, and so would hash its state at the next check.
	Able bool `json:"able,omitempty"`
}

// pendingCheck is a state that has been captured for a check.
type pendingCheck struct {
	index uint64
	state fsm.Captured
}

// wantsCheck reports whether this replica takes part in the check at an index. It skips the checks that were committed
// before it started, because the others no longer have those digests. Once a repair has replaced the log, the old
// commit index no longer identifies those checks, so the replica takes part in all of them.
func (n *Node) wantsCheck(index uint64) bool {
	if !n.started.Load() || n.opts.CheckInterval <= 0 {
		return false
	}
	isAfterStart := index > n.recoveredCommit.Index
	return isAfterStart || n.logReplaced.Load()
}

// hashAndRepair hashes the state of each check, and repairs this replica when it has diverged. Doing both on one
// goroutine keeps digests of the old state from appearing after a repair. Owner: Node, until it stops.
func (n *Node) hashAndRepair() {
	defer n.machine.discardPending()
	retries := backoff.Exponential{Initial: checkPollInterval, Max: maxRepairPause}
	transferRetries := backoff.Exponential{Initial: time.Second, Max: maxTransferPause}
	var nextRepair time.Time
	for {
		var repairDue <-chan time.Time
		if n.monitor.Diverged() != nil {
			repairDue = time.After(time.Until(nextRepair))
		} else {
			retries.Reset()
			transferRetries.Reset()
		}
		select {
		case <-n.lifetime.Done():
			return
		case check := <-n.machine.pending:
			n.hash(check)
		case <-n.monitor.Found():
		case <-repairDue:
			transfersBefore := n.repairTransfers
			repaired := n.tryRepair()
			leaderSentSnapshot := n.repairTransfers > transfersBefore
			switch {
			case repaired:
			case leaderSentSnapshot:
				nextRepair = time.Now().Add(transferRetries.Next())
			default:
				nextRepair = time.Now().Add(retries.Next())
			}
		}
	}
}

// hash computes this replica's digest at a check, unless the replica stops first.
func (n *Node) hash(check pendingCheck) {
	defer check.state.Release()
	n.hashing.Store(true)
	defer n.hashing.Store(false)
	var digest statecheck.Digest
	err := disk.Guard(func() error { digest = check.state.HashContents(n.lifetime); return nil })
	if n.lifetime.Err() != nil {
		return // The hash was cut short.
	}
	if err != nil {
		n.log.Error("cannot read this replica's state for a consistency check", "index", check.index, "error", err)
		rand.Read(digest[:]) // A state that cannot be read agrees with no other.
	}
	n.monitor.AddResult(
		divergence.Result{Index: check.index, Scheme: statecheck.Scheme, Digest: hex.EncodeToString(digest[:])})
	n.awaitDigests()
}

// ownCheckVitals returns this replica's part in the checks.
func (n *Node) ownCheckVitals() checkVitals {
	enabled := n.opts.CheckInterval > 0
	return checkVitals{
		Results: n.monitor.Results(), Enabled: enabled, Hashing: n.hashing.Load(), Able: enabled && n.hasCaughtUp(),
	}
}

// judgeChecks compares this replica's digests with those in the other members' vitals. It reports whether a member that
// can be expected to have the newest digest has not reported it yet.
func (n *Node) judgeChecks() (awaited bool) {
	configuration := n.configuration()
	own := n.monitor.Results()
	if len(configuration.Servers) == 1 || n.opts.CheckInterval == 0 {
		n.monitor.EndDispute()
	}
	var ballots []divergence.Ballot
	for _, member := range configuration.Servers {
		if string(member.ID) == n.id {
			continue
		}
		v, _ := n.vitalsOf(member.ID)
		theirs := v.Checks.Results
		ballots = append(ballots, divergence.Ballot{
			Node: string(member.ID), Voter: member.Suffrage == raft.Voter, Diverged: v.Health.Diverged != nil,
			Results: theirs,
		})
		isBehind := v.Checks.Able && newestIndex(theirs) < newestIndex(own)
		awaited = awaited || isBehind
	}
	n.monitor.Judge(ballots, members.IsVoter(configuration, n.id), quorumSize(configuration))
	return awaited
}

func newestIndex(results []divergence.Result) uint64 {
	if len(results) == 0 {
		return 0
	}
	return results[len(results)-1].Index
}

// stateOrigin identifies where a member's state has come from. It changes with each start and each repair.
type stateOrigin struct {
	run        string
	repairedAt int64
}

// commitChecks is the leader task that commits a check at each interval, and soon after an election or after a member
// has started or been repaired. It fails when this replica has diverged, which hands leadership over.
func (n *Node) commitChecks(ctx context.Context, term uint64) error {
	if n.opts.CheckInterval == 0 {
		return nil
	}
	checked := map[raft.ServerID]stateOrigin{}
	for last := time.Now(); backoff.Sleep(ctx, checkPollInterval); {
		if err := n.diverged(); err != nil {
			return err
		}
		if time.Since(last) < minCheckInterval {
			continue
		}
		origins, interval, isHashing := n.surveyMembers()
		due := time.Since(last) >= interval
		for id, origin := range origins {
			hasUncheckedState := checked[id] != origin
			due = due || hasUncheckedState
		}
		canCompare := len(origins) >= 2
		// A member that is still hashing may skip the next check, and its digests could then not be compared.
		awaitsHashingMember := isHashing && time.Since(last) < interval+recheckInterval
		if !due || !canCompare || awaitsHashingMember {
			continue
		}
		last = time.Now()
		if _, err := n.applyLog(ctx, raft.Log{Data: n.termBegin(term), Extensions: []byte(checkMark)}); err == nil {
			maps.Copy(checked, origins)
		}
	}
	return nil
}

// surveyMembers returns the members that would take part in a check, the time between checks, and whether one of the
// members is still hashing. The interval is shorter while a member has diverged or its state is disputed.
func (n *Node) surveyMembers() (origins map[raft.ServerID]stateOrigin, interval time.Duration, isHashing bool) {
	origins = map[raft.ServerID]stateOrigin{}
	interval = n.opts.CheckInterval
	for _, member := range n.configuration().Servers {
		v, _ := n.fullVitalsOf(member.ID)
		if !v.Checks.Able {
			continue
		}
		origin := stateOrigin{run: v.Process.Run}
		if repaired := v.Health.Repaired; repaired != nil {
			origin.repairedAt = repaired.RepairedAt.UnixMicro()
		}
		if v.Health.Diverged != nil || v.Health.Dispute != nil {
			interval = min(interval, recheckInterval)
		}
		origins[member.ID] = origin
		isHashing = isHashing || v.Checks.Hashing
	}
	return origins, interval, isHashing
}
