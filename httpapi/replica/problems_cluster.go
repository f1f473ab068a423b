package replica

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
	"github.com/kvctrl/kvctrl/internal/statecheck"
)

// Thresholds and texts of the cluster's problems.
const (
	maxLagEntries            = 20000              // lag above which a replica is behind; see deploy/alerts.yml
	maxFollowerStaleness     = 5 * time.Second    // staleness above which a follower reports itself as stale
	certificateWarningPeriod = 7 * 24 * time.Hour // time before expiry from which a certificate is reported
	minFaultTolerantVoters   = 3                  // fewest voters that tolerate one failure
	diskWarningFactor        = 8                  // free space is low below this multiple of the required minimum

	quorumLossRunbook = "docs/runbook.md#recovering-from-quorum-loss"

	// RenewAdvice is the remedy for a certificate that has expired or is about to.
	RenewAdvice = "replace the certificate files; no restart is needed"
)

// addClusterProblems adds the problems of this replica and of the Raft cluster: startup, quorum, unreachable or
// lagging replicas, and mixed versions.
func (s *Server) addClusterProblems(st *Status, problems *Problems) {
	add := func(urgent bool, code, advice, format string, args ...any) {
		reason := Reason{Code: code, Detail: fmt.Sprintf(format, args...), Advice: advice}
		problems.Add(Problem{Reason: reason, Urgent: urgent})
	}
	replicaName := "this replica"
	if i := slices.IndexFunc(st.Nodes, func(n cluster.NodeStatus) bool { return n.NodeID == st.NodeID }); i >= 0 {
		replicaName = "replica " + displayName(st.Nodes[i])
	}
	s.addLocalProblems(st.NodeID, replicaName, problems)
	notReady := s.opts.Node.Ready()
	if errors.Is(notReady, cluster.ErrForming) {
		advice := "start the missing replicas; each replica must list all of them in --join"
		var advised interface{ Advice() string }
		if errors.As(notReady, &advised) {
			advice = advised.Advice()
		}
		add(true, "forming", advice, "%v", notReady)
		return
	}
	if len(st.Nodes) == 0 {
		if notReady != nil {
			add(true, "starting", "wait for startup to finish, and use another replica in the meantime", "%v", notReady)
		}
		return
	}
	voters := 0
	var unreachable []string
	var survivors []map[string]string // the reachable voters, in the format of peers.json
	for _, n := range st.Nodes {
		if !n.Voter {
			continue
		}
		voters++
		if n.Reachable != nil && !*n.Reachable {
			unreachable = append(unreachable, displayName(n))
		} else {
			survivors = append(survivors, map[string]string{"id": n.NodeID, "address": n.PeerAddr})
		}
	}
	slices.Sort(unreachable)
	quorum := voters/2 + 1
	switch {
	case s.partitioned():
		add(true, "partitioned",
			"check the other replicas' status and the network between the replicas; if the other machines have "+
				"failed, the cluster has lost quorum ("+quorumLossRunbook+")",
			"%s is partitioned from the rest of the cluster: its lookups are stale, and it sends its clients to "+
				"other replicas", replicaName)
	case st.Leader.NodeID != "":
		oneFailureFromQuorumLoss := voters-len(unreachable) == quorum
		for _, n := range st.Nodes {
			addMemberProblem(n, oneFailureFromQuorumLoss, problems)
		}
	case voters-len(unreachable) < quorum:
		peers, _ := json.Marshal(survivors)
		add(true, "no_quorum", fmt.Sprintf("start %s. Only if they are permanently lost: "+
			"stop the remaining replicas, write %s to peers.json in their data directories, and start them (%s)",
			strings.Join(unreachable, " or "), peers, quorumLossRunbook),
			"quorum lost, so there is no leader (unreachable: %s; voters: %d): lookups still work, but "+
				"writes are blocked",
			List(unreachable), voters)
	default:
		add(true, "no_leader",
			"wait a few seconds; if no leader is elected, check that the replicas can reach each other's peer ports",
			"the cluster has no leader: commands and events wait until one is elected; lookups still work")
	}
	addVitalsProblems(st.Nodes, problems)
	addHealthProblems(st, statecheck.Of(s.opts.Node).Health(), problems)
	for _, f := range st.Foreign {
		add(true, "foreign", "keep the data of one cluster: on each replica of the other, stop it, move its data "+
			"directory away and start it again. If the clusters should stay separate, correct --join",
			"%s is listed in --join but belongs to another cluster, %s", cmp.Or(f.URL, f.PeerAddr), f.ClusterID)
	}
	if voters < minFaultTolerantVoters {
		add(false, "few_replicas", "run three replicas to tolerate the loss of one: docs/operating.md",
			"no fault tolerance: every write needs %d of %d replicas", quorum, voters)
	}
	var versions []string
	for _, n := range st.Nodes {
		if n.Version != "" && !slices.Contains(versions, n.Version) {
			versions = append(versions, n.Version)
		}
	}
	if len(versions) > 1 {
		add(false, "versions", "finish the upgrade: docs/upgrades.md",
			"replicas run different versions: %s", List(versions))
	}
}

// addMemberProblem adds a problem if the replica n is unreachable or lagging, in a cluster that has a leader.
func addMemberProblem(n cluster.NodeStatus, oneFailureFromQuorumLoss bool, problems *Problems) {
	var reason Reason
	switch {
	case n.DiskSlow:
		return // The replica responds, and its disk explains why Raft's messages time out.
	case n.Reachable != nil && !*n.Reachable:
		reason = Reason{
			Code:   "replica_silent",
			Detail: fmt.Sprintf("replica %s is unreachable", displayName(n)),
			Advice: "start the replica, or restart it if it hangs; if its disk is lost, start it with an " +
				"empty data directory",
		}
		if n.LastContactMS != nil {
			reason.Detail += " (no contact for " + Ago(time.Duration(*n.LastContactMS)*time.Millisecond) + ")"
		}
		if n.Voter && oneFailureFromQuorumLoss {
			reason.Detail += "; one more failure will lose quorum and block writes"
		}
	case n.Lag != nil && *n.Lag > maxLagEntries:
		reason = Reason{
			Code:   "replica_behind",
			Detail: fmt.Sprintf("replica %s is %d entries behind", displayName(n), *n.Lag),
			Advice: "no action needed while the lag is shrinking; otherwise the replica's disk or network is too slow",
		}
	default:
		return
	}
	problems.Add(Problem{Reason: reason, Urgent: true})
}

// addLocalProblems adds the problems that only this replica can observe: expiring certificates, low disk space and
// stale state. replicaName is the subject of the messages.
func (s *Server) addLocalProblems(nodeID, replicaName string, problems *Problems) {
	add := func(code, advice, format string, args ...any) {
		reason := Reason{Code: code, Detail: replicaName + " " + fmt.Sprintf(format, args...), Advice: advice}
		problems.Add(Problem{Reason: reason, Urgent: true, Node: nodeID})
	}
	counters := s.opts.Node.Counters()
	expiries := []time.Time{counters.PeerCertificateEnd, s.CertificateEnd()}
	for _, expiry := range slices.CompactFunc(expiries, time.Time.Equal) {
		switch remaining := time.Until(expiry); {
		case expiry.IsZero() || remaining > certificateWarningPeriod:
		case remaining > 0:
			add("certificate_expires", RenewAdvice, "has a certificate that expires in %s", Ago(remaining))
		default:
			add("certificate_expired", RenewAdvice, "has a certificate that expired %s ago, so connections to it fail",
				Ago(-remaining))
		}
	}
	if counters.FreeBytes > 0 && counters.FreeBytes < diskWarningFactor*counters.MinFreeBytes {
		add("disk_fills", "free up space on the disk that holds its data directory",
			"has %s of free disk space, and stops at %s",
			bytesize.Format(counters.FreeBytes), bytesize.Format(counters.MinFreeBytes))
	}
	fresh, err := s.opts.Node.Read(s.Life, cluster.Read{})
	_, hasLeader := s.opts.Node.Leader()
	isFollower := hasLeader && !s.opts.Node.IsLeader()
	isStale := err == nil && fresh.Staleness != cluster.StalenessUnknown && fresh.Staleness > maxFollowerStaleness
	if isFollower && isStale {
		add("stale", "check the network between this replica and the leader; other replicas have newer state",
			"has received no update from the leader for %s", Ago(fresh.Staleness))
	}
}

// displayName returns a replica's node ID, or its host and port if the ID is a generated UUID.
func displayName(n cluster.NodeStatus) string {
	if u, err := url.Parse(n.URL); err == nil && u.Host != "" && uuid.Validate(n.NodeID) == nil {
		return u.Host
	}
	return n.NodeID
}
