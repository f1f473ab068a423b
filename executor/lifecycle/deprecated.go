package lifecycle

// Deprecated: Use Execution.
type Turn = Execution

// Deprecated: Use InFlight.
func (r *Runner) Open() int { return r.InFlight() }
