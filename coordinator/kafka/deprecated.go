package kafka

// Deprecated: Use Stats.
type Figures = Stats

// Deprecated: Use Stats.
func (c *Consumer) Figures() Stats { return c.Stats() }
