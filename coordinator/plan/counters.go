package plan

import "github.com/kvctrl/kvctrl/coordinator/directory"

// ReadCounters reads the counters of a server's L1 from its GET /metrics.
type ReadCounters struct {
	Server directory.Server
	Salt   string // selects L1Counters.Tenant

	Counters L1Counters
	Err      error // an *Error, which is Rejected if the server exports no counters
}

// L1Counters are the totals of one server process. They do not depend on the delivery of its reports.
type L1Counters struct {
	All, Tenant KeyFlow
	// DroppedEvents counts the events that did not fit into the server's internal queue. Both its reports and the other
	// counters lack them.
	DroppedEvents int64
}

// KeyFlow counts the keys that have entered and left L1.
type KeyFlow struct{ Written, Removed int64 }

func (*ReadCounters) action() {}
