package replica

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// The values of the evictions parameter of GET /events.
const (
	evictionsList    = "list"
	evictionsSummary = "summary"
)

// summarizedOperations is like operations, but returns the eviction rounds as a summary, which is nil if there are
// none. Only the newest failed round remains in the list: a server that is down fails every round in the same way.
func (s *Server) summarizedOperations(filter registry.EventFilter,
	limit int) ([]registry.Event, *registry.EvictionSummary) {
	if filter.Kind != "" && filter.Kind != registry.CommandEvict {
		return s.opts.State.Operations(filter, limit), nil
	}
	var found []registry.Event
	for _, kind := range registry.CommandKinds {
		if kind != registry.CommandEvict && filter.Kind == "" {
			ofKind := registry.EventFilter{Kind: kind, State: filter.State}
			found = append(found, s.opts.State.Operations(ofKind, limit)...)
		}
	}
	summary := s.opts.State.Registry().SummarizeEvictions(filter.State)
	if round, known := s.Operation(summary.LastFailure); known {
		found = append(found, round)
	}
	slices.SortStableFunc(found, func(a, b registry.Event) int { return cmp.Compare(b.Created, a.Created) })
	found = found[:min(limit, len(found))]
	if summary.Rounds == 0 {
		return found, nil
	}
	return found, &summary
}
