package jobs

import (
	"cmp"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// This file decides whether a target has room for a prefix. A server under LRU is always nearly full, so the question
// is what the prefix would displace.

// displacement is what a target must evict to make room for a prefix, from the least to the most valuable.
type displacement uint8

const (
	displacesNothing displacement = iota // or only chunks from before the job's window
	displacesSpare                       // copies of chunks that the fleet also has elsewhere
	displacesOlder                       // chunks that have been idle longer than the prefix
	displacesTooMuch
)

// minSpareShare is the share of a target's usable L1 from which its spare copies are worth changing its LRU order for.
const minSpareShare = 0.1

// pinnedAge is the age of a pinned chunk, which ranks it above all others.
const pinnedAge = -1

// ageOf returns the number of minutes for which a chunk has been idle, or pinnedAge.
func ageOf(c *chunks.Candidate) int64 {
	if c.Pinned {
		return pinnedAge
	}
	return max(c.IdleMinutes, 0)
}

// occupancy describes the chunks in a target's L1 that are pinned or were used within the job's window.
type occupancy struct {
	byAge map[int64]*occupied
	// upTo holds, for each of the ascending ages, the size of the chunks that are at most that old.
	ages []int64
	upTo []occupied
}

type occupied struct{ last, spare int64 }

// accumulate derives ages and upTo from byAge.
func (o *occupancy) accumulate() {
	o.ages, o.upTo = slices.Sorted(maps.Keys(o.byAge)), nil
	var sum occupied
	for _, age := range o.ages {
		sum = occupied{last: addBytes(sum.last, o.byAge[age].last), spare: addBytes(sum.spare, o.byAge[age].spare)}
		o.upTo = append(o.upTo, sum)
	}
}

// atMost returns the size of the chunks that are at most age minutes old.
func (o *occupancy) atMost(age int64) occupied {
	i, found := slices.BinarySearch(o.ages, age)
	if found {
		i++
	}
	if i == 0 {
		return occupied{}
	}
	return o.upTo[i-1]
}

func (o *occupancy) total() occupied {
	if len(o.upTo) == 0 {
		return occupied{}
	}
	return o.upTo[len(o.upTo)-1]
}

// surveyTargets finds out what the targets hold. Of several copies of a chunk, the one on the server with the highest
// share of unique data counts as the last copy, so a warmed server gives up its copies before their origin does.
func (c *copier) surveyTargets() {
	table := c.Directory.Chunks()
	if c.isDrain {
		c.scope.Servers = maps.Clone(c.scope.Servers)
		for id, footprint := range table.FootprintsIn(c.scope) {
			l1, trust := footprint[chunks.L1], c.scope.Servers[id]
			trust.Preference = int(100 * float64(l1.Only) / float64(max(l1.Used, 1)))
			c.scope.Servers[id] = trust
		}
	}
	var ids []string
	byID := map[string]*target{}
	for _, t := range c.targets {
		ids, byID[t.ID] = append(ids, t.ID), t
		t.contents = occupancy{byAge: map[int64]*occupied{}}
	}
	for id, held := range table.EachCandidate(ids, chunks.PresentInL1, c.scope) {
		t := byID[id]
		if sum := entryOf(t.contents.byAge, ageOf(held)); held.Spare && !t.history.ancestors[chunkRefOf(held)] {
			sum.spare = addBytes(sum.spare, held.Bytes())
		} else {
			sum.last = addBytes(sum.last, held.Bytes())
		}
	}
	for _, t := range c.targets {
		t.contents.accumulate()
	}
}

func (t *target) usedBytes() int64 {
	total := t.contents.total()
	return total.last + total.spare
}

func (t *target) hasSpareRoom() bool {
	return float64(t.contents.total().spare) >= max(minSpareShare*float64(t.usableBytes), 1)
}

// displacement returns what a target would evict for more bytes of a prefix. A warm-up creates second copies, so it
// displaces nothing, and leaves the room that running drains still need.
func (c *copier) displacement(t *target, p *prefix, bytes int64) displacement {
	room := t.usableBytes - t.assignedBytes - bytes
	if !c.isDrain {
		room -= c.reservedForDrains()
	}
	switch {
	case bytes == 0 || t.usedBytes() <= room:
		return displacesNothing
	case !c.isDrain:
		return displacesTooMuch
	case t.hasSpareRoom() && t.contents.total().last <= room:
		return displacesSpare
	}
	keep := func(age int64) int64 {
		held := t.contents.atMost(age)
		if t.hasSpareRoom() {
			return held.last
		}
		return held.last + held.spare
	}
	protected := keep(p.age)
	if t.history.busy && p.age != pinnedAge {
		// Ages are whole minutes, and a busy cache can turn over in one. Half of the chunks of the same age are older.
		protected -= (protected - keep(p.age-1)) / 2
	}
	if protected <= room {
		return displacesOlder
	}
	return displacesTooMuch
}

// willHaveRoom reports whether a target will have free room for more bytes once it has allocated its L1, or once the
// running drains have finished.
func (c *copier) willHaveRoom(t *target, bytes int64) bool {
	return t.usedBytes()+t.assignedBytes+bytes <= t.usableBytes+t.growingBytes
}

// reservedForDrains returns the bytes that running drains have yet to copy.
func (c *copier) reservedForDrains() (bytes int64) {
	for _, job := range slices.Concat(c.Directory.ActiveJobs(), c.jobsInMemory()) {
		if job.Kind == registry.CommandDrain && job.Running() {
			bytes = addBytes(bytes, job.CopyProgress.LeftBytes)
		}
	}
	return bytes
}

func (env *Env) jobsInMemory() []directory.Job {
	if env.InMemory == nil {
		return nil
	}
	return env.InMemory()
}

// needsReordering reports whether a load relies on its target evicting spare copies first, which it does not yet.
func (c *copier) needsReordering(l *load) bool {
	return l.displaces != displacesNothing && l.target.hasSpareRoom() && !l.target.history.reordered
}

// protectLastCopies moves a target's last copies to the end of its LRU order, the most recent last. LMCache knows
// nothing of other servers' copies, and would otherwise evict an old last copy before a newer spare one.
func (c *copier) protectLastCopies(t *target, then func()) {
	spare := map[chunkRef][]chunks.Candidate{}
	prefixes := c.prefixesInL1(t.ID, c.scope, func(held *chunks.Candidate) (omit bool) {
		if ref := chunkRefOf(held); held.Spare && !t.history.ancestors[ref] {
			spare[ref] = append(spare[ref], *held)
		}
		return held.Spare
	})
	c.discountAncestors(t, prefixes, spare)
	if !t.hasSpareRoom() {
		then() // Most of the spare copies were shared beginnings, such as system prompts.
		return
	}
	t.history.reordered = true
	slices.SortStableFunc(prefixes, func(a, b *prefix) int { return cmp.Compare(a.age, b.age) })
	c.touch(t.Server, prefixes, then)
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
				sum := entryOf(t.contents.byAge, ageOf(&held))
				moved := min(held.Bytes(), sum.spare)
				sum.spare, sum.last = sum.spare-moved, sum.last+moved
			}
		}
	}
	t.contents.accumulate()
}

// prefixesInL1 returns prefixes that cover a page of the chunks in a server's L1, the most valuable first. omit may be
// nil.
func (c *copier) prefixesInL1(server string, scope chunks.Scope, omit func(*chunks.Candidate) bool) []*prefix {
	present := page{size: c.pageSize()}
	order := 0
	for _, held := range c.Directory.Chunks().EachCandidate([]string{server}, chunks.PresentInL1, scope) {
		if order++; omit == nil || !omit(held) {
			present.add(&wantedChunk{Candidate: *held, scanOrder: order})
		}
	}
	present.trim()
	slices.SortFunc(present.chunks, byValue)
	prefixes, _ := groupIntoPrefixes(present.chunks, c.tokens())
	return prefixes
}

// touch has a server prefetch prefixes that it already holds, in reverse order, so that it evicts the first one last.
// This is best effort: it ends at the first request that the server does not answer.
func (c *copier) touch(server directory.Server, prefixes []*prefix, then func()) {
	running := 0
	var next func()
	next = func() {
		if err := c.refresh(); err != nil {
			c.stop(err)
			return
		}
		for len(prefixes) > 0 && running < c.maxRequests() {
			l := &load{prefix: prefixes[len(prefixes)-1]}
			prefixes = prefixes[:len(prefixes)-1]
			request, held := c.heldPart(server.ID, l)
			if !held {
				continue
			}
			running++
			c.prefetch(server, request, shortPrefetchTimeout, func(_ plan.PrefetchResult, err error) {
				running--
				if err != nil && !plan.Refuses(err, "") && len(prefixes) > 0 {
					c.Logger.Warn("cannot update the LRU order of an MP server's chunks",
						"event_id", c.job.ID, "instance", server.ID, "error", err)
					prefixes = nil
				}
				next()
			})
		}
		if running == 0 {
			then()
		}
	}
	next()
}

// heldPart returns a request for the leading chunks of a prefix that a server has in L1, which transfers nothing.
func (c *copier) heldPart(server string, l *load) (request plan.Prompt, held bool) {
	if l.hashes, held = c.chain(l.last.hash); !held {
		return request, false
	}
	if l.hashes = l.hashes[:c.leadingChunks(l)[server]]; len(l.hashes) == 0 {
		return request, false
	}
	if l.tokens, held = c.tokenIDs(l.hashes); !held {
		return request, false
	}
	return l.request(len(l.hashes)), true
}
