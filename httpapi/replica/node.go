package replica

import (
	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
)

// Node is a released interface and cannot grow, so newer features are optional interfaces. A real node has them all.
var _ interface {
	Node
	backupNode
	checkReporter
	connectivityReporter
	lagReporter
	leaderrpc.Asker
	leaderrpc.Leader
} = (*cluster.Node)(nil)

// checkReporter is the optional interface of a Node that takes part in consistency checks.
type checkReporter interface {
	Health() map[string]statecheck.Health
	CheckTotals() statecheck.Totals
}

// health returns the health of the members by node ID, or nil if the Node does not report it.
func (s *Server) health() map[string]statecheck.Health {
	if node, ok := s.opts.Node.(checkReporter); ok {
		return node.Health()
	}
	return nil
}

func (s *Server) checkTotals() statecheck.Totals {
	if node, ok := s.opts.Node.(checkReporter); ok {
		return node.CheckTotals()
	}
	return statecheck.Totals{}
}
