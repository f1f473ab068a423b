package plan

import "github.com/kvctrl/kvctrl/registry"

// Operation is a Spawn that the log records as an operation, so that operators see it in GET /events. The driver
// commits the start of the operation, runs the planner, and commits Result when the planner has exited.
//
// The parent reads the planner's state afterward, so a panic ends them both.
type Operation struct {
	Kind     registry.CommandKind
	Location string   // the tier that the operation changes
	Servers  []string // the IDs of the servers that it sends requests to
	Size     int64    // the number of keys, which counts toward the leader's limit for running operations
	Planner  Planner

	// Result is set by the planner before it exits.
	Result registry.EventFinish

	Started  bool  // the planner has run
	Err      error // why it has not
	Panicked bool  // for the driver
}

func (*Operation) action() {}
