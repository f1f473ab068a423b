package evict

import (
	"math"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// maxVictimsPerRequest keeps a request short. LMCache aborts an L2 delete after 30 s, and then reports none of its
	// keys.
	maxVictimsPerRequest = 1000
	// maxVictimsPerRound bounds the work of one pass. The next pass continues.
	maxVictimsPerRound = 200_000
)

// selection builds one round.
type selection struct {
	*planner
	round *round
	// poolServers caches, by backend, the servers that can delete in a shared pool.
	poolServers map[string][]directory.Server
	// filling holds the newest request of each adapter.
	filling map[Adapter]*request
}

// scan is the progress of the selection for one goal.
type scan struct {
	*goal
	// lastChunk holds the hash and tags of the chunk that was selected last, or is empty.
	lastChunk string
	// searches holds the pools that need a probe, and unfinished counts those whose search continues.
	searches   map[directory.Pool]*probeSearch
	unfinished int
}

// probeSearch looks for the probe of one pool: the newest deletable copy up to a position in the pool's LRU order.
type probeSearch struct {
	server    string // whose deletes were not reported
	remaining int64  // copies up to the position that have not been visited
	found     *victim
	deleter   directory.Server
}

func newSelection(p *planner) *selection {
	return &selection{
		planner:     p,
		round:       &round{Env: p.Env, requests: map[string][]*request{}},
		poolServers: map[string][]directory.Server{},
		filling:     map[Adapter]*request{},
	}
}

// selectVictims fills the round with the least recently used copies of each goal. It rounds up to whole chunks, because
// an engine cannot use part of one, and skips pinned keys.
func (s *selection) selectVictims(goals []*goal) {
	scans := make(map[string]*scan, len(goals))
	salts := make(map[string]bool, len(goals)) // Oldest stops yielding a tenant that is removed here.
	for _, g := range goals {
		scans[g.salt] = s.newScan(g)
		salts[g.salt] = true
	}
	for entry := range s.Directory.Chunks().Oldest(salts, func() bool { return !s.stopping() }) {
		if !s.visit(scans[entry.Salt], &entry) {
			delete(salts, entry.Salt)
		}
	}
	for _, g := range goals {
		// A goal without victims must not wait for this round. The next pass considers it again.
		if sc := scans[g.salt]; sc.lastChunk != "" {
			s.round.goals = append(s.round.goals, g)
			s.addProbes(sc)
		}
	}
}

func (s *selection) newScan(g *goal) *scan {
	sc := &scan{goal: g}
	for pool, copies := range g.pools {
		history := s.histories[tenantPool{salt: g.salt, Pool: pool}]
		if history == nil || history.silentServer == "" {
			continue
		}
		if sc.searches == nil {
			sc.searches = map[directory.Pool]*probeSearch{}
		}
		position := int64(math.Ceil(history.probePosition() * float64(copies)))
		sc.searches[pool] = &probeSearch{server: history.silentServer, remaining: position}
		sc.unfinished++
	}
	return sc
}

// visit considers the copies of the tenant's next key, and reports whether the scan needs further keys.
func (s *selection) visit(sc *scan, entry *chunks.Entry) bool {
	chunk := string(entry.Hash) + string(entry.Tags)
	hasEnough := chunk != sc.lastChunk && (sc.copies <= 0 || s.round.victimCount >= maxVictimsPerRound)
	if hasEnough && sc.unfinished == 0 {
		return false
	}
	pinned := s.Directory.Pinned(entry.Key) > 0
	for i := range entry.Placements {
		placement := &entry.Placements[i]
		pool := directory.PoolOf(&placement.Holder)
		search := sc.searches[pool]
		searching := search != nil && (search.remaining > 0 || search.found == nil)
		if _, included := sc.pools[pool]; !included || hasEnough && !searching {
			continue
		}
		server, deletable := s.chooseDeleter(placement.Instance, pool, entry.Hash)
		v := victim{Key: entry.Key, pool: pool, goal: sc.goal}
		v.noReport = deletable && DeletesWithoutReport(s.Directory, server.ID, placement)
		switch {
		case pinned || !deletable:
		case !hasEnough:
			sc.copies--
			sc.lastChunk = chunk
			s.add(server, v)
		case server.ID == search.server && !v.noReport:
			v.isProbe = true
			search.found, search.deleter = &v, server
		}
		if searching {
			if search.remaining--; search.remaining <= 0 && search.found != nil {
				sc.unfinished--
			}
		}
	}
	return true
}

// addProbes adds the probes that a scan has found to the round.
func (s *selection) addProbes(sc *scan) {
	var found []*probeSearch
	for _, search := range sc.searches {
		s.round.isRetry = true
		if search.found != nil {
			found = append(found, search)
		}
	}
	slices.SortFunc(found, func(a, b *probeSearch) int { return comparePools(a.found.pool, b.found.pool) })
	for _, search := range found {
		s.add(search.deleter, *search.found)
	}
}

// add appends a victim to the requests of a server.
func (s *selection) add(server directory.Server, v victim) {
	adapter := Adapter{Server: server.ID, Backend: v.pool.Backend}
	r := s.filling[adapter]
	if r == nil || len(r.victims) == maxVictimsPerRequest {
		r = &request{Adapter: adapter, server: server}
		s.filling[adapter] = r
		s.round.requests[server.ID] = append(s.round.requests[server.ID], r)
	}
	r.victims = append(r.victims, v)
	s.round.victimCount++
}

// canDelete reports whether the copies that a server has stored in a pool can be deleted now.
func (s *selection) canDelete(pool tenantPool, writerID string) bool {
	if history := s.histories[pool]; history != nil && history.active(s.Now()) {
		return false
	}
	_, found := s.chooseDeleter(writerID, pool.Pool, nil)
	return found
}

// chooseDeleter returns the server that deletes a copy. It prefers the one that stored it. In a shared pool, it
// otherwise spreads the copies by their hash over the servers that mount the pool.
func (s *selection) chooseDeleter(writerID string, pool directory.Pool, hash []byte) (directory.Server, bool) {
	suspended := func(server directory.Server) bool {
		return s.failing[Adapter{Server: server.ID, Backend: pool.Backend}].active(s.Now())
	}
	if writer, mounts := s.Directory.MountingServer(writerID, pool); mounts && !suspended(writer) {
		return writer, true
	}
	if isShared := pool.Instance == ""; !isShared {
		return directory.Server{}, false
	}
	candidates, cached := s.poolServers[pool.Backend]
	if !cached {
		candidates = slices.DeleteFunc(s.Directory.MountingServers(pool), suspended)
		s.poolServers[pool.Backend] = candidates
	}
	if len(candidates) == 0 {
		return directory.Server{}, false
	}
	// The seed changes with each round, so a copy does not depend on one server that cannot delete it.
	return candidates[xxh3.HashSeed(hash, uint64(s.Now().UnixNano()))%uint64(len(candidates))], true
}
