package mpfsm

import (
	"iter"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file has the entries that pin and lease individual keys. Format level 4 adds pin objects (entry_pins.go).

const (
	// MaxPinned is the maximum number of keys in an entry from EncodePins.
	MaxPinned = 5_000
)

// changeKeyPins is the entry that changes the pin counts of keys.
type changeKeyPins struct {
	idempotencyKey uint64
	change         int64 // +1, -1, or 0 to remove all pins
	families       []chunks.Family
	runs           []chunks.Run
}

// EncodePins returns the entry that increments (change +1), decrements (-1) or resets (0) the pin count of each key.
// idempotencyKey is a random number that identifies duplicates of the entry. The object groups of the keys are ignored.
// The entry must not exceed fsm.MaxEntry, which is enough for MaxPinned keys of one model and tenant.
func EncodePins(idempotencyKey uint64, keys []chunks.Key, change int) []byte {
	p := changeKeyPins{idempotencyKey: idempotencyKey, change: int64(change)}
	p.families, p.runs = Runs(keys, make([]int64, len(keys)))
	return encode(TypePins, oldestVersionFor(directory.Batch{Families: p.families}), &p)
}

// SplitPinKeys divides keys into parts that each fit into an entry from EncodePins. A part is valid only until the next
// one is yielded.
func SplitPinKeys(keys iter.Seq[chunks.Key]) iter.Seq[[]chunks.Key] {
	const maxNameBytes = 256 << 10
	return func(yield func([]chunks.Key) bool) {
		var part []chunks.Key
		families := map[chunks.Family]bool{}
		nameBytes := 0
		for key := range keys {
			part = append(part, key)
			if family, _ := key.Family(); !families[family] {
				families[family] = true
				nameBytes += len(key.Model) + len(key.Salt) + len(key.Tags)
			}
			if len(part) == MaxPinned || nameBytes >= maxNameBytes {
				if !yield(part) {
					return
				}
				part, nameBytes = part[:0], 0
				clear(families)
			}
		}
		if len(part) > 0 {
			yield(part)
		}
	}
}

// DecodePins decodes the result of an entry from EncodePins. The error is ErrFull if the entry changed nothing because
// it would exceed the limit on pinned keys.
func DecodePins(result any) error {
	_, err := decodeChanged(result)
	return err
}

func (p *changeKeyPins) fields(f *codec.Fields) {
	f.Fixed(&p.idempotencyKey)
	f.Int(&p.change)
	f.Require(-1 <= p.change && p.change <= 1, "pins changed by %d", p.change)
	keysFields(f, directory.Delete, &p.families, &p.runs)
}

func (p *changeKeyPins) apply(d *directory.Directory) fsm.PlaneResult {
	done := d.ChangePins(p.idempotencyKey, keysOf(p.families, p.runs), int(p.change))
	return encodeResult(changed{full: !done}, changedFields)
}

// leaseKeys is the entry that pins keys with a TTL.
type leaseKeys struct {
	idempotencyKey uint64
	directory.Lease
	maxTenantBytes int64 // limit on the tenant's total leased bytes, or directory.NoQuota
	families       []chunks.Family
	runs           []chunks.Run
}

// EncodeLease returns the entry that pins keys of one tenant until terms.Until. The entry changes nothing if the
// tenant's leases would then exceed maxTenantBytes, which may be directory.NoQuota. idempotencyKey is a random number
// that identifies duplicates of the entry.
func EncodeLease(idempotencyKey uint64, keys []chunks.Key, terms directory.Lease, maxTenantBytes int64) []byte {
	l := leaseKeys{idempotencyKey: idempotencyKey, Lease: terms, maxTenantBytes: maxTenantBytes}
	l.families, l.runs = Runs(keys, make([]int64, len(keys)))
	return encode(TypeLease, version2, &l)
}

// DecodeLeased decodes the result of an entry from EncodeLease.
func DecodeLeased(result any) (directory.LeaseResult, error) {
	return decodeResult(result, leasedFields)
}

func (l *leaseKeys) fields(f *codec.Fields) {
	f.Fixed(&l.idempotencyKey)
	f.Count("end", &l.Until)
	f.Count("renewal", &l.Renew)
	quotaBytesFields(f, &l.maxTenantBytes)
	keysFields(f, directory.Delete, &l.families, &l.runs)
}

func (l *leaseKeys) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.Lease(l.idempotencyKey, keysOf(l.families, l.runs), l.Lease, l.maxTenantBytes), leasedFields)
}

// leasedFields encodes or decodes the result of a lease entry.
func leasedFields(f *codec.Fields, l *directory.LeaseResult) {
	f.Bool(&l.Full)
	f.Int(&l.Until, &l.Bytes)
}
