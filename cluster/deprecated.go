package cluster

// Whole returns a channel that is closed when the replica has caught up after its start.
//
// Deprecated: Use CaughtUp.
func (n *Node) Whole() <-chan struct{} { return n.CaughtUp() }
