package jobs

import (
	"errors"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// LMCache cannot list L1, but its metrics count the keys that each tenant has written there and removed again.

// scrapeRestFactor is the ratio of the pause between two counts to their duration. A server with many tenants takes
// seconds to render its metrics, and sends no heartbeats meanwhile.
const scrapeRestFactor = 2

var (
	errQueueOverflowed = errors.New("its event queue has overflowed since it started")
	errCountersDiffer  = errors.New("its metrics do not account for the keys in its L1")
)

// tenantCount is a server's answer to the question of how many keys of the purged tenant its L1 holds.
type tenantCount struct {
	keys int64        // an upper bound
	all  plan.KeyFlow // of all tenants
	err  error
}

// isFinal reports whether asking again is futile. A single refusal may be a passing HTTP error.
func (c tenantCount) isFinal(attempts int) bool {
	const maxRefusals = 3
	refused := plan.FailureOf(c.err) == plan.Rejected && attempts >= maxRefusals
	return c.err == nil || c.err == errQueueOverflowed || refused
}

// countTenant asks a server until its answer is final, or inspectionPatience has passed. It fails if the job ends.
func (p *purger) countTenant(t *plan.Task, server directory.Server) (tenantCount, error) {
	began := p.Now()
	for attempts := 1; ; attempts++ {
		if err := p.sleep(t, p.nextCountAt[server.ID].Sub(p.Now())); err != nil {
			return tenantCount{}, err
		}
		asked := p.Now()
		count := p.readCount(t, server)
		rest := min(max(scrapeRestFactor*p.Since(asked), purgeRetryDelay), inspectionPatience)
		p.nextCountAt[server.ID] = p.Now().Add(rest)
		if count.isFinal(attempts) || p.Since(began) >= inspectionPatience {
			return count, nil
		}
	}
}

// readCount reads a server's counters before and after its key count.
func (p *purger) readCount(t *plan.Task, server directory.Server) tenantCount {
	before := &plan.ReadCounters{Server: server, Salt: p.spec.Salt}
	t.Do(before)
	if before.Err != nil {
		return tenantCount{err: before.Err}
	}
	status := sampleStatus(t, server)
	after := &plan.ReadCounters{Server: server, Salt: p.spec.Salt}
	t.Do(after)
	if after.Err != nil {
		return tenantCount{err: after.Err}
	}
	keys, err := boundTenantKeys(before.Counters, status.ResidentKeys, after.Counters)
	return tenantCount{keys: keys, all: after.Counters.All, err: err}
}

// readWrites returns, by registration ID, how many keys have ever entered the L1 of each server that responds.
func (p *purger) readWrites(t *plan.Task) map[uint64]int64 {
	writes := map[uint64]int64{}
	plan.ForEach(t, p.reachableServers(), maxConcurrentServers, func(t *plan.Task, server directory.Server) {
		read := &plan.ReadCounters{Server: server}
		t.Do(read)
		if read.Err == nil {
			writes[server.RegistrationID] = read.Counters.All.Written
		}
	})
	return writes
}

// boundTenantKeys returns the most keys that a tenant can have had between two scrapes. A scrape is not atomic, so it
// subtracts the earlier removals from the later writes. The same sum for all tenants must explain the number of
// resident keys, or else events are still waiting in the server's queue.
func boundTenantKeys(before plan.L1Counters, resident int64, after plan.L1Counters) (int64, error) {
	if after.DroppedEvents > 0 {
		return 0, errQueueOverflowed
	}
	keys := after.Tenant.Written - before.Tenant.Removed
	fewest := max(before.All.Written-after.All.Removed, 0)
	most := after.All.Written - before.All.Removed
	if keys < 0 || resident < fewest || resident > most {
		return 0, errCountersDiffer
	}
	return keys, nil
}
