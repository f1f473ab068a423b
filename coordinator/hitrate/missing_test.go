package hitrate

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestParseReading_RenamedCountersGiveNoRate(t *testing.T) {
	// Each case renames the counters that contain its key. The result is the served hit rate, the hit rate in L1 and
	// the rate that includes the GPU, with "-" for one that is unknown.
	for renamed, want := range map[string]string{
		"nothing":            "0.75 0.25 0.75",
		"lookup_hit_tokens":  "0.75 0.25 0.75",
		"lookup_hit":         "- - 0.75",
		"lookup_requested":   "- - 0.75",
		"lookup_hit_l2":      "0.75 - 0.75",
		"lookup_request_hit": "0.75 0.25 -",
	} {
		metrics := strings.ReplaceAll(string(recorded(t, "busy")), renamed, "new")
		r, err := parseReading([]byte(metrics), time.Time{})
		rates := r.models["m"].Rates()
		got := []string{"-", "-", "-"}
		for i, rate := range []*float64{rates.Served, rates.L1, rates.WithGPU} {
			if rate != nil {
				got[i] = fmt.Sprint(*rate)
			}
		}
		if err != nil || strings.Join(got, " ") != want || r.lacksHitRate != (rates.Served == nil) {
			t.Errorf("without %s: got the rates %v from %+v (error %v), want %s", renamed, got, r, err, want)
		}
	}
}

func TestTarget_AbsentSuccessCountersAreZeroUnlessSomethingHasSucceeded(t *testing.T) {
	// The server exports no counter of successes. Without a hit, all of its stores have failed. With one, some have
	// succeeded, so the counters must have been renamed.
	for _, hits := range []int{0, 1} {
		wantFailing := hits == 0
		server := target{id: "a"}
		for i := range int64(10) {
			r, err := parseReading(fmt.Appendf(nil, `
				lmcache_mp_lookup_hit_tokens_total %d
				lmcache_mp_lookup_requested_tokens_total %d
				lmcache_mp_l2_store_submitted_objects_chunks_total %[2]d
				lmcache_mp_l1_allocation_failure_chunks_total %[2]d`, hits, 100*i), time.Time{})
			if err != nil {
				t.Fatal(err)
			}
			s := &scrape{reading: r, ended: time.Unix(5*i, 0), stores: &stores{wroteL2: hits > 0}}
			server.enterReading(new(ledger).next(), s, &converter{})
		}
		if server.l2Failing != wantFailing || (len(server.failing) > 0) != wantFailing {
			t.Errorf("got failing L2 stores: %t, and %v; want %t", server.l2Failing, server.failing, wantFailing)
		}
	}
}
