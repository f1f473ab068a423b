package replica

// Deprecated: use AssignOperationID.
func (s *Server) Commanded(m *Mutation, t Terms, given, fresh string) (id string) {
	return s.AssignOperationID(m, t, given, fresh)
}

// Deprecated: Use HistoryCounters.
type Figures = HistoryCounters
