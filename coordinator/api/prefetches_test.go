package api

import (
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/kvctrl/kvctrl/coordinator/servers"
)

// Prefetches that nobody asks about are counted as abandoned, and the next ones do not each look at all of them.
func TestPrefetches_Abandoned(t *testing.T) {
	p, began := newPrefetchTracker(promauto.With(nil)), time.Unix(1_790_000_000, 0)
	const many = 1000
	for i := range many {
		now := began.Add(time.Duration(i) * time.Second / many)
		p.recordSubmission("mp-0", servers.Submitted{ID: strconv.Itoa(i)}, 0, now)
	}
	if !p.lastSweep.Equal(began) {
		t.Errorf("all were looked at again after %v", p.lastSweep.Sub(began))
	}
	for _, tc := range []struct {
		after           time.Duration
		open, abandoned int
	}{{prefetchAbandonTimeout, many, 0}, {prefetchAbandonTimeout + time.Second, 0, many}} {
		if open, abandoned := p.counts(began.Add(tc.after)); open["mp-0"] != tc.open || abandoned != tc.abandoned {
			t.Errorf("after %v: %v open and %d abandoned, want %d and %d", tc.after, open, abandoned,
				tc.open, tc.abandoned)
		}
	}
}
