package hitrate

import "context"

// reportOverflow calls Options.MarkIncomplete if a server has dropped events since its last reading. The ledger
// remembers the count, so that a new leader does not mark an index again that has been repaired since.
func (l *leadership) reportOverflow(ctx context.Context, id string, r *reading) {
	var reported int64
	if p := l.current.Load(); p != nil && p.ledger.Servers[id].Started == r.started {
		reported = p.ledger.Servers[id].DroppedEvents
	}
	if r.droppedEvents == 0 || r.droppedEvents == reported {
		return
	}
	if err := l.opts.MarkIncomplete(ctx, id); err != nil {
		r.droppedEvents = reported // The next scrape tries again.
	}
}

// overflowed returns the IDs of the servers whose current process has dropped events.
func (l *ledger) overflowed() map[string]bool {
	ids := map[string]bool{}
	for id, server := range l.Servers {
		if server.DroppedEvents > 0 {
			ids[id] = true
		}
	}
	return ids
}
