package cluster

import (
	"github.com/hashicorp/raft"
)

// raftInstance is one run of Raft. A node has one at a time, and starts another after a repair, because a running
// instance cannot go back in its log.
type raftInstance struct {
	*raft.Raft
	// replaced is closed when the next instance has started.
	replaced chan struct{}
}

// raft returns the current instance of Raft. It is shut down for a while during a repair.
func (n *Node) raft() *raft.Raft { return n.instance.Load().Raft }

// startInstance starts Raft on the node's log and snapshots. It panics if the log is damaged.
func (n *Node) startInstance(conf *raft.Config) error {
	n.store.Replaying.Store(true)
	defer n.store.Replaying.Store(false)
	r, err := raft.NewRaft(conf, n.machine, n.cachedLog, n.store, n.resources.snapshots, n.resources.transport.Lend())
	if err != nil {
		return err
	}
	previous := n.instance.Swap(&raftInstance{r, make(chan struct{})})
	if previous != nil {
		close(previous.replaced)
	}
	return nil
}
