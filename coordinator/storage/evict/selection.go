package evict

import (
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/oldest"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

const (
	// maxVictimsPerRequest keeps a request short. LMCache aborts an L2 delete after 30 s, and then reports none of its
	// keys.
	maxVictimsPerRequest = 1000
	// maxVictimsPerRound bounds the work of one pass. The next pass continues.
	maxVictimsPerRound = 200_000
	// lookahead is the number of candidates beyond a goal's amount in which the ends of its prompts are sought. It is a
	// prompt of 256,000 tokens with the default chunk size.
	lookahead = 1000
)

// selection builds one round.
type selection struct {
	*planner
	round     *round
	nowMinute int64
	// poolServers caches, by backend, the servers that can delete in a shared pool.
	poolServers map[string][]directory.Server
	// alternatives caches the results of alternativesIn.
	alternatives map[goalPool][]directory.Server
	// deleters caches the server that deletes what a writer has stored, or nil if the writer cannot.
	deleters map[writerPool]*directory.Server
	// filling holds the newest request of each adapter.
	filling map[l2adapter.Adapter]*request
}

type writerPool struct {
	writer string
	directory.Pool
}

// candidateRow holds the deletable copies of one candidate.
type candidateRow struct {
	oldest.Candidate
	victims []victim
	taken   bool
}

func newSelection(p *planner) *selection {
	return &selection{
		planner:      p,
		round:        &round{Env: p.Env, requests: map[string][]*request{}},
		nowMinute:    p.minute(p.Now()),
		poolServers:  map[string][]directory.Server{},
		alternatives: map[goalPool][]directory.Server{},
		deleters:     map[writerPool]*directory.Server{},
		filling:      map[l2adapter.Adapter]*request{},
	}
}

// selectVictims fills the round with the least recently used copies of goals that have the same reason.
func (s *selection) selectVictims(goals []*goal) {
	if !s.queues.mayScan() { // A probe needs a scan.
		goals = slices.DeleteFunc(goals, func(g *goal) bool { return len(s.silentPools(g)) > 0 })
	}
	for _, g := range goals {
		s.queues.prepare(g)
	}
	for i, g := range goals {
		share := max((maxVictimsPerRound-s.round.victimCount)/(len(goals)-i), 1)
		// A goal without victims must not wait for this round. The next pass considers it again.
		if s.take(g, s.candidatesFor(g, int64(share)), int64(share)) {
			s.round.goals = append(s.round.goals, g)
		}
	}
	s.addProbes()
}

// candidatesFor returns the rows at the head of a goal's queue. It refills the queue as far as the budget allows.
func (s *selection) candidatesFor(g *goal, maxCopies int64) []candidateRow {
	q := s.queues.byGoal[g.goalID]
	if s.queues.isOutdated(q) && s.queues.mayScan() {
		s.refill(q)
	}
	for {
		rows, enough := s.readQueue(q, maxCopies)
		if enough || !q.canGrow() || !s.queues.mayScan() || s.stopping() {
			return rows
		}
		s.refill(q)
	}
}

// readQueue returns the first rows of a queue: those that meet its goal, and the lookahead. It removes the candidates
// between them that are stale or cannot be deleted. enough is false if the queue was too short.
func (s *selection) readQueue(q *queue, maxCopies int64) (rows []candidateRow, enough bool) {
	g := q.goal
	scope := q.goal.scope()
	var sum amount
	var read int  // candidates
	var extra int // rows beyond those that meet the goal
	for ; read < len(q.candidates) && extra < lookahead; read++ {
		candidate := q.candidates[read]
		if g.reason == idle && candidate.Used > g.lastIdleMinute {
			break
		}
		victims, exists := s.victimsOf(g, &scope, candidate)
		if len(victims) == 0 {
			if exists {
				q.skipped++
			}
			continue
		}
		if sum.covers(g.want) || sum.copies >= maxCopies {
			extra++
		}
		sum = sum.plus(victims...)
		rows = append(rows, candidateRow{Candidate: candidate, victims: victims})
	}
	enough = read < len(q.candidates) || extra == lookahead
	// Replace the candidates that were read with those that have yielded a row.
	q.candidates = q.candidates[read-len(rows):]
	for i := range rows {
		q.candidates[i] = rows[i].Candidate
	}
	return rows, enough
}

// victimsOf returns the copies of a candidate that a goal may delete now. exists is false if the candidate is stale.
func (s *selection) victimsOf(g *goal, scope *oldest.Scope, c oldest.Candidate) (victims []victim, exists bool) {
	entries := s.queues.table.CandidateEntries(scope, c, s.nowMinute)
	for _, entry := range entries {
		if s.Directory.Pinned(entry.Key) > 0 || !s.mayEvict(entry.Model) {
			continue
		}
		for i := range entry.Placements {
			placement := &entry.Placements[i]
			v := victim{
				Key: entry.Key, pool: directory.PoolOf(&placement.Holder), size: placement.Size,
				goal: g, table: s.queues.table, candidate: c,
			}
			if _, included := g.pools[v.pool]; !included || s.inFlight[v.id()].goal != nil {
				continue
			}
			v.deleter = s.chooseDeleter(g.reason, placement.Instance, v.pool, entry.Hash)
			if v.deleter == nil || l2adapter.IgnoresDelete(s.Directory, v.deleter.ID, &placement.Holder) {
				continue
			}
			v.deleter = s.substituteFor(&v)
			v.noReport = l2adapter.DeletesWithoutReport(s.Directory, v.deleter.ID, placement)
			v.isDoubted = v.noReport && s.isRefuted(v.pool)
			victims = append(victims, v)
		}
	}
	return victims, len(entries) > 0
}

// take adds rows from the head of a goal's queue to the round until the goal is met, and reports whether it has added
// any. It rounds up to whole chunks, because an engine cannot use part of one.
func (s *selection) take(g *goal, rows []candidateRow, maxCopies int64) bool {
	var sum amount
	for _, chunk := range s.evictionOrder(rows) {
		if sum.covers(g.want) || sum.copies >= maxCopies {
			break
		}
		for _, row := range chunk.rows {
			row.taken = true
			sum = sum.plus(row.victims...)
			for _, v := range row.victims {
				s.add(v)
			}
		}
	}
	q := s.queues.byGoal[g.goalID]
	// The rows are at the head of the queue. Leave only those there that were not taken.
	kept := slices.DeleteFunc(rows, func(row candidateRow) bool { return row.taken })
	q.candidates = q.candidates[len(rows)-len(kept):]
	for i := range kept {
		q.candidates[i] = kept[i].Candidate
	}
	if g.reason == overLimit {
		s.poolState(g.pool).onlyPinnedRemain = q.complete && len(q.candidates) == 0 && q.skipped > 0
	}
	return sum.copies > 0
}

// candidateChunk holds the rows of one chunk. It has several if it has several object groups, or over 16 ranks.
type candidateChunk struct {
	rows   []*candidateRow
	placed bool
}

// evictionOrder groups rows, oldest first, by chunk, and puts each chunk after its descendants: a lookup stops at the
// first missing chunk, so the end of a prompt is useless without its beginning. The LRU order alone has it the other
// way around, because servers report a prompt from its beginning.
func (s *selection) evictionOrder(rows []candidateRow) []*candidateChunk {
	type chunkID struct {
		chunks.Namespace
		hash string
	}
	byID := make(map[chunkID]*candidateChunk, len(rows))
	chunkOfRow := make([]*candidateChunk, len(rows))
	for i := range rows {
		key := &rows[i].victims[0].Key
		id := chunkID{Namespace: key.Namespace(), hash: string(key.Hash)}
		chunk := byID[id]
		if chunk == nil {
			chunk = &candidateChunk{}
			byID[id] = chunk
		}
		chunk.rows = append(chunk.rows, &rows[i])
		chunkOfRow[i] = chunk
	}

	// Build the reverse order: the newest chunk first, preceded by those of its ancestors that have no place yet.
	order := make([]*candidateChunk, 0, len(byID))
	prefixes := s.Directory.Prefixes()
	for _, chunk := range slices.Backward(chunkOfRow) {
		start := len(order)
		for chunk != nil && !chunk.placed {
			chunk.placed = true
			order = append(order, chunk)
			key := &chunk.rows[0].victims[0].Key
			info, _ := prefixes.Lookup(key.Hash)
			chunk = byID[chunkID{Namespace: key.Namespace(), hash: string(info.Parent)}]
		}
		slices.Reverse(order[start:])
	}
	slices.Reverse(order)
	return order
}

// add appends a victim to the requests of its server.
func (s *selection) add(v victim) {
	adapter := l2adapter.Adapter{Server: v.deleter.ID, Backend: v.pool.Backend}
	q := s.filling[adapter]
	if q == nil || len(q.selected) == maxVictimsPerRequest {
		q = &request{Adapter: adapter, server: *v.deleter}
		s.filling[adapter] = q
		s.round.requests[adapter.Server] = append(s.round.requests[adapter.Server], q)
	}
	q.selected = append(q.selected, v)
	s.inFlight[v.id()] = v
	s.round.victimCount++
}

// canDelete reports whether a goal can now delete in a pool.
func (s *selection) canDelete(pool goalPool) bool {
	if s.histories[pool].active(s.Now(), pool.goal.reason) {
		return false
	}
	if state := s.pools[pool.Pool]; state != nil && state.assumed.pause.active(s.Now(), pool.goal.reason) {
		return false
	}
	return s.chooseDeleter(pool.goal.reason, pool.Instance, pool.Pool, nil) != nil
}

// chooseDeleter returns the server that deletes a copy, or nil. It prefers the one that stored it. In a shared pool, it
// otherwise spreads the copies by their hash over the servers that mount the pool.
func (s *selection) chooseDeleter(why reason, writerID string, pool directory.Pool, hash []byte) *directory.Server {
	writer := s.deleterIfAble(why, writerID, pool)
	if isShared := pool.Instance == ""; writer != nil || !isShared {
		return writer
	}
	return s.anySharedDeleter(why, pool, hash)
}

// deleterIfAble returns the server with an ID if it can now delete in a pool, and otherwise nil.
func (s *selection) deleterIfAble(why reason, id string, pool directory.Pool) *directory.Server {
	key := writerPool{writer: id, Pool: pool}
	deleter, cached := s.deleters[key]
	if !cached {
		server, mounts := s.Directory.MountingServer(id, pool)
		if mounts && pools.CanDelete(s.Directory, id, pool) && !s.isSuspended(why, server, pool) {
			deleter = &server
		}
		s.deleters[key] = deleter
	}
	return deleter
}

// anySharedDeleter picks one of the servers that can now delete in a shared pool by a chunk's hash, or returns nil.
func (s *selection) anySharedDeleter(why reason, pool directory.Pool, hash []byte) *directory.Server {
	candidates, cached := s.poolServers[pool.Backend]
	if !cached {
		candidates = s.sharedDeleters(why, pool)
		s.poolServers[pool.Backend] = candidates
	}
	if len(candidates) == 0 {
		return nil
	}
	// The seed changes with each round, so a copy does not depend on one server that cannot delete it.
	return &candidates[xxh3.HashSeed(hash, uint64(s.Now().UnixNano()))%uint64(len(candidates))]
}

// sharedDeleters returns the servers that can now delete the copies of others in a shared pool.
func (p *planner) sharedDeleters(why reason, pool directory.Pool) []directory.Server {
	servers := slices.DeleteFunc(pools.Deleters(p.Directory, pool), func(server directory.Server) bool {
		return p.isSuspended(why, server, pool)
	})
	confirmed := slices.DeleteFunc(slices.Clone(servers), func(server directory.Server) bool {
		return !pools.Record(p.Directory, server.ID, pool).Confirmed
	})
	if len(confirmed) > 0 {
		return confirmed // Another server may have its own copy, in another store.
	}
	return servers
}

// isSuspended reports whether failed requests have paused a server's deletes in a pool.
func (p *planner) isSuspended(why reason, server directory.Server, pool directory.Pool) bool {
	return p.failing[p.adapterOf(server, pool.Backend)].active(p.Now(), why)
}
