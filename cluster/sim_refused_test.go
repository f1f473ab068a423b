package cluster

import (
	"context"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// refusing is a network whose firewall refuses connections to one address, at once and on behalf of the machine there.
type refusing struct {
	peer.Network
	addr string
}

func (r refusing) Dial(ctx context.Context, addr string) (net.Conn, error) {
	if addr == r.addr {
		return nil, syscall.ECONNREFUSED
	}
	return r.Network.Dial(ctx, addr)
}

// A leader that is slow to be heard, and that a follower cannot reach, lives as long as its connections do.
func TestSim_RefusedLeaderStays(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, delay: time.Millisecond})
		c.settle()
		leader := c.mustLead()
		term := leader.raft().CurrentTerm()
		for _, l := range c.up() {
			if l == leader {
				continue
			}
			l.port.Network = refusing{l.port.Network, leader.replica.addr()}
			c.net.Delay(leader.NodeID(), l.NodeID(), 300*time.Millisecond, 0)
			l.onConnectionLost(leader.NodeID()) // one of several
		}
		c.wait(2 * time.Second)
		if now := c.mustLead(); now != leader || now.raft().CurrentTerm() != term {
			t.Errorf("%s leads in term %d, %s did in term %d", now.NodeID(), now.raft().CurrentTerm(),
				leader.NodeID(), term)
		}
	})
}
