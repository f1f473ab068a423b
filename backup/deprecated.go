package backup

// Deprecated: use Stats.
type Figures = Stats

// Deprecated: use Stats.
func (s *Schedule) Figures() Stats { return s.Stats() }
