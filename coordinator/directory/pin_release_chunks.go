package directory

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/order"
)

// LMCache counts pins by chunk, so a client may pin a prompt and release any of its chunks by key. A log entry can
// release only a whole counted pin, or a prefix. This file expresses the former through the latter.

// ChunkRelease takes one count from each of some chunks.
type ChunkRelease struct {
	// Keys are the keys whose own count goes down.
	Keys []chunks.Key
	// Prefixes release the other chunks that have a count.
	Prefixes []PrefixRelease
	// Revision is the PinRevision that the plan is based on.
	Revision uint64
	// IsPartial is true if a chunk keeps its count, because its pin has no world size and an earlier chunk must stay.
	// Counts of single keys could not protect that one in every world size.
	IsPartial bool
}

// PrefixRelease takes one count from each chunk of a prefix.
type PrefixRelease struct {
	Scope  PinScope
	Width  int
	Hashes []byte
	// ID is that of the counted pin if the prefix is all of it. It then loses its own counts, and not those of a newer
	// pin with the same beginning.
	ID string
	// Kept has the keys of the chunks that must not lose a count. Each needs a count of its own first.
	Kept []chunks.Key
}

// scopedChunk is a chunk in the scope of a pin.
type scopedChunk struct {
	scope PinScope
	hash  string
}

// wantedChunk is a chunk to release, in one of the scopes whose pins may protect its key.
type wantedChunk struct {
	released *bool // shared by all scopes of the key
	// isOtherVariant is true if the chunk is also stored with exactly the scope's tags, of which the key has more. A
	// pin with ExactTags then does not protect the key; see Pinned.
	isOtherVariant bool
}

// PlanChunkRelease returns the changes that take one count from the chunk of each key. keys must have all ranks of a
// chunk. Leases and pins with an ID stay.
//
// Cost: linear in the number of chunks of all counted pins. It holds no lock meanwhile.
func (d *Directory) PlanChunkRelease(keys []chunks.Key) ChunkRelease {
	var plan ChunkRelease
	var others []chunks.Key
	isPlanned := map[chunks.Name]bool{} // Several variants of a chunk may share a count.
	for _, key := range keys {
		switch counted, found := d.countedKey(key); {
		case !found:
			others = append(others, key)
		case !isPlanned[legacyPinName(counted)]:
			isPlanned[legacyPinName(counted)] = true
			plan.Keys = append(plan.Keys, counted)
		}
	}
	if len(others) == 0 {
		return plan
	}

	plan.Revision = d.PinRevision()
	_, table := d.capturePins()
	wanted := map[scopedChunk]wantedChunk{}
	scopes := map[PinScope]bool{}
	// A scope that covers several keys belongs to the one with the fewest tags, whatever the order of the request.
	slices.SortFunc(others, func(a, b chunks.Key) int {
		return cmp.Or(len(a.Tags.WithoutSuffix())-len(b.Tags.WithoutSuffix()), len(a.Tags)-len(b.Tags),
			cmp.Compare(a.Tags, b.Tags), cmp.Compare(a.Rank, b.Rank))
	})
	for _, key := range others {
		size := chunks.WorldOf(key.Rank)
		if key.Rank != chunks.KVRank(size, 0) {
			continue
		}
		released := new(bool)
		for _, tags := range key.Tags.AppendSelectors(nil) {
			for _, world := range []int{size, AnyWorld} {
				scope := PinScope{Namespace: key.Namespace(), World: world}
				scope.Tags = tags
				scopes[scope] = true
				c := scopedChunk{scope, string(key.Hash)}
				if _, taken := wanted[c]; !taken {
					wanted[c] = wantedChunk{released, world != AnyWorld && !d.scopeCovers(&scope, key)}
				}
			}
		}
	}

	var counted []*PinObject
	counts := map[scopedChunk]int64{}
	for o := range table.objects.each() {
		if o.Kind == PinCounted && o.Created <= plan.Revision && scopes[*o.Scope] {
			counted = append(counted, o)
			for i, count := range o.Counts {
				counts[scopedChunk{*o.Scope, string(o.hash(i))}] += count
			}
		}
	}
	var matches []pinMatch
	for _, o := range counted {
		if length := releasableChunks(o, wanted, counts); length > 0 {
			matches = append(matches, pinMatch{o, length, len(o.Scope.Tags.Map())})
		}
	}
	slices.SortStableFunc(matches, bestFitFirst)
	for _, match := range matches {
		if prefix, found := planPrefixRelease(match.pin, wanted, counts); found {
			plan.Prefixes = append(plan.Prefixes, prefix)
		}
	}
	for c, chunk := range wanted {
		plan.IsPartial = plan.IsPartial || c.scope.anyWorld() && !*chunk.released && counts[c] > 0
	}
	return plan
}

// pinMatch is a counted pin, with its length up to the last chunk that a release can take.
type pinMatch struct {
	pin     *PinObject
	length  int
	numTags int
}

// bestFitFirst orders the pins that compete for the chunks of a release.
func bestFitFirst(a, b pinMatch) int {
	return cmp.Or(
		// Pins share their beginnings, and one without a world size can be released only together with its beginning.
		b.length-a.length,
		order.TrueFirst(a.length == a.pin.numChunks(), b.length == b.pin.numChunks()),
		// A pin without a world size, or with fewer of the keys' tags, also protects chunks that the keys do not name.
		order.TrueFirst(!a.pin.Scope.anyWorld(), !b.pin.Scope.anyWorld()),
		b.numTags-a.numTags)
}

// countedKey returns the key whose own count protects a key. As in Pinned, it may lack the suffix or deployment tags.
func (d *Directory) countedKey(key chunks.Key) (_ chunks.Key, found bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	unsuffixed := key.Tags.WithoutSuffix()
	for i, tags := range key.Tags.AppendSelectors(nil) {
		key.Tags = tags
		if d.legacyPin(key).Count > 0 && (i == 0 || tags == unsuffixed || !d.isStored(key)) {
			return key, true
		}
	}
	return chunks.Key{}, false
}

// isDue reports whether the release has yet to take a count from a chunk of a pin.
func isDue(o *PinObject, c scopedChunk, wanted map[scopedChunk]wantedChunk, counts map[scopedChunk]int64) bool {
	chunk, found := wanted[c]
	return found && !*chunk.released && counts[c] > 0 && !(chunk.isOtherVariant && o.ExactTags)
}

// releasableChunks returns the length of a counted pin up to its last chunk that can be released.
func releasableChunks(o *PinObject, wanted map[scopedChunk]wantedChunk, counts map[scopedChunk]int64) (length int) {
	for i := range o.numChunks() {
		switch c := (scopedChunk{*o.Scope, string(o.hash(i))}); {
		case isDue(o, c, wanted, counts):
			length = i + 1
		case counts[c] > 0 && o.Scope.anyWorld():
			return length
		}
	}
	return length
}

// planPrefixRelease returns the release of a counted pin's chunks up to the last wanted one, and applies it to wanted
// and to counts, which has the sum of all counted pins for each chunk.
func planPrefixRelease(o *PinObject, wanted map[scopedChunk]wantedChunk,
	counts map[scopedChunk]int64) (release PrefixRelease, found bool) {
	length := releasableChunks(o, wanted, counts)
	if length == 0 {
		return release, false
	}
	release = PrefixRelease{Scope: *o.Scope, Width: o.Width, Hashes: o.Hashes[:length*o.Width]}
	if length == o.numChunks() {
		release.ID = o.ID
	}
	for i := range length {
		switch c := (scopedChunk{*o.Scope, string(o.hash(i))}); {
		case isDue(o, c, wanted, counts):
			*wanted[c].released = true
			counts[c]--
		case counts[c] > 0:
			counts[c]--
			fallthrough
		case !o.Scope.anyWorld(): // The entry would take the count of a key instead; see decrementCounts.
			release.Kept = slices.AppendSeq(release.Kept, o.Scope.Keys(o.hash(i)))
		}
	}
	return release, true
}
