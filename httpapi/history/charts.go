package history

// Storage is the usage of the L2 pools against their limits.
type Storage struct {
	// Used is the number of bytes in the pools that have a limit, and Limit is the sum of those limits.
	Used, Limit int64
	// Unlimited is the number of bytes in the other pools.
	Unlimited int64
	// Fullest is the highest ratio of usage to limit among the pools with a running server, or nil if there is none.
	Fullest *float64
}

// The kinds of marks.
const (
	MarkDrain  = "drain"  // the drain of an MP server began
	MarkStart  = "start"  // an MP server started or restarted
	MarkLeader = "leader" // a replica was elected
)

// MaxMarks is the number of marks of each kind that a history retains, so that a large rollout displaces no others.
const MaxMarks = 200

// Mark is something that happened at one time, and may explain a change in the charts.
type Mark struct {
	Time    int64  `json:"time_ms"`
	Kind    string `json:"kind"`
	Subject string `json:"subject"` // ID of the MP server or the replica
	// Term identifies a leader change, whose time each replica takes from its own clock. The times of the other
	// kinds come from the replicated state, and are the same on all replicas.
	Term uint64 `json:"term,omitempty"`
}
