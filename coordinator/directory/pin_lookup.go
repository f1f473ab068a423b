package directory

import "github.com/kvctrl/kvctrl/coordinator/chunks"

// This file decides whether a key is protected from eviction, by a pin object or by a legacy pin.

// MaxPins is the maximum number of pinned keys, for pin objects and legacy pins together. From format level 5 on,
// it limits the keys of legacy pins and, separately, the chunks of pins without a TTL. All replicas must use the same
// value.
const MaxPins = 1_000_000

// Pinned returns a key's pin count, or 0 if the key is not protected. All leases together count once. A pin covers the
// key in every object group.
//
// A pin that leaves out a deployment tag covers every value of that tag (see chunks.Tags.Selects). The exception keeps
// LMCache's behavior for its own counted pins: such a pin applies only to the key with exactly its tags, if that key
// existed when the pin was made and still exists. LMCache knows no suffixes, so even such a pin covers them all.
//
// Cost: a few map lookups.
func (d *Directory) Pinned(key chunks.Key) (count int64) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.legacyPins.len() == 0 && d.pinTable.objects.len() == 0 {
		return 0
	}
	var buffer [4]chunks.Tags
	selectors := key.Tags.AppendSelectors(buffer[:0]) // The first selector is the key's own tags.
	unsuffixed := key.Tags.WithoutSuffix()
	leased := false
	for i, tags := range selectors {
		key.Tags = tags
		legacy := d.legacyPin(key)
		objects := d.pinTable.objectPins(&key)
		leased = leased || legacy.Until != 0 || objects.leases > 0
		count += legacy.Count + objects.pins

		exactPins := legacy.Count + objects.exactPins
		if i > 0 && tags != unsuffixed && exactPins > 0 && d.isStored(key) {
			count -= exactPins
		}
	}
	if leased {
		count++
	}
	return count
}

// objectPins adds up the counters of the pin objects that name a key with exactly its tags. The caller holds
// Directory.mu.
func (t *pinTable) objectPins(key *chunks.Key) (sum PinnedChunk) {
	if t.objects.len() == 0 {
		return sum
	}
	add := func(world int) {
		use := t.scopes[PinScope{Namespace: key.Namespace(), World: world}]
		if use == nil {
			return
		}
		sum.leases += use.leased.get(key.Hash).leases()
		if chunk, found := t.chunks.get(chunkRef{scope: use.scope, hash: string(key.Hash)}); found {
			sum.pins += chunk.pins
			sum.exactPins += chunk.exactPins
			sum.leases += chunk.leases
		}
	}
	add(AnyWorld)
	for world := range worldsOf(key.Rank) {
		add(world)
	}
	return sum
}

// isStored reports whether any server holds a key, in any object group.
func (d *Directory) isStored(key chunks.Key) bool {
	table := d.Chunks()
	key.Group = 0
	return table.Find(key, new(chunks.Entry)) || len(table.Groups(key)) > 0
}
