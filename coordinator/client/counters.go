package client

import (
	"bytes"
	"context"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

const (
	// DroppedEventsMetric counts the events that did not fit into a server's internal queue. Unlike most of LMCache's
	// counters, it is exported even while it is 0.
	DroppedEventsMetric = "lmcache_mp_event_bus_dropped_events_total"

	l1WritesMetric   = "lmcache_mp_l1_write_chunks_total"
	l1RemovalsMetric = "lmcache_mp_l1_evicted_chunks_total" // includes deletes
)

// ReadL1Counters returns the counters of a server's L1, in total and for one tenant.
func (c *Client) ReadL1Counters(ctx context.Context, server directory.Server, salt string) (plan.L1Counters, error) {
	ctx, cancel := context.WithTimeout(ctx, DefaultDeadline)
	defer cancel()
	var counters plan.L1Counters
	var exported bool
	_, err := c.Metrics(ctx, server, func(line []byte) error {
		name := line[:max(bytes.IndexAny(line, "{ \t"), 0)]
		var total, tenant *int64
		switch string(name) {
		case l1WritesMetric:
			total = &counters.All.Written
			tenant = &counters.Tenant.Written
		case l1RemovalsMetric:
			total = &counters.All.Removed
			tenant = &counters.Tenant.Removed
		case DroppedEventsMetric:
			total = &counters.DroppedEvents
			exported = true
		default:
			return nil
		}
		label, value, ok := ParseSample(string(line[len(name):]), "cache_salt")
		if !ok {
			return errorf(plan.BadResponse, "/metrics has an invalid sample of %s", name)
		}
		addCount(total, int64(value))
		if tenant != nil && label == salt {
			addCount(tenant, int64(value))
		}
		return nil
	})
	if err != nil {
		return plan.L1Counters{}, err
	}
	if !exported {
		return plan.L1Counters{}, errorf(plan.Rejected, "/metrics lacks LMCache's counters")
	}
	return counters, nil
}
