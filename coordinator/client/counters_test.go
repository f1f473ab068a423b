package client

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

func readCountersFrom(t *testing.T, handler http.HandlerFunc, salt string) (plan.L1Counters, error) {
	c := New("", nil)
	defer c.Close()
	return c.ReadL1Counters(t.Context(), newHTTPMock(t, "mp-0", handler).Server, salt)
}

func TestReadL1Counters(t *testing.T) {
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
		if got, err := readCountersFrom(t, respondWith(200, text), salt); got != want || err != nil {
			t.Errorf("salt %q: got %+v (%v), want %+v", salt, got, err, want)
		}
	}
	for _, invalid := range []string{
		"", "process_open_fds 9\n", text + l1WritesMetric + " NaN\n", text + strings.Repeat("x", 2*maxMetricsLineBytes),
	} {
		if got, err := readCountersFrom(t, respondWith(200, invalid), "a"); err == nil {
			t.Errorf("%.600q: got %+v, want an error", invalid, got)
		}
	}
}

func TestReadL1Counters_WithManyTenants(t *testing.T) {
	const tenants = 20_000
	otherSeries := strings.Repeat(`lmcache_mp_other_total{model_name="`+strings.Repeat("m", 160)+"\"} 1\n", 10)
	got, err := readCountersFrom(t, func(w http.ResponseWriter, _ *http.Request) {
		for i := range tenants {
			fmt.Fprintf(w, "%s%s{cache_salt=\"%d\"} 3\n", otherSeries, l1WritesMetric, i)
		}
		fmt.Fprintln(w, DroppedEventsMetric, 0)
	}, "19999")
	want := plan.L1Counters{All: plan.KeyFlow{Written: 3 * tenants}, Tenant: plan.KeyFlow{Written: 3}}
	if got != want || err != nil {
		t.Errorf("got %+v (%v), want %+v", got, err, want)
	}
}

// The missing part could be the tenant's, so a purge must not rely on the rest.
func TestReadL1Counters_FailsIfTheResponseIsCutOff(t *testing.T) {
	got, err := readCountersFrom(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", "1000")
		fmt.Fprintln(w, DroppedEventsMetric, 0)
	}, "a")
	if failure, ok := errors.AsType[*Error](err); !ok || failure.Failure != plan.NoResponse {
		t.Errorf("got %+v (%v), want no answer", got, err)
	}
}
