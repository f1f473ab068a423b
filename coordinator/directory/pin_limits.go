package directory

import "github.com/kvctrl/kvctrl/internal/telemetry/limits"

// This file enforces the limits on pins. Below format level 5, all pins share MaxPins and MaxPinBytes. From then on,
// leases, pins without a TTL and legacy pins each have their own limits, and only legacy pins count ranks.

// fits reports whether the table stays within its limits if o replaces old, which may be nil. legacyKeys is the number
// of legacy pins.
func (t *pinTable) fits(o, old *PinObject, legacyKeys int) bool {
	if !t.level5 {
		return t.fitsSharedLimits(o, old, legacyKeys)
	}
	class := o.class()
	size := t.classBytes[class] + o.sizeBytes()
	if old != nil && old.class() == class {
		size -= old.sizeBytes()
	}
	if use := t.scopes[*o.Scope]; use == nil || use.objects[class] == 0 {
		size += o.Scope.sizeBytes()
	}
	switch {
	case size > MaxPinBytes:
		return false
	case class == classLease:
		return t.leaseFits(o, old)
	}
	return t.chunks.len()+t.unpinnedChunks(o) <= MaxPins
}

// fitsSharedLimits is fits below format level 5.
func (t *pinTable) fitsSharedLimits(o, old *PinObject, legacyKeys int) bool {
	size := t.sizeBytes + o.sizeBytes()
	if old != nil {
		size -= old.sizeBytes()
	}
	if t.scopes[*o.Scope] == nil {
		size += o.Scope.sizeBytes()
	}
	return size <= MaxPinBytes && t.numKeys+t.unpinnedChunks(o)*o.Scope.World+legacyKeys <= MaxPins
}

// unpinnedChunks returns the number of an object's chunks that have no entry in t.chunks.
func (t *pinTable) unpinnedChunks(o *PinObject) (n int) {
	for i := range o.numChunks() {
		if !t.chunks.has(chunkRef{scope: o.Scope, hash: string(o.hash(i))}) {
			n++
		}
	}
	return n
}

// limitedKeys returns the number of keys that leave less room for legacy pins. The caller holds d.mu.
func (d *Directory) limitedKeys() int {
	if d.pinTable.level5 {
		return d.legacyPins.len()
	}
	return d.legacyPins.len() + d.pinTable.numKeys
}

// pinLimitUsage returns the usage of the limits on pins that currently apply. The caller holds d.mu.
func (d *Directory) pinLimitUsage() []limits.Usage {
	pins := limits.Group{Effect: "new pins are rejected",
		Advice: "list the pins with kvctrld pins, and release those that are no longer needed"}
	leases := limits.Group{Effect: "new leases are rejected",
		Advice: "list the leases with kvctrld pins; have clients release finished sessions or use shorter TTLs"}
	t := &d.pinTable
	keys := pins.Usage("pinned_keys", "pinned keys", int64(d.limitedKeys()), MaxPins)
	if !t.level5 && t.objects.len() > 0 { // An empty table is the same at all levels.
		return []limits.Usage{keys, pins.Usage("pin_bytes", "pins and leases", t.sizeBytes, MaxPinBytes)}
	}
	return []limits.Usage{
		keys,
		pins.Usage("pin_bytes", "pins without a TTL", t.classBytes[classPermanent], MaxPinBytes),
		pins.Usage("pinned_chunks", "chunks pinned without a TTL", int64(t.chunks.len()), MaxPins),
		leases.Usage("leased_chunks", "leased chunks", int64(t.numLeased), maxLeasedChunks),
		leases.Usage("lease_bytes", "leases", t.classBytes[classLease], MaxPinBytes),
	}
}
