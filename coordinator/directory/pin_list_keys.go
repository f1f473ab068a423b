package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file lists pins key by key, as LMCache does.

// Pins returns a page of the pinned keys in the order in which they were first pinned, and their total number. An empty
// model or salt matches any. A key's Count is the sum of its pins without a TTL, and its Lease is the latest to expire.
// From format level 5 on, the keys that only leases protect come last, in the order of the leases. A pin of every
// world size is listed with the sizes that are stored.
func (d *Directory) Pins(model, salt string, offset, limit int) (total int, page []Pin) {
	legacy, table := d.capturePins()
	lister := keyLister{model: model, salt: salt, offset: offset, limit: limit, table: &table}
	lister.resolveScopes(d.Chunks())
	lister.listLegacyPins(&legacy)
	lister.listPinnedChunks()
	lister.listLeasedChunks()
	addObjectPins(lister.page, &table.objects)
	return lister.total, lister.page
}

// keyLister collects a page of pinned keys from the three indexes of pins. A key can be in several of them, and is
// listed only where it occurs first.
type keyLister struct {
	pinPage
	table *pinTable
	page  []Pin

	scopes map[*PinScope]listedScope
	// legacyKeys holds the keys that have been listed as legacy pins, unless no pin object could repeat them.
	legacyKeys map[chunks.Name]bool
}

// listedScope is the progress of a keyLister in one scope of pin objects.
type listedScope struct {
	// sizes has an element for each world size with which the scope's chunks are listed.
	sizes []*listedSize
	// pinned holds the hashes that listPinnedChunks has listed. It is nil if the scope has no indexed leases.
	pinned map[string]bool
}

// listedSize is a scope with a definite world size. It can be part of two scopes: itself, and the one for every size.
type listedSize struct {
	PinScope
	// listed holds the hashes that have been listed. It is nil if only one scope lists with this size.
	listed map[string]bool
}

// resolveScopes determines the world sizes of each scope, and which repetitions have to be looked for.
func (l *keyLister) resolveScopes(stored *chunks.Table) {
	l.scopes = map[*PinScope]listedScope{}
	sizes := map[PinScope]*listedSize{}
	for o := range l.table.objects.each() {
		scope, resolved := l.scopes[o.Scope]
		if !resolved {
			for _, sized := range o.Scope.sizedScopes(stored) {
				if sizes[sized] == nil {
					sizes[sized] = &listedSize{PinScope: sized}
				} else {
					sizes[sized].listed = map[string]bool{}
				}
				scope.sizes = append(scope.sizes, sizes[sized])
			}
		}
		if scope.pinned == nil && l.table.isIndexedLease(o) {
			scope.pinned = map[string]bool{}
		}
		l.scopes[o.Scope] = scope
	}
}

func (l *keyLister) listLegacyPins(legacy *orderedMap[chunks.Name, Pin]) {
	l.legacyKeys = map[chunks.Name]bool{}
	for pin := range legacy.each() {
		if !l.matches(pin.Namespace()) {
			continue
		}
		if len(l.scopes) > 0 {
			l.legacyKeys[pin.Name()] = true
		}
		if l.countItem() {
			l.page = append(l.page, *pin)
		}
	}
}

// listPinnedChunks lists the index of pinned chunks. Below format level 5, it includes the chunks of leases.
func (l *keyLister) listPinnedChunks() {
	for chunk := range l.table.chunks.each() {
		if !l.matches(chunk.Scope.Namespace) {
			continue
		}
		scope := l.scopes[chunk.Scope]
		l.listChunk(scope, []byte(chunk.Hash))
		if scope.pinned != nil {
			scope.pinned[chunk.Hash] = true
		}
	}
}

// listLeasedChunks lists the chunks that only leases protect.
func (l *keyLister) listLeasedChunks() {
	for o, first := range l.table.distinctLeaseChunks() {
		if !l.matches(o.Scope.Namespace) {
			continue
		}
		scope := l.scopes[o.Scope]
		for i := first; i < o.numChunks(); i++ {
			if !scope.pinned[string(o.hash(i))] {
				l.listChunk(scope, o.hash(i))
			}
		}
	}
}

// listChunk lists a chunk with each world size of a scope, unless another scope has done so.
func (l *keyLister) listChunk(scope listedScope, hash []byte) {
	for _, size := range scope.sizes {
		if size.listed[string(hash)] {
			continue
		}
		if size.listed != nil {
			size.listed[string(hash)] = true
		}
		l.listKeys(&size.PinScope, hash)
	}
}

// listKeys lists the key of each rank of a chunk, except for those of legacy pins.
func (l *keyLister) listKeys(sized *PinScope, hash []byte) {
	mayRepeat := len(l.legacyKeys) > 0
	if !mayRepeat && l.skipItems(sized.World) {
		return
	}
	for key := range sized.Keys(hash) {
		if mayRepeat && l.legacyKeys[key.Name()] {
			continue
		}
		if l.countItem() {
			l.page = append(l.page, Pin{Key: key})
		}
	}
}

// addObjectPins adds the counts and leases of objects to the keys of a page.
func addObjectPins(page []Pin, objects *orderedMap[pinKey, PinObject]) {
	rows := map[PinScope]map[string][]*Pin{} // scope -> hash -> keys on the page
	for i := range page {
		pin := &page[i]
		for _, world := range slices.AppendSeq([]int{AnyWorld}, worldsOf(pin.Rank)) {
			scope := PinScope{Namespace: pin.Namespace(), World: world}
			if rows[scope] == nil {
				rows[scope] = map[string][]*Pin{}
			}
			rows[scope][string(pin.Hash)] = append(rows[scope][string(pin.Hash)], pin)
		}
	}
	if len(rows) == 0 {
		return
	}
	for o := range objects.each() {
		byHash := rows[*o.Scope]
		if byHash == nil {
			continue
		}
		for i := range o.numChunks() {
			for _, pin := range byHash[string(o.hash(i))] {
				if o.Until == 0 {
					pin.Count += o.count(i)
				}
				pin.Until = max(pin.Until, o.Until)
				pin.Renew = max(pin.Renew, o.Renew)
			}
		}
	}
}
