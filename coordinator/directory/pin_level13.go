package directory

import "slices"

// This file serves a cluster that is still at format level 13, where an entry can release either the counts of keys or
// a prompt in one scope. It can go once registry.BaseLevel is 14.

// KeyReleaseAtLevel13 expresses a release by keys in one of these ways. It returns either the chunks whose legacy pins
// lose a count, or the counted pin whose prompt is released. ok is false if the keys name a part of a pinned prompt, or
// more than one.
func (d *Directory) KeyReleaseAtLevel13(named []NamedChunks) (legacy []NamedChunks, pin *PinObject, ok bool) {
	due := map[scopedChunk]bool{}
	for _, n := range named {
		for hash := range slices.Chunk(n.Hashes, n.Width) {
			chunk := n.only(hash)
			scope, found := d.findCount(chunk)
			if id := (scopedChunk{scope, string(hash)}); found && !due[id] {
				due[id] = true
				chunk.Scope = scope
				legacy = append(legacy, *chunk)
			}
		}
	}

	d.mu.RLock()
	defer d.mu.RUnlock()
	t := &d.pinTable
	i := slices.IndexFunc(legacy, func(n NamedChunks) bool { // As in releaseNamed, a key's own count goes first.
		return !n.Scope.anyWorld() && len(t.holdersOf(t.sharedScope(n.Scope), n.Hashes)) > 0 &&
			!d.hasLegacyCount(n.Keys())
	})
	if i < 0 {
		return legacy, nil, true
	}
	shared := t.sharedScope(legacy[i].Scope)
	var hashes [][]byte
	for _, n := range legacy {
		hashes = append(hashes, n.Hashes)
	}
	held, _ := t.heldChunks(shared, hashes)
	pin = t.bestHolder(shared, held[0])
	for hash := range slices.Chunk(pin.Hashes, pin.Width) {
		id := scopedChunk{*shared, string(hash)}
		if !due[id] && (len(t.holdersOf(shared, hash)) > 0 || d.hasLegacyCount(shared.Keys(hash))) {
			return nil, nil, false
		}
		delete(due, id)
	}
	return nil, pin, len(due) == 0
}

// ScopesOfCounts returns the scopes in which the release of a prompt takes counts from format level 14 on.
func (d *Directory) ScopesOfCounts(scope PinScope, prompt PromptDigest, hashes []byte, width int) (found []PinScope) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	t := &d.pinTable
	shared := t.sharedScope(scope)
	if owned := t.ownedBy(pinOwner{scope: shared, prompt: prompt}, 1); len(owned) > 0 {
		if owned[0].Kind != PinCounted {
			return nil
		}
	} else if expired, _ := t.history.find(expiryKey(&scope, prompt)); expired == PinOK {
		return nil
	}

	candidates := d.legacyScopes.within(&scope)
	for hash := range slices.Chunk(hashes, width) {
		counted := []PinScope{scope}
		if len(t.holdersOf(shared, hash)) == 0 {
			counted = d.legacyCountsOf(hash, &scope, candidates)
		}
		for _, s := range counted {
			if !slices.Contains(found, s) {
				found = append(found, s)
			}
		}
	}
	return found
}
