package client

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

func TestParseL1Counters(t *testing.T) {
	const text = `# TYPE lmcache_mp_l1_write_chunks_total counter
lmcache_mp_l1_write_chunks_total{l1_tag="_default"} 1.0
lmcache_mp_l1_write_chunks_total{cache_salt="a",l1_tag="dram"} 1e+06
lmcache_mp_l1_write_chunks_total{cache_salt="a",l1_tag="dax"} 20.0
lmcache_mp_l1_write_chunks_total{cache_salt="é} cache_salt=\"a\"",l1_tag="dram"} 300.0
lmcache_mp_l1_evicted_chunks_total{cache_salt="a",l1_tag="dram"} 5.0
lmcache_mp_event_bus_dropped_events_total 7.0
`
	for salt, tenant := range map[string]plan.KeyFlow{
		"": {Written: 1}, "a": {Written: 1_000_020, Removed: 5}, `é} cache_salt="a"`: {Written: 300}, "unknown": {},
	} {
		want := plan.L1Counters{All: plan.KeyFlow{Written: 1_000_321, Removed: 5}, Tenant: tenant, DroppedEvents: 7}
		if got, err := parseL1Counters([]byte(text), salt); got != want || err != nil {
			t.Errorf("salt %q: got %+v (%v), want %+v", salt, got, err, want)
		}
	}
	for _, invalid := range []string{"", "process_open_fds 9\n", text + l1WritesMetric + " NaN\n"} {
		if got, err := parseL1Counters([]byte(invalid), "a"); err == nil {
			t.Errorf("%q: got %+v, want an error", invalid, got)
		}
	}
}
