package app

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

// MaxShutdownTime is the longest time that a graceful shutdown takes.
const MaxShutdownTime = max(transferTimeout, lameDuckTime) + rest.DefaultDrainTimeout + rest.ShutdownGracePeriod +
	nodeCloseTimeout

const (
	// transferTimeout limits the leadership transfer, which gives slow commands 3 s of this time to finish.
	transferTimeout = 8 * time.Second
	// lameDuckTime is how long a replica keeps serving after its probes begin to fail. HAProxy takes up to 1.5 s to
	// notice, and cannot repeat a command whose connection closes.
	lameDuckTime = 2 * time.Second
	// nodeCloseTimeout limits the last step, which closes the Raft node after the servers have stopped.
	nodeCloseTimeout = 15 * time.Second
)

// withdraw moves leadership and new requests to the other replicas. This replica serves as usual in the meantime.
func (p *process) withdraw() {
	for _, server := range p.rest {
		server.StopReady()
	}
	isOtherVoter := func(n cluster.NodeStatus) bool { return n.Voter && n.NodeID != p.node.NodeID() }
	if !slices.ContainsFunc(p.node.Status().Nodes, isOtherVoter) {
		p.finishCommands()
		return
	}
	noticed := time.After(lameDuckTime)
	if p.node.IsLeader() {
		p.transferLeadership()
	}
	<-noticed
}

// finishCommands lets the short commands of a replica without a successor end, including those that no client waits
// for. They may need cache events, so the workers' sockets stay open. The tasks are never resumed.
func (p *process) finishCommands() {
	ctx, cancel := context.WithTimeout(context.Background(), rest.DefaultDrainTimeout)
	defer cancel()
	parallel.Map(p.rest, func(s *replica.Server) error { return s.Close(ctx) }) // Serve returns the errors too.
	cluster.PauseTasks(context.Background(), p.tasks, 0)
}

func (p *process) transferLeadership() {
	ctx, cancel := context.WithTimeout(context.Background(), transferTimeout)
	defer cancel()
	began := time.Now()
	if err := p.node.Transfer(ctx, ""); err != nil {
		p.log.Warn("leadership transfer failed", "error", err)
		return
	}
	p.log.Info("leadership transferred", "took", time.Since(began).Round(time.Millisecond))
}
