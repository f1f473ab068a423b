package servers

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// maxVictimsPerRequest keeps a request short. LMCache aborts an L2 delete after 30 s, and then reports
	// none of its keys.
	maxVictimsPerRequest = 1000
	// maxVictimsPerRound bounds the work of one pass. The next pass continues.
	maxVictimsPerRound = 200_000
)

// evictionRound is the set of L2 delete requests that one quota check has planned. It is recorded as one operation.
type evictionRound struct {
	// plannedAt is the time of the quota check. Backoffs are evaluated at this time.
	plannedAt time.Time
	// tenants holds the tenants for which the round evicts, by cache salt.
	tenants map[string]*overQuotaTenant
	// requests holds each server's delete requests in the order of sending, by server ID.
	requests map[string][]*evictionRequest
	// victimCount is the number of copies selected for eviction, across all requests.
	victimCount int
	// poolServers caches, by backend, the servers that can delete in a shared pool.
	poolServers map[string][]directory.Server

	// sent is closed when all requests have returned.
	sent chan struct{}
	// reportDeadline is the time by which cache events should have reported all deletes. It is set before sent is
	// closed.
	reportDeadline time.Time
}

// allRequests returns the round's delete requests for all servers, in no particular order of servers.
func (r *evictionRound) allRequests() []*evictionRequest {
	return slices.Concat(slices.Collect(maps.Values(r.requests))...)
}

// overQuotaTenant is the selection state of one tenant whose L2 usage has reached its eviction watermark.
type overQuotaTenant struct {
	// quota is the tenant's quota in bytes when the round was planned.
	quota int64
	// deletableBytes is the tenant's usage in the pools from which a server can delete now.
	deletableBytes int64
	// copiesToEvict is the number of copies that remain to be selected.
	copiesToEvict int64
	// lastChunk holds the hash and tags of the chunk that was selected last. It is empty if none is selected.
	lastChunk string
	// probePools holds the pools whose last deletes were not reported, each with the number of its copies
	// that selection has not visited yet. One extra copy is selected there as a probe: if its deletion is
	// reported, the unreported keys did not exist.
	probePools map[tenantPool]int64
}

// tenantPool identifies the copies of one tenant in one pool.
type tenantPool struct {
	// salt is the cache salt, which identifies the tenant.
	salt string
	directory.Pool
}

// evictionRequest is one delete request to one adapter of a server.
type evictionRequest struct {
	// server is the MP server that receives the request.
	server directory.Server
	// backend is the name of the L2 adapter to delete from.
	backend string
	// victims are the copies to delete, at most maxVictimsPerRequest.
	victims []victim

	// succeeded is true if the server acknowledged the request, and failed is true if the request returned an error.
	// Both are false if the gate withheld the request or no victim was left.
	succeeded bool
	failed    bool

	// sentAtClock is the directory's LRU clock at the time of sending. A key with a later use has been stored again.
	sentAtClock uint64
	// awaitingReport holds the deleted copies that no cache event has reported yet.
	awaitingReport []victim
	// reportedCount is the number of deleted copies that cache events have reported.
	reportedCount int
}

// victim is one L2 copy of a key that is selected for eviction.
type victim struct {
	chunks.Key
	// pool identifies the tenant and the L2 pool that holds the copy.
	pool tenantPool
	// request is the delete request that contains the copy.
	request *evictionRequest
	// noReport is true if the server will send no cache event for this deletion; see deletesWithoutReport.
	noReport bool
}

// planRound finds the tenants that are over quota and selects their least recently used copies.
func (e *evictor) planRound(ctx context.Context, now time.Time) *evictionRound {
	round := &evictionRound{
		plannedAt:   now,
		tenants:     map[string]*overQuotaTenant{},
		requests:    map[string][]*evictionRequest{},
		poolServers: map[string][]directory.Server{},
		sent:        make(chan struct{}),
	}
	if !e.directory.HasQuotas() {
		return round
	}
	e.findTenants(round)
	e.selectVictims(ctx, round)
	// A tenant without victims must not wait for this round. The next pass considers it again.
	maps.DeleteFunc(round.tenants, func(_ string, t *overQuotaTenant) bool { return t.lastChunk == "" })
	return round
}

// findTenants adds to round.tenants each tenant whose L2 usage has reached its watermark and that has no open round,
// and sets how many copies to evict: config.Ratio of them, or all for a quota of 0. Copies that cannot be deleted
// now do not count as usage, because other copies would be evicted in their place.
func (e *evictor) findTenants(round *evictionRound) {
	usage := slices.DeleteFunc(e.directory.Chunks().Usage(), func(u chunks.Usage) bool { return u.Tier != chunks.L2 })
	totalBytes := map[string]int64{} // by cache salt
	for _, u := range usage {
		totalBytes[u.Salt] += u.Bytes
	}
	maps.DeleteFunc(totalBytes, func(salt string, bytes int64) bool {
		return !e.exceedsQuota(salt, bytes) || e.hasOpenRound(salt)
	})

	for _, u := range usage {
		pool := tenantPool{salt: u.Salt, Pool: directory.PoolOf(&u.Holder)}
		if totalBytes[u.Salt] == 0 || e.poolInBackoff(pool, round.plannedAt) {
			continue
		}
		if _, found := e.chooseDeleter(round, u.Instance, pool.Pool); !found {
			continue
		}
		tenant := round.tenants[u.Salt]
		if tenant == nil {
			tenant = &overQuotaTenant{quota: e.directory.EffectiveQuota(u.Salt), probePools: map[tenantPool]int64{}}
			round.tenants[u.Salt] = tenant
		}
		tenant.deletableBytes += u.Bytes
		tenant.copiesToEvict += u.Keys
		if history := e.poolHistories[pool]; history != nil && history.backoff.delay > 0 {
			tenant.probePools[pool] += u.Keys
		}
	}

	for salt, tenant := range round.tenants {
		if !e.exceedsQuota(salt, tenant.deletableBytes) {
			delete(round.tenants, salt)
		} else if tenant.quota > 0 {
			tenant.copiesToEvict = max(int64(e.config.Ratio*float64(tenant.copiesToEvict)), 1)
		}
	}
}

// hasOpenRound reports whether an earlier round for the tenant with this cache salt is still sending deletes or
// waiting for their cache events.
func (e *evictor) hasOpenRound(salt string) bool {
	return slices.ContainsFunc(e.openRounds, func(round *evictionRound) bool { return round.tenants[salt] != nil })
}

// exceedsQuota reports whether the tenant with this cache salt has a quota, and a usage of bytes is positive and at
// least config.Watermark times that quota.
func (e *evictor) exceedsQuota(salt string, bytes int64) bool {
	quota := e.directory.EffectiveQuota(salt)
	return quota != directory.NoQuota && bytes > 0 && float64(bytes) >= e.config.Watermark*float64(quota)
}

// quotaChanged reports whether a tenant's quota differs from the one that the round was planned for.
func (e *evictor) quotaChanged(round *evictionRound, salt string) bool {
	return e.directory.EffectiveQuota(salt) != round.tenants[salt].quota
}

// selectVictims fills the round's requests with each tenant's least recently used copies. It rounds up to
// whole chunks, because an engine cannot use part of a chunk. It skips pinned keys.
func (e *evictor) selectVictims(ctx context.Context, round *evictionRound) {
	salts := make(map[string]bool, len(round.tenants)) // Oldest stops yielding a tenant that is removed here.
	for salt := range round.tenants {
		salts[salt] = true
	}
	filling := map[serverAdapter]*evictionRequest{} // the newest request of each adapter
	for entry := range e.directory.Chunks().Oldest(salts, func() bool { return ctx.Err() == nil }) {
		tenant := round.tenants[entry.Salt]
		chunk := string(entry.Hash) + string(entry.Tags)
		startsChunk := chunk != tenant.lastChunk
		hasEnough := startsChunk && tenant.copiesToEvict <= 0
		roundIsFull := startsChunk && round.victimCount >= maxVictimsPerRound
		if roundIsFull || hasEnough && len(tenant.probePools) == 0 {
			delete(salts, entry.Salt)
			continue
		}

		pinned := e.directory.Pinned(entry.Key) > 0
		for i := range entry.Placements {
			placement := &entry.Placements[i]
			pool := tenantPool{salt: entry.Salt, Pool: directory.PoolOf(&placement.Holder)}
			needsProbe := tenant.visit(pool)
			if pinned || hasEnough && !needsProbe || e.poolInBackoff(pool, round.plannedAt) {
				continue
			}
			server, found := e.chooseDeleter(round, placement.Instance, pool.Pool)
			if !found {
				continue
			}
			tenant.copiesToEvict--
			if tenant.copiesToEvict < 0 { // This copy exceeds the target, so it serves as the probe.
				delete(tenant.probePools, pool)
			}
			if !hasEnough {
				tenant.lastChunk = chunk
			}

			adapter := serverAdapter{server: server.ID, backend: placement.Backend}
			request := filling[adapter]
			if request == nil || len(request.victims) == maxVictimsPerRequest {
				request = &evictionRequest{server: server, backend: placement.Backend}
				filling[adapter] = request
				round.requests[server.ID] = append(round.requests[server.ID], request)
			}
			request.victims = append(request.victims, victim{
				Key:      entry.Key,
				pool:     pool,
				request:  request,
				noReport: deletesWithoutReport(e.directory, server.ID, placement),
			})
			round.victimCount++
		}
	}
}

// visit decrements the number of unvisited copies of a pool in probePools, and removes the pool after its last copy.
// It reports whether the pool was in probePools, that is, whether one extra copy should still be evicted there to
// test that deletes are reported.
func (t *overQuotaTenant) visit(pool tenantPool) bool {
	unvisited, needsProbe := t.probePools[pool]
	if unvisited > 1 {
		t.probePools[pool] = unvisited - 1
	} else {
		delete(t.probePools, pool)
	}
	return needsProbe
}

// chooseDeleter returns the server that deletes a copy. It prefers the server that stored the copy. In a
// shared pool, it falls back to a random server that mounts the pool. It never returns an unverified server.
func (e *evictor) chooseDeleter(round *evictionRound, writerID string, pool directory.Pool) (directory.Server, bool) {
	inBackoff := func(server directory.Server) bool {
		return e.adapterBackoffs[serverAdapter{server: server.ID, backend: pool.Backend}].active(round.plannedAt)
	}
	if writer, mounts := e.directory.MountingServer(writerID, pool); mounts && !inBackoff(writer) {
		return writer, true
	}
	if isShared := pool.Instance == ""; !isShared {
		return directory.Server{}, false
	}
	candidates, cached := round.poolServers[pool.Backend]
	if !cached {
		candidates = slices.DeleteFunc(e.directory.MountingServers(pool), inBackoff)
		round.poolServers[pool.Backend] = candidates
	}
	if len(candidates) == 0 {
		return directory.Server{}, false
	}
	return candidates[rand.IntN(len(candidates))], true
}
