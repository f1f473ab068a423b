package api

import (
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/kvctrl/kvctrl/coordinator/client"
)

// A prefetch that no client polls is counted as abandoned. A new submission does not scan all tracked prefetches.
func TestPrefetches_UnpolledOnesCountAsAbandoned(t *testing.T) {
	p, start := newPrefetchTracker(promauto.With(nil)), time.Unix(1_790_000_000, 0)
	const many = 1000
	for i := range many {
		now := start.Add(time.Duration(i) * time.Second / many)
		p.recordSubmission("mp-0", client.Submitted{ID: strconv.Itoa(i)}, 0, now)
	}
	if !p.lastSweep.Equal(start) {
		t.Errorf("got another sweep after %v, want only the first one", p.lastSweep.Sub(start))
	}
	for _, tc := range []struct {
		after           time.Duration
		open, abandoned int
	}{{prefetchAbandonTimeout, many, 0}, {prefetchAbandonTimeout + time.Second, 0, many}} {
		if open, abandoned := p.counts(start.Add(tc.after)); open["mp-0"] != tc.open || abandoned != tc.abandoned {
			t.Errorf("after %v: got %v open and %d abandoned, want %d and %d", tc.after, open, abandoned,
				tc.open, tc.abandoned)
		}
	}
}
