package replica

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/internal/statecheck"
)

// This file reports the replicas that have diverged, cannot serve, or make no progress.

const divergenceRunbook = "docs/runbook.md#kvctrlstatediverged"

// addHealthProblems adds the problems in the members' health, which is keyed by node ID.
func addHealthProblems(st *Status, health map[string]statecheck.Health, problems *Problems) {
	var subject string // the node ID of the replica that the next problem is about
	add := func(urgent bool, code, advice, format string, args ...any) {
		reason := Reason{Code: code, Detail: fmt.Sprintf(format, args...), Advice: advice}
		problems.Add(Problem{Reason: reason, Urgent: urgent, Node: subject})
	}
	var dispute *statecheck.Dispute
	checksWanted := slices.ContainsFunc(st.Nodes, func(n cluster.NodeStatus) bool { return health[n.NodeID].ChecksOn })
	for _, n := range st.Nodes {
		h, name := health[n.NodeID], displayName(n)
		subject = n.NodeID
		if n.NodeID == st.Leader.NodeID && h.ChecksOff && checksWanted {
			add(false, "checks_disabled", "upgrade that replica, or give it a --consistency-check-interval above 0",
				"the replicas do not compare their states while replica %s leads", name)
		}
		dispute = cmp.Or(dispute, h.Dispute)
		if d := h.Repaired; d != nil {
			advice := "find out why (" + divergenceRunbook + ")"
			if d.Saved != "" {
				advice += "; its previous state is in " + d.Saved
			}
			add(false, "replica_repaired", advice, "replica %s had diverged at log index %d, and was repaired at %s",
				name, d.Index, d.RepairedAt.Format(time.RFC3339))
		}
		switch {
		case h.Diverged != nil:
			detail := "it serves no requests until it has repaired itself"
			if h.Diverged.Obstacle != "" {
				detail = "it serves no requests, and cannot repair itself: " + h.Diverged.Obstacle
			}
			add(true, "replica_diverged", "see "+divergenceRunbook,
				"replica %s has diverged from the majority at log index %d; %s", name, h.Diverged.Index, detail)
		case len(h.Rivals) > 0:
			add(true, "logs_conflict", "start all voters; if volumes were restored, see "+
				"docs/backup.md#recovering-from-volume-snapshots",
				"replica %s refuses %s as the leader, because their logs have diverged", name, List(h.Rivals))
		case st.Leader.NodeID == "" && h.AwaitedVoter != "":
			add(true, "awaiting_voter", "start that voter, or restart this replica if that voter is lost",
				"replica %s votes only for a leader that has the newer entries of %s", name, h.AwaitedVoter)
		case st.Leader.NodeID == "" || n.DiskSlow || n.Reachable != nil && !*n.Reachable:
			// Another problem already names the cause.
		case h.Stalled > 0:
			add(true, "replica_stalled", "read its log, and restart it if it does not recover",
				"replica %s has applied none of its pending entries for %s", name, Ago(h.Stalled))
		case h.NotServing != "":
			add(true, "replica_not_serving", "read its log, and check its disk and its network",
				"replica %s turns its clients away: %s", name, h.NotServing)
		case h.Silent > 0:
			add(true, "replica_unobserved", "check that all replicas can reach each other's peer ports",
				"replica %s has not reported its health to this replica for %s", name, Ago(h.Silent))
		}
	}
	if subject = ""; dispute != nil {
		add(true, "state_disputed", "start any missing replica with its data. Otherwise, take a backup from the "+
			"replica that you trust, and restore it with --replace ("+divergenceRunbook+")",
			"the replicas have diverged at log index %d, and no majority agrees (%s); deletes are paused",
			dispute.Index, describeGroups(dispute.Groups, st.Nodes))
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
