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

// Pin is the protection of one key in all object groups: a count and a lease. Below format level 4, pins are stored in
// this form. From level 4 on, requests create a PinObject, and the pins that are stored per key are called legacy pins.
type Pin struct {
	chunks.Key
	Count int64
	Lease
}

// ChangePins changes the legacy pins of keys. A change of +1 adds a count. A change of -1 ends a key's lease if it has
// one, and otherwise removes a count. A change of 0 removes all counts and the lease. A duplicate with the same random
// number once has no effect. ChangePins reports false, and changes nothing, if the result would exceed MaxPins.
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

// HasRoomForPins reports whether legacy pins for these keys would stay within MaxPins.
func (d *Directory) HasRoomForPins(keys []chunks.Key) bool {
	used, _ := d.PinUsage()
	if used+len(keys) <= MaxPins {
		return true
	}
	for _, k := range keys {
		if _, pinned := find(d, &d.pins, pinOf(k)); !pinned {
			used++
		}
	}
	return used <= MaxPins
}

// roomForPins is HasRoomForPins for a caller that holds mu. A repeated key counts once.
func (d *Directory) roomForPins(keys []chunks.Key) bool {
	more := map[chunks.Name]bool{}
	for _, k := range keys {
		if p := pinOf(k); !d.pins.has(p) {
			more[p] = true
		}
	}
	return d.pins.len()+d.pinTable.numKeys+len(more) <= MaxPins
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

// Pinned returns a key's pin count, or 0 if the key is not protected. All leases together count once. A pin covers the
// key in every object group.
//
// A pin that leaves out a deployment tag covers every value of that tag (see chunks.Tags.Selects). The exception keeps
// LMCache's behavior for its own counted pins: such a pin applies only to the key with exactly its tags, if that key
// existed when the pin was made and still exists.
//
// Cost: a few map lookups.
func (d *Directory) Pinned(k chunks.Key) (count int64) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.pins.len() == 0 && d.pinTable.numKeys == 0 {
		return 0
	}
	var buffer [4]chunks.Tags
	selectors := k.Tags.AppendSelectors(buffer[:0])
	leased := false
	for i, tags := range selectors {
		k.Tags = tags
		legacy, objects := d.legacyPin(k), d.pinTable.objectPins(&k)
		leased = leased || legacy.Until != 0 || objects.leases > 0
		count += legacy.Count + objects.pins
		if exact := legacy.Count + objects.exactPins; i > 0 && exact > 0 && d.isStored(k) {
			count -= exact
		}
	}
	if leased {
		count++
	}
	return count
}

// isStored reports whether any server holds a key, in any object group.
func (d *Directory) isStored(k chunks.Key) bool {
	table := d.Chunks()
	k.Group = 0
	return table.Find(k, new(chunks.Entry)) || len(table.Groups(k)) > 0
}
