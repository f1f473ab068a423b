package replica

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// This file reports the replicas that have diverged, cannot serve, or make no progress.

// addHealthProblems adds the problems in the members' health, which is keyed by node ID.
func addHealthProblems(st *Status, health map[string]statecheck.Health, problems *Problems) {
	var dispute *statecheck.Dispute
	checksWanted := slices.ContainsFunc(st.Nodes, func(n cluster.NodeStatus) bool { return health[n.NodeID].ChecksOn })
	for _, n := range st.Nodes {
		h := health[n.NodeID]
		name := displayName(n)
		add := func(f problem.Finding) { problems.AddFinding(f.On(n.NodeID)) }
		if n.NodeID == st.Leader.NodeID && h.ChecksOff && checksWanted {
			add(problem.ChecksDisabled.Newf("the replicas do not compare their states while replica %s leads", name))
		}
		dispute = cmp.Or(dispute, h.Dispute)
		if d := h.Repaired; d != nil {
			repaired := problem.ReplicaRepaired.Newf("replica %s had diverged at log index %d, and was repaired at %s",
				name, d.Index, d.RepairedAt.Format(time.RFC3339))
			if d.Saved != "" {
				repaired.Advice += "; its previous state is in " + d.Saved
			}
			add(repaired)
		}
		switch {
		case h.Diverged != nil:
			detail := "it serves no requests until it has repaired itself"
			if h.Diverged.Obstacle != "" {
				detail = "it serves no requests, and cannot repair itself: " + h.Diverged.Obstacle
			}
			add(problem.ReplicaDiverged.Newf("replica %s has diverged from the majority at log index %d; %s",
				name, h.Diverged.Index, detail))
		case len(h.Rivals) > 0:
			add(problem.LogsConflict.Newf("replica %s refuses %s as the leader, because their logs have diverged",
				name, List(h.Rivals)))
		case st.Leader.NodeID == "" && h.AwaitedVoter != "":
			add(problem.AwaitingVoter.Newf("replica %s votes only for a leader that has the newer entries of %s",
				name, h.AwaitedVoter))
		case h.CommitWait >= statecheck.MaxCommitWait:
			if f, ok := stalledCommits(st, n, health); ok {
				add(f)
			}
		case st.Leader.NodeID == "" || n.DiskSlow || isUnreachable(n):
			// Another problem already names the cause.
		case h.Stalled > 0:
			add(problem.ReplicaStalled.Newf("replica %s has applied none of its pending entries for %s",
				name, Ago(h.Stalled)))
		case h.NotServing != "":
			add(problem.ReplicaNotServing.Newf("replica %s turns its clients away: %s", name, h.NotServing))
		case h.Silent > 0:
			add(problem.ReplicaUnobserved.Newf("replica %s has not reported its health to this replica for %s",
				name, Ago(h.Silent)))
		}
	}
	if dispute != nil {
		deferToDispute(problems)
		problems.AddFinding(problem.StateDisputed.Newf(
			"the replicas have diverged at log index %d, and no majority agrees (%s); deletes are paused",
			dispute.Index, describeGroups(dispute.Groups, st.Nodes)))
	}
}

// stalledCommits returns the problem of a member whose writes are stalled. ok is false if another problem names the
// cause.
func stalledCommits(st *Status, n cluster.NodeStatus,
	health map[string]statecheck.Health) (_ problem.Finding, ok bool) {
	h := health[n.NodeID]
	leader := st.Leader.NodeID
	// A follower's slow disk explains the stall only if the leader's writes are being delayed.
	slowDiskDelaysCommits := func(n cluster.NodeStatus) bool {
		canDelayCommits := n.NodeID == leader || health[leader].WriteDelay() > 0
		return n.DiskSlow && canDelayCommits
	}
	switch {
	case leader == "" || slices.ContainsFunc(st.Nodes, slowDiskDelaysCommits):
		return problem.Finding{}, false
	case n.NodeID == leader:
		return problem.CommitsStalled.Newf("the leader %s has been unable to replicate its log for %s, so cache "+
			"events and commands wait at all replicas; lookups still work", displayName(n), Ago(h.CommitWait)), true
	}
	f := problem.CommitsStalled.Newf("replica %s has been unable to commit a write through the leader for %s, so the "+
		"cache events that it receives are not indexed", displayName(n), Ago(h.CommitWait))
	if h.ShedsClients {
		f.Detail += "; it sends its clients to other replicas"
	}
	leaderIsStalled := health[leader].CommitWait >= statecheck.MaxCommitWait
	return f, !leaderIsStalled
}

// deferToDispute replaces the usual advice for members that are down or behind. During a dispute, the leader withholds
// its snapshots and admits no empty replica, so neither a restart nor a replacement helps.
func deferToDispute(problems *Problems) {
	advice := "keep its data, and end the dispute first: " + problem.StateDisputed.Remedy
	affected := []*problem.Type{
		problem.ReplicaSilent, problem.ReplicaBehind, problem.ReplicaStalled, problem.ReplicaNotServing, problem.Stale,
		problem.CommitsStalled,
	}
	for i, f := range problems.findings {
		if slices.ContainsFunc(affected, func(t *problem.Type) bool { return t.Code == f.Code }) {
			problems.findings[i] = f.WithAdvice(advice)
		}
	}
}

// describeGroups names the replicas with each digest, as in "a, b versus c".
func describeGroups(groups [][]string, nodes []cluster.NodeStatus) string {
	names := map[string]string{}
	for _, n := range nodes {
		names[n.NodeID] = displayName(n)
	}
	var sides []string
	for _, group := range groups {
		var side []string
		for _, id := range group {
			side = append(side, cmp.Or(names[id], id))
		}
		sides = append(sides, strings.Join(side, ", "))
	}
	return strings.Join(sides, " versus ")
}

// consistencyMetrics returns the metrics of the consistency checks.
func consistencyMetrics() []family {
	metric := func(name, help string, kind prometheus.ValueType, value func(statecheck.Totals) float64) family {
		return family{Name: name, Help: help, Kind: kind,
			Values: func(s *metricsSample, emit func(float64, ...string)) { emit(value(s.checks)) }}
	}
	return []family{
		metric("kvctrl_state_checks_total",
			"Consistency checks at which this replica has compared its state with another replica's.", scrape.Counter,
			func(t statecheck.Totals) float64 { return float64(t.Checks) }),
		metric("kvctrl_state_divergences_total",
			"Divergences that this replica has found or repaired, in its own state or in another's.", scrape.Counter,
			func(t statecheck.Totals) float64 { return float64(t.Divergences) }),
		metric("kvctrl_state_uncertain",
			"1 while this replica's state has diverged, or no majority agrees on the state, otherwise 0.", scrape.Gauge,
			func(t statecheck.Totals) float64 { return scrape.Flag(t.Uncertain) }),
	}
}
