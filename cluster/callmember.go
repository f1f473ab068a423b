package cluster

import (
	"context"
	"fmt"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// OtherMembers returns the IDs of the other replicas of the cluster. It returns none before the node has started.
func (n *Node) OtherMembers() (ids []string) {
	for _, target := range n.otherTargets() {
		ids = append(ids, target.ID)
	}
	return ids
}

func (n *Node) otherTargets() (targets []peer.Target) {
	if !n.started.Load() {
		return nil
	}
	for _, server := range n.raft().GetConfiguration().Configuration().Servers {
		if id := string(server.ID); id != n.id {
			targets = append(targets, peer.Target{ID: id, Addr: string(server.Address)})
		}
	}
	return targets
}

// CallMember is like CallLeader, but sends the request to the replica with the given ID.
func (n *Node) CallMember(ctx context.Context, id, path string, body []byte) ([]byte, error) {
	if err := n.enter(); err != nil {
		return nil, err
	}
	defer n.calls.Leave()
	for _, target := range n.otherTargets() {
		if target.ID == id {
			return n.port.Call(ctx, target, path, body)
		}
	}
	return nil, fmt.Errorf("%w: node %q is not another member of the cluster", ErrUnreachable, id)
}
