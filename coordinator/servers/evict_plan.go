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

// evictionRound is the set of deletes that one pass has planned.
type evictionRound struct {
	plannedAt   time.Time
	tenants     map[string]*overQuotaTenant   // by cache salt
	requests    map[string][]*evictionRequest // by server ID, in the order of sending
	victimCount int
	// poolServers caches, by backend, the servers that can delete in a shared pool.
	poolServers map[string][]directory.Server

	sent           chan struct{} // closed when all requests have returned
	reportDeadline time.Time     // when all deletes should be reported; set before sent is closed
}

func (r *evictionRound) allRequests() []*evictionRequest {
	return slices.Concat(slices.Collect(maps.Values(r.requests))...)
}

// overQuotaTenant is a tenant that a round evicts for.
type overQuotaTenant struct {
	quota          int64  // in bytes, when the round was planned
	deletableBytes int64  // usage in the pools that a server can delete from now
	copiesToEvict  int64  // copies that are still to be selected
	lastChunk      string // hash and tags of the newest selected chunk; empty if none is selected
	// probePools holds the pools whose last deletes were not reported, each with the number of its copies
	// that selection has not visited yet. One extra copy is selected there as a probe: if its deletion is
	// reported, the unreported keys did not exist.
	probePools map[tenantPool]int64
}

// tenantPool identifies the copies of one tenant in one pool.
type tenantPool struct {
	salt string
	directory.Pool
}

// evictionRequest is one delete request to one adapter of a server.
type evictionRequest struct {
	server  directory.Server
	backend string
	victims []victim

	// At most one of succeeded and failed is true. Both are false if the request was not sent.
	succeeded bool
	failed    bool

	sentAtClock   uint64   // the directory's LRU clock when the request was sent
	awaitedReport []victim // deleted copies that no cache event has reported yet
	reportedCount int      // deleted copies that cache events have reported
}

// victim is a copy that is selected for eviction.
type victim struct {
	chunks.Key
	pool     tenantPool
	request  *evictionRequest
	noReport bool // true if the server will not report the deletion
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

// findTenants adds the tenants that are over quota to the round. Copies that cannot be deleted now do not
// count as usage, because other copies would be evicted in their place.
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
			tenant = &overQuotaTenant{quota: e.directory.Limit(u.Salt), probePools: map[tenantPool]int64{}}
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

func (e *evictor) hasOpenRound(salt string) bool {
	return slices.ContainsFunc(e.openRounds, func(round *evictionRound) bool { return round.tenants[salt] != nil })
}

// exceedsQuota reports whether a usage of so many bytes has reached the tenant's watermark.
func (e *evictor) exceedsQuota(salt string, bytes int64) bool {
	quota := e.directory.Limit(salt)
	return quota != directory.None && bytes > 0 && float64(bytes) >= e.config.Watermark*float64(quota)
}

// quotaChanged reports whether a tenant's quota differs from the one that the round was planned for.
func (e *evictor) quotaChanged(round *evictionRound, salt string) bool {
	return e.directory.Limit(salt) != round.tenants[salt].quota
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

// visit counts one copy in a pool as visited, and reports whether the pool still needed a probe.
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
	if writer, mounts := e.directory.Mounts(writerID, pool); mounts && !inBackoff(writer) {
		return writer, true
	}
	if isShared := pool.Instance == ""; !isShared {
		return directory.Server{}, false
	}
	candidates, cached := round.poolServers[pool.Backend]
	if !cached {
		candidates = slices.DeleteFunc(e.directory.Mounting(pool), inBackoff)
		round.poolServers[pool.Backend] = candidates
	}
	if len(candidates) == 0 {
		return directory.Server{}, false
	}
	return candidates[rand.IntN(len(candidates))], true
}
