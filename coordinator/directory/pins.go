package directory

import (
	"bytes"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// MaxPins is how many keys can be pinned. It is part of the state's rules.
const MaxPins = 1_000_000

// maxOnce is how many changes of pins and settings are remembered, so that a repeat is told apart from a
// second change.
const maxOnce = 10_000

// Pin is a key that must stay: how often that was said, and until when at least. A pin holds in all groups.
type Pin struct {
	chunks.Key
	Count int64
	Lease
}

// ChangePins adds change to the pins of keys, but not below 0; 0 removes them, and leases. -1 ends a
// key's lease instead, if it has one. The same once again changes nothing. It reports false, and changes
// nothing, if there would be more than MaxPins.
func (d *Directory) ChangePins(once uint64, keys []chunks.Key, change int) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if slices.Contains(d.once, once) {
		return true
	}
	if change > 0 && !d.roomForPins(keys) {
		return false
	}
	d.remember(once)
	for _, k := range keys {
		p := d.pin(k)
		switch {
		case change == 0:
			p.Count, p.Lease = 0, Lease{}
		case change < 0 && p.Until != 0:
			p.Lease = Lease{}
		default:
			p.Count = max(p.Count+int64(change), 0)
		}
		d.setPin(p)
	}
	return true
}

// Done reports whether the change with this random number was applied lately.
func (d *Directory) Done(once uint64) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return slices.Contains(d.once, once)
}

// SetDone notes that it is.
func (d *Directory) SetDone(once uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.remember(once)
}

func (d *Directory) remember(once uint64) {
	d.once = append(d.once[max(0, len(d.once)+1-maxOnce):], once)
}

// roomForPins reports whether there would be no more than MaxPins with these.
func (d *Directory) roomForPins(keys []chunks.Key) bool {
	more := map[chunks.Name]bool{}
	for _, k := range keys {
		if p := pinOf(k); !d.pins.has(p) {
			more[p] = true
		}
	}
	return d.pins.len()+len(more) <= MaxPins
}

// pin returns the pin of a key, which may keep nothing yet.
func (d *Directory) pin(k chunks.Key) Pin {
	if p, ok := d.pins.get(pinOf(k)); ok {
		return *p
	}
	k.Hash, k.Group = bytes.Clone(k.Hash), 0
	return Pin{Key: k}
}

// setPin changes what a pin keeps. One that keeps nothing any more is removed.
func (d *Directory) setPin(p Pin) {
	name := pinOf(p.Key)
	if old, ok := d.pins.get(name); ok {
		d.leases.remove(name, old.Lease)
	}
	if p.Count == 0 && p.Until == 0 {
		d.pins.remove(name)
		return
	}
	d.pins.set(name, p)
	d.leases.add(name, p.Lease)
}

// pinOf returns the name of a pin, which holds in all groups.
func pinOf(k chunks.Key) chunks.Name {
	k.Group = 0
	return k.Name()
}

// Pinned returns how often a key is pinned; a lease counts once. Its group does not matter.
func (d *Directory) Pinned(k chunks.Key) int64 {
	p, _ := find(d, &d.pins, pinOf(k))
	if p.Until != 0 {
		return p.Count + 1
	}
	return p.Count
}

// Pins returns a page of the pins of one model and tenant, or of all with "", in the order in
// which they were pinned first, and how many there are.
func (d *Directory) Pins(model, salt string, offset, limit int) (total int, page []Pin) {
	for p := range listed(d, &d.pins).each() {
		if model != "" && p.Model != model || salt != "" && p.Salt != salt {
			continue
		}
		if total >= offset && len(page) < limit {
			page = append(page, *p)
		}
		total++
	}
	return total, page
}
