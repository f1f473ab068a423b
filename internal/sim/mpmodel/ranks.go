package mpmodel

import "slices"

// splitByRank returns the objects of a store in the groups in which they are written.
func (s *Server) splitByRank(parts []Part) [][]Part {
	if !s.cfg.RankByRank {
		return [][]Part{parts}
	}
	groups := make([][]Part, s.cfg.Engines[0].Ranks)
	for _, p := range parts {
		groups[p.Rank] = append(groups[p.Rank], p)
	}
	return groups
}

// reportByRank runs step, and sorts the events that it has added to each batch by rank.
func (s *Server) reportByRank(step func()) {
	before := s.events.events
	step()
	if !s.cfg.RankByRank {
		return
	}
	added := s.events.events - before
	for i := len(s.events.batches) - 1; added > 0; i-- {
		parts := s.events.batches[i].Parts
		parts = parts[max(len(parts)-added, 0):]
		copy(parts, slices.Concat(s.splitByRank(parts)...))
		added -= len(parts)
	}
}
