package hitrate

import (
	"fmt"
	"testing"
	"time"

	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

func TestFailureHistory_ReportsOnlyWhatAHealthyCacheDoesNot(t *testing.T) {
	const (
		noRoom       = `l1_allocation_failure_chunks_total{during="l1_store",model_name="m"}`
		unreadable   = `l1_read_failure_chunks_total{during="l1_retrieve",model_name="m",reason="not_found"}`
		notLoaded    = `l2_prefetch_failure_chunks_total{model_name="m",reason="not_found"}`
		noRoomToLoad = `l2_prefetch_failure_chunks_total{model_name="m",reason="l1_oom"}`
		contended    = `l2_prefetch_failure_chunks_total{model_name="m",reason="l1_contended"}`
		healthy      = figures.NumOperations
	)
	// Each operation succeeds 100 times a second. The failures begin after 300 s.
	for name, c := range map[string]struct {
		series             string
		perSecond, seconds int64
		want               figures.Operation
	}{
		"dropped stores":              {noRoom, 100, 600, figures.L1Store},
		"no room for loads":           {noRoomToLoad, 100, 600, figures.L1Store},
		"failed reads":                {unreadable, 20, 600, figures.L1Read},
		"failed loads":                {notLoaded, 50, 600, figures.L2Load},
		"a busy full cache":           {noRoom, 15, 600, healthy},
		"a burst":                     {noRoom, 50_000, 10, healthy},
		"evictions after lookups":     {notLoaded, 2, 600, healthy},
		"concurrent loads of a chunk": {contended, 1000, 600, healthy},
	} {
		for _, interval := range []int64{5, 120} {
			var h failureHistory
			for s := int64(0); s < 1500; s += interval {
				const beforeFirstScrape = 1_000_000
				failed := beforeFirstScrape + c.perSecond*min(max(s-300, 0), c.seconds)
				r, err := parseReading(fmt.Appendf(nil, `
					lmcache_mp_l1_write_chunks_total{l1_tag="_default"} %d.0
					lmcache_mp_l1_read_chunks_total{l1_tag="_default"} %[1]d.0
					lmcache_mp_l2_prefetch_load_completed_chunks_total %[1]d.0
					lmcache_mp_%s %d.0`, 100*s, c.series, failed), time.Time{})
				if err != nil {
					t.Fatal(err)
				}
				got := h.add("a", time.Unix(s, 0), &r)
				must := c.want != healthy && s >= 345+2*interval && s <= 900
				may := c.want != healthy && s > 300 && s < 1020+interval
				if len(got) == 0 && must || len(got) > 0 && (!may || len(got) > 1 || got[0].Operation != c.want) {
					t.Errorf("%s, scraped every %d s: got %+v after %d s", name, interval, got, s)
					break
				}
			}
		}
	}
}
