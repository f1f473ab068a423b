package jobs

import (
	"cmp"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file changes a server's LRU order, by having it prefetch prompts that it already holds.

const (
	// reorderBudget is how long a drain spends on the LRU order of one target.
	reorderBudget = 3 * time.Second
	// maxPostponed is how far a drain looks ahead in its queue for prefixes that need not wait for a reordering.
	maxPostponed = 256
)

// touchedChunk holds the Unix minutes of a chunk's last real use, and of the prefetch with which the job reordered it.
type touchedChunk struct{ usedAt, touchedAt int64 }

// ageOnTarget is like ageOf, but does not count the job's own reordering as a use.
func (c *copier) ageOnTarget(held *chunks.Candidate) int64 {
	touched, found := c.touched[chunkRefOf(held)]
	if !found || held.Pinned || c.scope.NowMinute-held.IdleMinutes > touched.touchedAt {
		return ageOf(held)
	}
	return max(c.scope.NowMinute-touched.usedAt, 0)
}

// needsReordering reports whether a load has to wait until its target's LRU order puts the spare copies first. Until
// then, the load could displace last copies.
func (c *copier) needsReordering(l *load) bool {
	return l.displaces != displacesNothing && l.target.hasSpareRoom() && !l.target.history.reordered
}

// postpone sets a load's prefix aside until a reordering has ended, and starts one for the load's target unless one is
// running.
func (c *copier) postpone(l *load) {
	q := &c.queue
	q.postponed = append(q.postponed, l.prefix)
	if len(q.postponed) > 1 {
		return
	}
	c.background(func(t *plan.Task) error {
		t.Sleep(0) // Let dispatch finish with the queue first.
		if err := c.protectLastCopies(t, l.target); err != nil {
			return err
		}
		q.prefixes = append(q.postponed, q.prefixes...)
		q.postponed = nil
		q.notify()
		return nil
	})
}

// mayOvertake reports whether further prefixes may be loaded before the postponed ones. None may take the room of a
// pinned prompt.
func (q *loadQueue) mayOvertake() bool {
	if len(q.postponed) == 0 {
		return true
	}
	return len(q.postponed) < maxPostponed && q.postponed[0].age != pinnedAge
}

// protectLastCopies moves a target's last copies to the end of its LRU order, the most recent last. LMCache knows
// nothing of other servers' copies, and would otherwise evict an old last copy before a newer spare one.
//
// It leaves out those that are older than everything the pass has left to load. They are worth less, and a
// prefetch would make them look new to later drains.
func (c *copier) protectLastCopies(t *plan.Task, target *target) error {
	var oldest int64
	for _, p := range slices.Concat(c.queue.postponed, c.queue.prefixes) {
		oldest = max(oldest, p.age)
	}
	for _, l := range c.queue.running { // A load that fails returns to the queue.
		oldest = max(oldest, l.age)
	}
	spare := map[chunkRef][]chunks.Candidate{}
	prefixes := c.prefixesInL1(target.ID, c.scope, byValue, func(held *chunks.Candidate) (omit bool) {
		if ref := chunkRefOf(held); held.Spare && !target.history.ancestors[ref] {
			spare[ref] = append(spare[ref], *held)
		}
		return held.Spare || c.ageOnTarget(held) > oldest
	})
	c.discountAncestors(target, prefixes, spare)
	if !target.hasSpareRoom() {
		return nil // Most of the spare copies were shared beginnings, such as system prompts.
	}
	slices.SortStableFunc(prefixes, func(a, b *prefix) int { return cmp.Compare(a.age, b.age) })
	touched, err := c.touch(t, target.Server, prefixes, reorderBudget)
	if err != nil {
		return err
	}
	target.history.reordered = true
	// The server reports these prefetches as accesses, by this Unix minute at the latest.
	reportedBy := time.UnixMicro(int64(c.timestamp())).Add(directory.ReportLag).Unix() / 60
	for _, p := range touched {
		for _, w := range p.wanted {
			usedAt := c.scope.NowMinute - max(c.ageOnTarget(&w.Candidate), 0)
			c.touched[chunkRefOf(&w.Candidate)] = touchedChunk{usedAt: usedAt, touchedAt: reportedBy}
		}
	}
	return nil
}

// discountAncestors stops counting a target's spare copies as room if they are part of the given prefixes.
func (c *copier) discountAncestors(t *target, prefixes []*prefix, spare map[chunkRef][]chunks.Candidate) {
	if t.history.ancestors == nil {
		t.history.ancestors = map[chunkRef]bool{}
	}
	visited := map[chunkRef]bool{}
	for _, p := range prefixes {
		for at := p.last; at.hash != "" && !visited[at]; at.hash, _ = c.tokens().Parent(at.hash) {
			visited[at] = true
			for _, held := range spare[at] {
				t.history.ancestors[at] = true
				sum := entryOf(t.contents.byAge, c.ageOnTarget(&held))
				moved := min(held.Bytes(), sum.spare)
				sum.spare -= moved
				sum.last += moved
			}
		}
	}
	t.contents.accumulate()
}

// prefixesInL1 returns prefixes that cover a page of the chunks in a server's L1, in the given order. omit may be nil.
func (c *copier) prefixesInL1(server string, scope chunks.Scope, order chunkOrder,
	omit func(*chunks.Candidate) bool) []*prefix {
	present := page{size: c.pageSize(), order: order}
	position := 0
	for _, held := range c.Directory.Chunks().EachCandidate([]string{server}, chunks.PresentInL1, scope) {
		position++
		if omit == nil || !omit(held) {
			present.add(&wantedChunk{Candidate: *held, scanOrder: position})
		}
	}
	present.trim()
	slices.SortFunc(present.chunks, order)
	prefixes, _ := groupIntoPrefixes(present.chunks, c.tokens())
	return prefixes
}

// touch has a server prefetch prefixes that it already holds, in reverse order, so that it evicts the first one last.
// If they will not all fit into the time budget, it skips ahead to the first ones. It is best effort: it ends at the
// first request that the server does not answer, and returns the prefixes that it has requested.
func (c *copier) touch(t *plan.Task, server directory.Server, prefixes []*prefix,
	budget time.Duration) (requested []*prefix, err error) {
	deadline := c.Now().Add(budget)
	var results plan.Mailbox[error]
	var latency time.Duration // the sum over the finished requests
	for finished := 0; ; finished++ {
		if err := c.refresh(); err != nil {
			return nil, err
		}
		if latency > 0 {
			// Keep as many prefixes as can be requested before the deadline, at the mean latency so far.
			rounds := max(int(deadline.Sub(c.Now()).Seconds()/latency.Seconds()*float64(finished)), 1)
			prefixes = prefixes[:min(len(prefixes), rounds*c.maxRequests())]
		}
		for len(prefixes) > 0 && len(requested)-finished < c.maxRequests() {
			next := prefixes[len(prefixes)-1]
			prefixes = prefixes[:len(prefixes)-1]
			request, held := c.heldPart(server.ID, next)
			if !held {
				continue
			}
			requested = append(requested, next)
			t.Go(func(t *plan.Task) {
				sentAt := c.Now()
				_, err := c.prefetch(t, server, request, min(budget, shortPrefetchTimeout))
				latency += c.Since(sentAt)
				results.Send(err)
			})
		}
		if finished == len(requested) {
			return requested, nil
		}
		if err := results.Receive(t); err != nil && !plan.IsRejection(err, "") && len(prefixes) > 0 {
			c.Logger.Warn("cannot update the LRU order of an MP server's chunks",
				"event_id", c.job.ID, "instance", server.ID, "error", err)
			prefixes = nil
		}
	}
}

// heldPart returns a request for the leading chunks of a prefix that a server has in L1, which transfers nothing.
func (c *copier) heldPart(server string, p *prefix) (request plan.Prompt, held bool) {
	resolved := &resolvedPrefix{prefix: p}
	resolved.hashes, held = c.chain(p.last.hash)
	if !held {
		return request, false
	}
	resolved.hashes = resolved.hashes[:c.leadingChunks(resolved)[server]]
	if len(resolved.hashes) == 0 {
		return request, false
	}
	resolved.tokens, held = c.tokenIDs(resolved.hashes)
	if !held {
		return request, false
	}
	return resolved.request(len(resolved.hashes)), true
}
