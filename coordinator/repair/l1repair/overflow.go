package l1repair

import (
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// When LMCache's own queue overflows, only a counter in its metrics shows the loss. The leader's scrapes then mark a
// gap, which changes nothing if the server already has one. A repair therefore reads the counter itself: when it
// begins, for as long as the counter grows, and before it closes the gap.

// dropCounter is what a repair knows about a server's count of dropped events.
type dropCounter struct {
	value   int64
	trend   dropTrend
	retries int // how many refused reads will still be repeated
}

type dropTrend int

const (
	dropsUnread dropTrend = iota
	dropsGrowing
	dropsSteady
)

// metricsRetries is how often a refused read is repeated if the server has served its metrics before.
const metricsRetries = 2

// checkOverflow restarts the tracker if the server has dropped events since the previous check. It does so once more
// when the drops have ended, because the events from before them may have arrived meanwhile.
func (r *repair) checkOverflow(t *plan.Task, server directory.Server) (restarted bool, err error) {
	dropped, err := r.readDrops(t, server)
	if err != nil {
		return false, err
	}
	grew := dropped != r.drops.value
	wasGrowing := r.drops.trend == dropsGrowing
	r.drops.value = dropped
	r.drops.trend = dropsSteady
	if grew {
		r.drops.trend = dropsGrowing
	}
	if !grew && !wasGrowing {
		return false, nil
	}
	r.stream = r.feed.take().stream
	r.restartTracker()
	return true, nil
}

// readDrops returns the server's count of dropped events. A server without metrics is assumed to drop none.
func (r *repair) readDrops(t *plan.Task, server directory.Server) (int64, error) {
	r.requestSlots.Acquire(t)
	defer r.requestSlots.Release()

	read := &plan.ReadCounters{Server: server}
	requested := r.Now()
	t.Do(read)
	r.sampleTime += r.Since(requested)
	if read.Err == nil {
		r.drops.retries = metricsRetries
		return read.Counters.DroppedEvents, nil
	}
	if failure := plan.FailureOf(read.Err); failure == plan.Rejected || failure == plan.BadResponse {
		if r.drops.retries == 0 {
			return r.drops.value, nil
		}
		r.drops.retries--
	}
	return 0, fmt.Errorf("cannot get the server's metrics: %w", read.Err)
}
