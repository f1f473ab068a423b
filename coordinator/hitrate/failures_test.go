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
	// Each operation succeeds 100 times a second. From firstFailure on, one series also counts failures.
	const firstFailure, testSeconds = 300, 1500
	for name, c := range map[string]struct {
		series    string
		perSecond int64             // the rate of the failures
		seconds   int64             // how long they last
		want      figures.Operation // the operation that is reported as failing, or healthy
	}{
		"dropped stores":              {series: noRoom, perSecond: 100, seconds: 600, want: figures.L1Store},
		"no room for loads":           {series: noRoomToLoad, perSecond: 100, seconds: 600, want: figures.L1Store},
		"failed reads":                {series: unreadable, perSecond: 20, seconds: 600, want: figures.L1Read},
		"failed loads":                {series: notLoaded, perSecond: 50, seconds: 600, want: figures.L2Load},
		"a busy full cache":           {series: noRoom, perSecond: 15, seconds: 600, want: healthy},
		"a burst":                     {series: noRoom, perSecond: 50_000, seconds: 10, want: healthy},
		"evictions after lookups":     {series: notLoaded, perSecond: 2, seconds: 600, want: healthy},
		"concurrent loads of a chunk": {series: contended, perSecond: 1000, seconds: 600, want: healthy},
	} {
		for _, interval := range []int64{5, 120} {
			var h failureHistory
			for s := int64(0); s < testSeconds; s += interval {
				const beforeFirstScrape = 1_000_000
				failed := beforeFirstScrape + c.perSecond*min(max(s-firstFailure, 0), c.seconds)
				r, err := parseReading(fmt.Appendf(nil, `
					lmcache_mp_l1_write_chunks_total{l1_tag="_default"} %d.0
					lmcache_mp_l1_read_chunks_total{l1_tag="_default"} %[1]d.0
					lmcache_mp_l2_prefetch_load_completed_chunks_total %[1]d.0
					lmcache_mp_%s %d.0`, 100*s, c.series, failed), time.Time{})
				if err != nil {
					t.Fatal(err)
				}
				got := h.add("a", time.Unix(s, 0), &r)

				// Failures must be reported from 45 s and two scrapes after they begin. The report may outlast them by
				// the failureWindow of 120 s and one scrape.
				lastFailure := firstFailure + c.seconds
				mustReport := c.want != healthy && s >= firstFailure+45+2*interval && s <= lastFailure
				mayReport := c.want != healthy && s > firstFailure && s < lastFailure+120+interval
				ok := !mustReport
				if len(got) > 0 {
					ok = mayReport && len(got) == 1 && got[0].Operation == c.want
				}
				if !ok {
					t.Errorf("%s, scraped every %d s: got %+v after %d s", name, interval, got, s)
					break
				}
			}
		}
	}
}
