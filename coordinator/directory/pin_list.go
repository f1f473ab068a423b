package directory

import (
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// PinInfo describes a pin object or a group of legacy pins.
type PinInfo struct {
	ID     string
	Kind   PinKind
	Scope  PinScope     // World is 0 for a legacy group
	Prompt PromptDigest // zero for a legacy group
	Chunks int          // number of protected chunks
	Keys   int          // number of protected keys
	Count  int64        // highest pin count of a chunk; 0 for a lease
	Until  int64        // expiry in Unix seconds; 0 for a pin without a TTL
	Renew  int64        // TTL in seconds that a read restarts; 0 for no renewal
}

// info summarizes the pin object for listings.
func (o *PinObject) info() PinInfo {
	info := PinInfo{ID: o.ID, Kind: o.Kind, Scope: *o.Scope, Prompt: o.Prompt, Until: o.Until, Renew: o.Renew}
	for i := range o.numChunks() {
		if o.count(i) > 0 {
			info.Chunks++
		}
		if o.Until == 0 {
			info.Count = max(info.Count, o.count(i))
		}
	}
	info.Keys = info.Chunks * o.Scope.World
	return info
}

// PinByID returns the pin object or legacy group with an ID.
func (d *Directory) PinByID(id string) (PinInfo, bool) {
	if o, ok := lookup(d, &d.pinTable.objects, id); ok {
		return o.info(), true
	}
	if strings.HasPrefix(id, legacyPrefix) {
		for _, group := range legacyGroups(captureMap(d, &d.legacyPins)) {
			if group.ID == id {
				return group, true
			}
		}
	}
	return PinInfo{}, false
}

// pinPage filters a list of pins by model and tenant, and selects one page of the matching items.
type pinPage struct {
	model, salt   string // "" matches any
	offset, limit int
	total         int // matching items so far
}

// matches reports whether a space passes the model and tenant filters.
func (p *pinPage) matches(s chunks.Space) bool {
	return (p.model == "" || s.Model == p.model) && (p.salt == "" || s.Salt == p.salt)
}

// countItem counts a matching item, and reports whether the item is on the page.
func (p *pinPage) countItem() bool {
	p.total++
	return p.total > p.offset && p.total-p.offset <= p.limit
}

// capturePins returns a consistent view of all pins that can be read without the lock.
func (d *Directory) capturePins() (legacy orderedMap[chunks.Name, Pin], table pinTable) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.legacyPins.capture(), d.pinTable.capture()
}

// PinObjects returns a page of the legacy groups and pin objects, oldest first, and their total number. An empty model
// or salt matches any.
func (d *Directory) PinObjects(model, salt string, offset, limit int) (total int, page []PinInfo) {
	legacy, table := d.capturePins()
	pager := pinPage{model: model, salt: salt, offset: offset, limit: limit}
	for _, group := range legacyGroups(&legacy) {
		if pager.matches(group.Scope.Space) && pager.countItem() {
			page = append(page, group)
		}
	}
	for o := range table.objects.each() {
		if pager.matches(o.Scope.Space) && pager.countItem() {
			page = append(page, o.info())
		}
	}
	return pager.total, page
}

// Pins returns a page of the pinned keys in the order in which they were first pinned, and their total number. An empty
// model or salt matches any. A key's Count is the sum of its pins without a TTL, and its Lease is the latest to expire.
func (d *Directory) Pins(model, salt string, offset, limit int) (total int, page []Pin) {
	legacy, table := d.capturePins()
	pager := pinPage{model: model, salt: salt, offset: offset, limit: limit}
	listedAsLegacy := map[chunks.Name]bool{}
	for pin := range legacy.each() {
		if !pager.matches(pin.Space()) {
			continue
		}
		if len(table.chunks.slots) > 0 {
			listedAsLegacy[pin.Name()] = true
		}
		if pager.countItem() {
			page = append(page, *pin)
		}
	}
	for chunk := range table.chunks.each() {
		if !pager.matches(chunk.Scope.Space) {
			continue
		}
		for key := range chunk.Scope.Keys([]byte(chunk.Hash)) {
			if (len(listedAsLegacy) == 0 || !listedAsLegacy[key.Name()]) && pager.countItem() {
				page = append(page, Pin{Key: key})
			}
		}
	}
	addObjectPins(page, &table.objects)
	return pager.total, page
}

// addObjectPins adds the counts and leases of objects to the keys of a page.
func addObjectPins(page []Pin, objects *orderedMap[string, PinObject]) {
	rows := map[PinScope]map[string][]*Pin{} // scope -> hash -> keys on the page
	for i := range page {
		pin := &page[i]
		for world := range worldsOf(pin.Rank) {
			scope := PinScope{Space: pin.Space(), World: world}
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

// PinUsage returns the number of pinned keys and the size of the pin objects, which MaxPins and MaxPinBytes limit.
func (d *Directory) PinUsage() (keys int, bytes int64) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.legacyPins.len() + d.pinTable.numKeys, d.pinTable.sizeBytes
}
