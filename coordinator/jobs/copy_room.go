package jobs

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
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

// occupied is the size in bytes of some of a target's chunks.
type occupied struct {
	last    int64 // the fleet's last copies
	spare   int64 // copies of chunks that the fleet also has elsewhere
	drained int64 // the part of last that the drained server holds too
}

// accumulate derives ages and upTo from byAge.
func (o *occupancy) accumulate() {
	o.ages = slices.Sorted(maps.Keys(o.byAge))
	o.upTo = nil
	var sum occupied // without drained, which is needed only by age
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
			l1 := footprint[chunks.L1]
			trust := c.scope.Servers[id]
			trust.Preference = int(100 * float64(l1.Only) / float64(max(l1.Used, 1)))
			c.scope.Servers[id] = trust
		}
	}
	var ids []string
	byID := map[string]*target{}
	for _, t := range c.targets {
		ids = append(ids, t.ID)
		byID[t.ID] = t
		t.contents = occupancy{byAge: map[int64]*occupied{}}
	}
	for id, held := range table.EachCandidate(ids, chunks.PresentInL1, c.scope) {
		t := byID[id]
		sum := entryOf(t.contents.byAge, c.ageOnTarget(held))
		if held.Spare && !t.history.ancestors[chunkRefOf(held)] {
			sum.spare = addBytes(sum.spare, held.Bytes())
			continue
		}
		sum.last = addBytes(sum.last, held.Bytes())
		if c.byID[candidateID{family: held.Family, hash: held.Hash}] != nil {
			sum.drained = addBytes(sum.drained, held.Bytes())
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

// hasSpareRoom reports whether spare copies take at least minSpareShare of the target's usable L1.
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
	if t.protectedBytes(p.age) <= room {
		return displacesOlder
	}
	return displacesTooMuch
}

// protectedBytes returns the size of the target's chunks that a prefix of the given age must not displace.
func (t *target) protectedBytes(age int64) int64 {
	protected := t.bytesToKeep(age)
	if sameAge := t.contents.byAge[age]; sameAge != nil && t.history.busy && age != pinnedAge {
		// Ages are whole minutes, and a busy cache can turn over in one, so half of the chunks of the same age count as
		// older. The drain's own copies stay protected, because replacing one with another saves nothing.
		sameAgeBytes := protected - t.bytesToKeep(age-1)
		protected -= (sameAgeBytes - sameAge.drained) / 2
	}
	return protected
}

// bytesToKeep returns the size of the target's chunks that are at most age minutes old. It omits the spare copies if
// the target has enough of them to be reordered, because it then evicts them first.
func (t *target) bytesToKeep(age int64) int64 {
	held := t.contents.atMost(age)
	if t.hasSpareRoom() {
		return held.last
	}
	return held.last + held.spare
}

// willHaveRoom reports whether a target will have free room for more bytes once it has allocated its L1, or once the
// running drains have finished.
func (c *copier) willHaveRoom(t *target, bytes int64) bool {
	return t.usedBytes()+t.assignedBytes+bytes <= t.usableBytes+t.growingBytes
}

// reservedForDrains returns the bytes that running drains have yet to copy.
func (c *copier) reservedForDrains() (bytes int64) {
	for _, job := range c.Directory.ActiveJobs() {
		if job.Kind == registry.CommandDrain && job.Running() {
			bytes = addBytes(bytes, job.CopyProgress.LeftBytes)
		}
	}
	return bytes
}
