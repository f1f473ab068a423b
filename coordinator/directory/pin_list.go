package directory

import (
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// PinInfo describes a pin object or a group of legacy pins.
type PinInfo struct {
	ID     string
	Kind   PinKind
	Scope  PinScope     // World is 0 for a legacy group, and for a pin of every world size
	Prompt PromptDigest // zero for a legacy group
	Chunks int          // number of protected chunks
	Keys   int          // number of protected keys
	Count  int64        // highest pin count of a chunk; 0 for a lease
	Until  int64        // expiry in Unix seconds; 0 for a pin without a TTL
	Renew  int64        // TTL in seconds that a read restarts; 0 for no renewal

	CreatedAt registry.Micros // 0 if unknown
}

// info summarizes the pin object for listings.
func (o *PinObject) info() PinInfo {
	info := PinInfo{ID: o.ID, Kind: o.Kind, Scope: *o.Scope, Prompt: o.Prompt, Until: o.Until, Renew: o.Renew,
		CreatedAt: o.CreatedAt}
	switch {
	case o.Kind == PinCounted:
		for _, count := range o.Counts {
			info.Chunks += int(min(count, 1))
			info.Count = max(info.Count, count)
		}
	case o.Until == 0:
		info.Chunks = o.numChunks()
		info.Count = 1
	default:
		info.Chunks = o.numChunks()
	}
	info.Keys = info.Chunks * o.Scope.keysPerChunk()
	return info
}

// PinByID returns the pin object or legacy group with an ID. It finds nothing if several tenants use the ID.
func (d *Directory) PinByID(id string) (PinInfo, bool) {
	pin, status := d.FindPin(id, nil)
	return pin, status == PinOK
}

// FindPin returns a tenant's pin object or legacy group with an ID. If tenant is nil, the pin may belong to any tenant.
// The status is PinOK, PinNotFound, or PinConflict if tenant is nil and several tenants use the ID.
func (d *Directory) FindPin(id string, tenant *string) (PinInfo, PinStatus) {
	d.mu.RLock()
	o, ambiguous := d.pinTable.find(id, tenant)
	d.mu.RUnlock()
	switch {
	case ambiguous:
		return PinInfo{}, PinConflict
	case o != nil:
		return o.info(), PinOK
	case strings.HasPrefix(id, legacyPrefix):
		for _, group := range legacyGroups(captureMap(d, &d.legacyPins)) {
			if group.ID == id && (tenant == nil || *tenant == group.Scope.Salt) {
				return group, PinOK
			}
		}
	}
	return PinInfo{}, PinNotFound
}

// pinPage filters a list of pins by model and tenant, and selects one page of the matching items.
type pinPage struct {
	model, salt   string // "" matches any
	offset, limit int
	total         int // matching items so far
}

// matches reports whether a space passes the model and tenant filters.
func (p *pinPage) matches(s chunks.Namespace) bool {
	return (p.model == "" || s.Model == p.model) && (p.salt == "" || s.Salt == p.salt)
}

// countItem counts a matching item, and reports whether the item is on the page.
func (p *pinPage) countItem() bool {
	p.total++
	return p.total > p.offset && p.total-p.offset <= p.limit
}

// skipItems counts n matching items if none of them is on the page, and reports whether it has.
func (p *pinPage) skipItems(n int) bool {
	skip := p.total+n <= p.offset || p.total-p.offset >= p.limit
	if skip {
		p.total += n
	}
	return skip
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
		if pager.matches(group.Scope.Namespace) && pager.countItem() {
			page = append(page, group)
		}
	}
	for o := range table.objects.each() {
		if pager.matches(o.Scope.Namespace) && pager.countItem() {
			page = append(page, o.info())
		}
	}
	return pager.total, page
}

// PinUsage returns the number of pinned keys and the size of the pin objects. A key counts once for each index that
// protects it: that of legacy pins, that of pin objects and, from format level 5 on, that of leases.
func (d *Directory) PinUsage() (keys int, bytes int64) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	t := &d.pinTable
	keys = d.legacyPins.len() + t.numKeys
	for _, use := range t.scopes {
		keys += len(use.leased) * use.scope.keysPerChunk()
	}
	return keys, t.sizeBytes
}
