package coordinator

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file has the entries that pin and lease individual keys. Format level 4 adds pin objects (entry_pins.go).

const (
	// MaxPinned is the maximum number of keys in an entry from EncodePins.
	MaxPinned = 5_000
	// MaxLeased is the maximum number of keys in an entry from EncodeLease. It is lower than MaxPinned because applying
	// the entry looks up the size of each key.
	MaxLeased = 1_000
)

// pins is the entry that changes the pin counts of keys.
type pins struct {
	idempotencyKey uint64
	change         int64 // +1, -1, or 0 to remove all pins
	families       []chunks.Family
	runs           []chunks.Run
}

// EncodePins returns the entry that increments (change +1), decrements (-1) or resets (0) the pin count of each key.
// idempotencyKey is a random number that identifies duplicates of the entry. The object groups of the keys are ignored.
// The entry must not exceed fsm.MaxEntry, which is enough for MaxPinned keys of one model and tenant.
func EncodePins(idempotencyKey uint64, keys []chunks.Key, change int) []byte {
	p := pins{idempotencyKey: idempotencyKey, change: int64(change)}
	p.families, p.runs = Runs(keys, make([]int64, len(keys)))
	return encode(TypePins, versionOf(directory.Batch{Families: p.families}), &p)
}

// DecodePins decodes the result of an entry from EncodePins. The error is ErrFull if the entry changed nothing because
// it would exceed the limit on pinned keys.
func DecodePins(result any) error {
	_, err := readChanged(result)
	return err
}

func (p *pins) fields(f *codec.Fields) {
	f.Fixed(&p.idempotencyKey)
	f.Int(&p.change)
	f.Require(-1 <= p.change && p.change <= 1, "pins changed by %d", p.change)
	keys(f, directory.Delete, &p.families, &p.runs)
}

func (p *pins) apply(d *directory.Directory) fsm.PlaneResult {
	done := d.ChangePins(p.idempotencyKey, keysOf(p.families, p.runs), int(p.change))
	return result(changed{full: !done}, changedFields)
}

// lease is the entry that pins keys with a TTL.
type lease struct {
	idempotencyKey uint64
	directory.Lease
	maxTenantBytes int64 // limit on the tenant's total leased bytes, or directory.None
	families       []chunks.Family
	runs           []chunks.Run
}

// EncodeLease returns the entry that pins keys of one tenant until terms.Until. The entry changes nothing if the
// tenant's leases would then exceed maxTenantBytes, which may be directory.None. idempotencyKey is a random number that
// identifies duplicates of the entry.
func EncodeLease(idempotencyKey uint64, keys []chunks.Key, terms directory.Lease, maxTenantBytes int64) []byte {
	l := lease{idempotencyKey: idempotencyKey, Lease: terms, maxTenantBytes: maxTenantBytes}
	l.families, l.runs = Runs(keys, make([]int64, len(keys)))
	return encode(TypeLease, version2, &l)
}

// DecodeLeased decodes the result of an entry from EncodeLease.
func DecodeLeased(result any) (directory.Leased, error) { return read(result, leased) }

func (l *lease) fields(f *codec.Fields) {
	f.Fixed(&l.idempotencyKey)
	f.Count("end", &l.Until)
	f.Count("renewal", &l.Renew)
	limit(f, &l.maxTenantBytes)
	keys(f, directory.Delete, &l.families, &l.runs)
}

func (l *lease) apply(d *directory.Directory) fsm.PlaneResult {
	return result(d.Lease(l.idempotencyKey, keysOf(l.families, l.runs), l.Lease, l.maxTenantBytes), leased)
}

// leased encodes or decodes the result of a lease entry.
func leased(f *codec.Fields, l *directory.Leased) {
	f.Bool(&l.Full)
	f.Int(&l.Until, &l.Bytes)
}
