package members

import (
	"context"
	"net"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// A leader with a loopback address, which is the default, can reach a replica on another machine and add it. That
// replica cannot reach the leader, so it never becomes ready. The addresses do not show whether two replicas share a
// machine, so the leader asks the replica to connect to it.

// pathCallBack is the peer route that asks a replica to connect to the sender's Raft address.
const pathCallBack = peer.PathFound + "call-back"

// callBackResult is the response of pathCallBack.
type callBackResult struct {
	Error string `json:"error,omitempty"` // why the sender cannot be reached
}

// checkReachableFrom returns an error if this leader has a loopback address that a joining replica cannot reach. A
// replica that gives no result may join.
func (m *Membership) checkReachableFrom(ctx context.Context, joining peer.Target) error {
	addr := m.Identity().PeerAddr
	if !hasLoopbackHost(addr) || hasLoopbackHost(joining.Addr) {
		return nil
	}
	var result callBackResult
	if err := m.call(ctx, describeTimeout, joining, pathCallBack, nil, &result); err != nil || result.Error == "" {
		return nil
	}
	_, port, _ := net.SplitHostPort(addr)
	return conflict("the leader, node %q, has the Raft address %s, which only its own machine can reach "+
		"(node %q reports: %.200s); restart the cluster's replicas with reachable addresses, such as "+
		"--peer-addr HOST:%s, and join again; they keep their data", m.NodeID, addr, joining.ID, result.Error, port)
}

func (m *Membership) handleCallBack(ctx context.Context, from peer.Identity, _ none) (callBackResult, error) {
	if !hasLoopbackHost(from.PeerAddr) {
		return callBackResult{}, conflict("node %q does not have a loopback address", from.NodeID)
	}
	if _, err := m.Describe(ctx, from.Target()); err != nil {
		return callBackResult{Error: err.Error()}, nil
	}
	return callBackResult{}, nil
}
