package outbox

// Deprecated: Use Result.
type Answer = Result

// Deprecated: Use Stats.
type Figures = Stats

// Deprecated: Use Stats.
func (o *Outbox) Figures() Stats { return o.Stats() }

// Deprecated: Use TokenIDFilter.
func (o *Outbox) Wanted() func(hash []byte) bool { return o.TokenIDFilter() }
