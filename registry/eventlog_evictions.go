package registry

import "cmp"

// This file keeps eviction rounds, which run all day, from crowding out the operations that users request.

// EvictionSummary describes the eviction rounds in the operation history. It stands in for them in the list of
// operations, because with a storage limit there is a round every few seconds. Times are in Unix microseconds.
type EvictionSummary struct {
	Rounds int `json:"rounds"`
	// Failed counts the rounds that have ended with a status other than done.
	Failed int   `json:"failed_rounds"`
	Keys   int64 `json:"keys"`
	First  int64 `json:"first_us"`
	Last   int64 `json:"last_us"`
	// LastFailure is the operation ID of the newest failed round.
	LastFailure string `json:"-"`
}

// SummarizeEvictions returns the summary of the eviction rounds in the given state, or of all rounds if it is empty.
func (r *Registry) SummarizeEvictions(state EventState) (summary EvictionSummary) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	filter := EventFilter{Kind: CommandEvict, State: state}
	for _, e := range r.events.created {
		if !filter.matches(&e.Event) {
			continue
		}
		summary.Rounds++
		summary.Keys += e.NumTokens
		summary.First = cmp.Or(summary.First, int64(e.Created))
		summary.Last = int64(e.Created)
		if e.State.Final() && e.State != EventDone {
			summary.Failed++
			summary.LastFailure = e.ID
		}
	}
	return summary
}
