package repair

import (
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// When LMCache's own queue overflows, only a counter in its metrics shows the loss. The leader's scrapes then mark a
// gap, which changes nothing if the server already has one. A repair therefore reads the counter itself: when it
// begins, for as long as the counter grows, and before it closes the gap.

// checkOverflow restarts the tracker if the server has dropped events since the previous check. It does so once more
// when the drops have ended, because the events from before them may have arrived meanwhile. A server without metrics
// is assumed to drop none.
func (r *repair) checkOverflow(t *plan.Task, server directory.Server) (restarted bool, err error) {
	r.requestSlots.Acquire(t)
	defer r.requestSlots.Release()

	read := &plan.ReadCounters{Server: server}
	t.Do(read)
	dropped := read.Counters.DroppedEvents
	if failure := plan.FailureOf(read.Err); failure == plan.Refused || failure == plan.BadAnswer {
		dropped = r.droppedEvents
	} else if read.Err != nil {
		return false, fmt.Errorf("cannot get the server's metrics: %w", read.Err)
	}
	wasDropping := !r.dropsEnded && r.droppedEvents > 0
	r.dropsEnded, r.droppedEvents = dropped == r.droppedEvents, dropped
	if r.dropsEnded && !wasDropping {
		return false, nil
	}
	r.stream = r.feed.take().stream
	r.restartTracker()
	return true, nil
}
