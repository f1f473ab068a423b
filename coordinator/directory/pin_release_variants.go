package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// A pin by keys has their suffix, deployment tags and world size, which the release of their prompt need not name. A
// release entry reaches only one scope, so this file finds the others for the proposer.

// VariantRelease takes one count from some chunks of a prompt in one scope.
type VariantRelease struct {
	Scope  PinScope
	Hashes []byte
}

// PlanVariantRelease returns what must accompany the release of a prompt in a scope, so that each key that the scope
// covers loses one count. scopeHasCounts reports whether the release in the scope itself takes any.
//
// Cost: linear in the number of legacy pins, unless each chunk has a count in the scope. It holds no lock meanwhile.
func (d *Directory) PlanVariantRelease(scope PinScope, prompt PromptDigest, hashes []byte,
	width int) (plan []VariantRelease, scopeHasCounts bool) {
	all := slices.Collect(slices.Chunk(hashes, width))
	uncounted := d.uncountedChunks(&scope, prompt, all)
	if len(uncounted) == 0 {
		return nil, true
	}

	counted := map[scopedChunk]bool{}
	var scopes []PinScope
	isKnown := map[PinScope]bool{}
	for pin := range captureMap(d, &d.legacyPins).each() {
		if pin.Count == 0 || !uncounted[string(pin.Hash)] || !d.scopeCovers(&scope, pin.Key) {
			continue
		}
		variant := PinScope{Namespace: pin.Namespace(), World: chunks.WorldOf(pin.Rank)}
		counted[scopedChunk{variant, string(pin.Hash)}] = true
		if !isKnown[variant] {
			isKnown[variant] = true
			scopes = append(scopes, variant)
		}
	}
	for _, variant := range scopes {
		release := VariantRelease{Scope: variant}
		wider := variant.Tags.AppendSelectors(nil)[1:]
		for _, hash := range all {
			hasCount := func(tags chunks.Tags) bool {
				chunk := scopedChunk{variant, string(hash)}
				chunk.scope.Tags = tags
				return counted[chunk]
			}
			if hasCount(variant.Tags) && !slices.ContainsFunc(wider, hasCount) { // A wider count covers this key too.
				release.Hashes = append(release.Hashes, hash...)
			}
		}
		if len(release.Hashes) > 0 {
			plan = append(plan, release)
		}
	}
	return plan, len(uncounted) < len(all)
}

// uncountedChunks returns the hashes of the chunks that have no count in a scope. It returns none if there is no legacy
// pin, or if the prompt's release concerns a lease or a named pin, and so takes no counts.
func (d *Directory) uncountedChunks(scope *PinScope, prompt PromptDigest, hashes [][]byte) map[string]bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.legacyPins.len() == 0 {
		return nil
	}
	t := &d.pinTable
	if owned := t.ownedBy(pinOwner{scope: t.sharedScope(*scope), prompt: prompt}, 1); len(owned) > 0 {
		if owned[0].Kind != PinCounted {
			return nil
		}
	} else if expired, _ := t.history.find(expiryKey(scope, prompt)); expired == PinOK {
		return nil
	}

	uncounted := map[string]bool{}
	for i, hash := range hashes {
		uncounted[string(hash)] = true
		for key := range scope.Keys(hash) {
			switch pin := d.legacyPin(key); {
			case pin.Until != 0 && i == len(hashes)-1:
				return nil
			case pin.Count > 0:
				delete(uncounted, string(hash))
			}
		}
	}
	for _, o := range t.countedWithPrefix(scope, hashes, t.history.revision) {
		for i := range commonChunks(o, hashes) {
			if o.Counts[i] > 0 {
				delete(uncounted, string(hashes[i]))
			}
		}
	}
	return uncounted
}

// scopeCovers reports whether a counted pin in a scope would protect a key; see Pinned.
func (d *Directory) scopeCovers(scope *PinScope, key chunks.Key) bool {
	world := chunks.WorldOf(key.Rank)
	if key.Model != scope.Model || key.Salt != scope.Salt || !scope.Tags.Selects(key.Tags) ||
		world == 0 || world != scope.World && !scope.anyWorld() {
		return false
	}
	if key.Tags == scope.Tags || key.Tags.WithoutSuffix() == scope.Tags {
		return true
	}
	key.Tags = scope.Tags
	return !d.isStored(key)
}
