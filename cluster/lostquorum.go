package cluster

import (
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/fsm"
)

// Recovery of a cluster that has permanently lost its quorum: an operator lists the remaining members in peers.json,
// puts that file into each member's data directory, and starts the members.

// recoverQuorum applies the configuration in peers.json to this node. Every entry in the node's log counts as committed
// and goes into a snapshot, and the log is emptied.
func (n *Node) recoverQuorum(conf *raft.Config) error {
	p := n.resources
	peers, err := p.dir.ReadPeers()
	if peers == nil {
		return err
	}
	machine := &recoveryMachine{StateMachine: n.opts.FSM}
	if err := raft.RecoverCluster(conf, machine, n.store, n.store, p.snapshots, p.transport, *peers); err != nil {
		return fmt.Errorf("cannot apply %s: %w", disk.PeersFile, err)
	}
	if err := n.monitor.Trust(); err != nil {
		return err
	}
	n.log.Warn("RECOVERED from peers.json",
		"node", n.id, "members", members.IDs(*peers), "cluster", n.cluster.ID(),
		"hint", "the cluster now has exactly the listed members, and uncommitted entries may now be committed. "+
			"Never start an unlisted replica with its old data")
	return p.dir.MarkPeersUsed()
}

// recoveryMachine is the state machine during the recovery. raft ignores the result of
// Apply, so recoveryMachine remembers it: an entry that cannot be applied must not be
// lost in the snapshot.
//
// The same state machine is used afterwards: raft restores the new snapshot into it,
// which replaces its whole state.
type recoveryMachine struct {
	StateMachine
	rejected error
}

func (m *recoveryMachine) Apply(log *raft.Log) any {
	result := m.StateMachine.ApplyBatch([]*raft.Log{log})[0]
	if err := fsm.Rejection(result); err != nil && m.rejected == nil {
		m.rejected = fmt.Errorf("entry %d: %w", log.Index, err)
	}
	return result
}

func (m *recoveryMachine) Snapshot() (raft.FSMSnapshot, error) {
	if m.rejected != nil {
		return nil, m.rejected
	}
	m.AbortReplace() // the log ends here, and the rest of the backup with it
	return m.StateMachine.Snapshot()
}
