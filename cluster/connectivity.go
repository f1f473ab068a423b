package cluster

import (
	"context"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/partition"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

// Connectivity describes a replica's connection to the leader of its cluster.
type Connectivity = partition.State

const (
	// Connected means that the replica is the leader, or has reached the leader within the last few seconds. An
	// ordinary election does not end this state.
	Connected = partition.Connected
	// Leaderless means that the replica has no leader, and that the other replicas appear to have none either. The
	// replica should keep its clients.
	Leaderless = partition.Leaderless
	// Partitioned means that the replica cannot reach a leader, although the other replicas appear to have one. The
	// replica should send its clients to other replicas.
	Partitioned = partition.Partitioned
)

// Connectivity returns the replica's connection to the leader. It does not block, and is cheap enough to be called
// for every request.
func (n *Node) Connectivity() Connectivity {
	if !n.started.Load() {
		return Connected
	}
	return n.partition.State()
}

// newPartitionDetector returns the detector behind Connectivity. The grace period covers three failed reports to the
// leader and two elections.
func (n *Node) newPartitionDetector() *partition.Detector {
	return partition.NewDetector(partition.Config{
		Cluster:     peerProber{n},
		GracePeriod: 3*reportInterval + 2*n.leaderWait(),
		ReadyDNS:    partition.ReadyDNS{Name: n.opts.ReadyDNSName, Resolver: net.DefaultResolver},
		Logger:      n.log,
	})
}

const pathLeaderStatus = "/cluster/leader-status"

// leaderStatus is a replica's response to pathLeaderStatus: its own view of the leader.
type leaderStatus struct {
	Term uint64 `json:"term"`
	// LeaderID is empty if the replica knows no leader.
	LeaderID string `json:"leader_id"`
	// LeaderConnected is true if the replica is the leader, or the leader has an open connection to the replica.
	LeaderConnected bool `json:"leader_connected"`
	// LeaderServing is true if the leader has recently served a request of the replica. An elected leader serves no
	// requests until it has applied the entries of earlier terms.
	LeaderServing bool `json:"leader_serving"`
}

func (n *Node) serveLeaderStatus(context.Context, Identity, struct{}) (leaderStatus, error) {
	_, id := n.raft().LeaderWithID()
	leaderID := string(id)
	isLeader := leaderID == n.id
	hasLeadersConnection := !isLeader && leaderID != "" && n.port.HasConnectionFrom(leaderID)
	return leaderStatus{
		Term:            n.raft().CurrentTerm(),
		LeaderID:        leaderID,
		LeaderConnected: isLeader || hasLeadersConnection,
		LeaderServing:   leaderID != "" && n.partition.HasRecentContact(),
	}, nil
}

// requestLeaderStatus requests another member's view of the leader.
func (n *Node) requestLeaderStatus(ctx context.Context, member raft.Server) (leaderStatus, error) {
	var status leaderStatus
	err := n.port.CallJSON(ctx, n.membership.Target(member), pathLeaderStatus, nil, &status)
	return status, err
}

// peerProber implements partition.Cluster.
type peerProber struct{ *Node }

// ProbePeers probes all other members concurrently.
func (p peerProber) ProbePeers(ctx context.Context) (peers []partition.Peer, quorum int) {
	configuration := p.configuration()
	if len(configuration.Servers) == 0 {
		return nil, 0
	}
	var others []raft.Server
	for _, member := range configuration.Servers {
		if string(member.ID) != p.id {
			others = append(others, member)
		}
	}
	peers = parallel.Map(others, func(member raft.Server) partition.Peer {
		return partition.Peer{
			ID:     string(member.ID),
			Addr:   p.membership.Address(member),
			Voter:  member.Suffrage == raft.Voter,
			Status: p.probe(ctx, member),
		}
	})
	return peers, quorumSize(configuration)
}

// probeTimeout limits each step of a probe. It does not grow with the election timeout beyond a few seconds, because
// MP servers expire after a fixed time.
func (p peerProber) probeTimeout() time.Duration { return min(p.leaderWait(), 2*time.Second) }

// probe requests a member's status over the peer port and over REST, because a firewall or a proxy may block only one
// of them. If neither responds, probe checks whether the member's machine is reachable.
func (p peerProber) probe(ctx context.Context, member raft.Server) partition.PeerStatus {
	requestCtx, cancelRequests := context.WithTimeout(ctx, p.probeTimeout())
	defer cancelRequests()
	var restResponded, restReady bool
	var restProbe sync.WaitGroup
	if url := p.urlOf(string(member.ID)); url != "" && p.opts.CheckReady != nil {
		restProbe.Go(func() {
			ready, err := p.opts.CheckReady(requestCtx, string(member.ID), url)
			restResponded = err == nil
			restReady = ready
		})
	}
	status, err := p.requestLeaderStatus(requestCtx, member)
	peerResponded := err == nil
	if peerResponded {
		cancelRequests()
	}
	restProbe.Wait()

	switch {
	case peerResponded && status.LeaderServing, !peerResponded && restResponded && restReady:
		return partition.HasLeader
	case peerResponded, restResponded:
		return partition.HasNoLeader
	}

	dialCtx, cancelDial := context.WithTimeout(ctx, p.probeTimeout())
	defer cancelDial()
	conn, err := p.port.Network.Dial(dialCtx, p.membership.Address(member))
	if err == nil {
		conn.Close()
	}
	return partition.StatusAfterDial(err)
}

// quorumSize returns the number of voters that form a majority.
func quorumSize(configuration raft.Configuration) int {
	voters := 0
	for _, member := range configuration.Servers {
		if member.Suffrage == raft.Voter {
			voters++
		}
	}
	return voters/2 + 1
}
