package registry

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/telemetry/evictions"
)

// This file keeps eviction rounds, which run all day, from crowding out the operations that users request.

func init() {
	evictions.Summarize = func(r any, status string) evictions.Summary {
		return r.(*Registry).summarizeEvictions(EventState(status))
	}
}

func (r *Registry) summarizeEvictions(state EventState) (summary evictions.Summary) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	filter := EventFilter{Kind: CommandEvict, State: state}
	for _, e := range r.events.created {
		if !filter.matches(&e.Event) {
			continue
		}
		summary.Rounds++
		summary.Keys += e.NumTokens
		summary.First, summary.Last = cmp.Or(summary.First, int64(e.Created)), int64(e.Created)
		if e.State.Final() && e.State != EventDone {
			summary.Failed++
			summary.LastFailure = e.ID
		}
	}
	return summary
}

// leastValuable returns the finished operation to delete from a full log. That is the oldest eviction round while
// rounds take up more than a tenth of the log, and otherwise the oldest operation.
func (l *eventLog) leastValuable(level int, opts Options) *EventEntry {
	if level < Level6 || l.finishedEvictions <= opts.MaxEvents/10 {
		return l.finished[0]
	}
	return l.finished[slices.IndexFunc(l.finished, func(e *EventEntry) bool { return e.Kind == CommandEvict })]
}
