package directory

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math/bits"
	"reflect"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// Listing is a repair: the leader compares a pool with what a server lists.
type Listing struct {
	// Term is the leader's, and Number counts its repairs. A newer one ends an older one.
	Term, Number uint64
	Pool
	Seen    uint64 // the newest loss as it began
	Changed int64  // how many chunks events have changed since
	Filter  []byte // those chunks, and a few others; nil if the repair has ended
}

// Healing is what is known of losses in L2, and what was done about them.
type Healing struct {
	Losses                  uint64 // so far
	Repairs, Added, Removed uint64 // repairs that were completed, and the keys that all have changed
	Listing                 Listing
}

// Step is what an entry of a repair does.
type Step uint8

const (
	Begin      Step = 1
	Add        Step = 2 // keys that are listed and unknown
	Remove     Step = 3 // keys that are known and not listed
	Complete   Step = 4 // everything was compared
	Abandon    Step = 5
	Unlistable Step = 6 // the pool cannot be listed; needs no repair to have begun
)

// Repair is an entry of a repair.
type Repair struct {
	Term, Number uint64
	Pool
	Step Step
	Bits uint8 // to Begin: the Filter has 2 to the power of so many bits, see FilterBits
	// To Add and Remove: which server lists the pool, if it is shared, and keys.
	Server   string
	Families []chunks.Family
	Runs     []chunks.Run
}

// Repaired is the result of a Repair.
type Repaired struct {
	Active bool // the repair goes on; else a newer one has begun, or it has ended
	// Corrected are keys that were added or removed, and Spared those that were left alone,
	// because events have changed their chunks since the repair began, or may have.
	Corrected, Spared int64
	Changed           int64 // as in Listing
}

// recordChangedChunks adds the chunks that a batch stores or deletes to the filter, if their pool is being repaired.
func (d *Directory) recordChangedChunks(b *Batch) {
	l := &d.healing.Listing
	if l.Filter == nil || !l.holds(&b.Holder) || b.Type != Store && b.Type != Delete {
		return
	}
	for i := range b.Runs {
		r := &b.Runs[i]
		width := b.Families[r.Family].Width
		for hashes := r.Hashes; len(hashes) >= max(width, 1); hashes = hashes[width:] {
			if l.changed(hashes[:width]) {
				continue
			}
			for _, bit := range l.bits(hashes[:width]) {
				l.Filter[bit/8] |= 1 << (bit % 8)
			}
			l.Changed++
		}
	}
	if l.Changed > int64(len(l.Filter))*8/bitsEach {
		l.Filter = nil // it tells too little by now
	}
}

const (
	minFilter, maxFilter = 21, 27 // 256 KiB, 16 MiB
	// bitsEach is how many bits of a filter there must be for each changed chunk. With fewer, it
	// takes more than one chunk of a thousand for changed that is not.
	bitsEach = 20
)

// FilterBits returns the Bits for a pool in a table with so many keys. Listing more takes longer,
// and more changes meanwhile: the filter has room for most keys.
func FilterBits(keys int64) uint8 {
	return uint8(min(max(bits.Len64(uint64(keys)*bitsEach), minFilter), maxFilter))
}

// Check reports whether a Repair can be applied.
func (r *Repair) Check() error {
	if r.Step == Begin && (r.Bits < minFilter || r.Bits > maxFilter) {
		return fmt.Errorf("a filter of 2^%d bits, want %d to %d", r.Bits, minFilter, maxFilter)
	}
	return nil
}

// bits returns the places of a chunk in the filter. They differ between repairs, so that a chunk
// that was taken for another one is not taken for it again.
func (l *Listing) bits(hash []byte) (at [4]uint32) {
	sum := l.Term<<32 ^ l.Number
	for len(hash) > 0 {
		var word [8]byte
		hash = hash[copy(word[:], hash):]
		hi, lo := bits.Mul64(sum^binary.LittleEndian.Uint64(word[:])^0xa0761d6478bd642f, 0xe7037ed1a0b428db)
		sum = hi ^ lo
	}
	for i := range at {
		at[i] = (uint32(sum) + uint32(i)*uint32(sum>>32|1)) & uint32(len(l.Filter)*8-1)
	}
	return at
}

func (l *Listing) changed(hash []byte) bool {
	for _, bit := range l.bits(hash) {
		if l.Filter[bit/8]&(1<<(bit%8)) == 0 {
			return false
		}
	}
	return true
}

// Repair applies an entry of a repair.
func (d *Directory) Repair(r *Repair) (out Repaired) {
	d.mu.Lock()
	defer d.mu.Unlock()
	l := &d.healing.Listing
	loss, lost := d.losses.get(r.Pool)
	if r.Step == Unlistable {
		switch {
		case !lost:
		case loss.Certain:
			d.losses.change(r.Pool).Unlistable = true
		default:
			d.losses.remove(r.Pool)
		}
		return out
	}
	newer := r.Term > l.Term || r.Term == l.Term && r.Number > l.Number
	if r.Step == Begin && newer && lost {
		*l = Listing{Term: r.Term, Number: r.Number, Pool: r.Pool, Seen: d.healing.Losses,
			Filter: make([]byte, 1<<r.Bits/8)}
	}
	if l.Filter == nil || l.Term != r.Term || l.Number != r.Number || l.Pool != r.Pool {
		return out
	}
	switch r.Step {
	case Add, Remove:
		out = d.correct(r)
	case Complete:
		d.healing.Repairs++
		if lost && loss.Last <= l.Seen {
			d.losses.remove(r.Pool)
		}
		l.Filter = nil
	case Abandon:
		l.Filter = nil
	}
	out.Active, out.Changed = l.Filter != nil, l.Changed
	return out
}

// correct adds or removes keys, except for those whose chunks events have changed.
func (d *Directory) correct(r *Repair) (out Repaired) {
	var found chunks.Entry
	var wrong []chunks.Run // one key in each
	for key, alone := range chunks.Keys(r.Families, r.Runs) {
		switch known := r.Has(d.Chunks(), key, &found); {
		case known == (r.Step == Add), r.Step == Add && r.Elsewhere(&found):
		case d.healing.Listing.changed(key.Hash):
			out.Spared++
		default:
			wrong = append(wrong, alone)
		}
	}
	n, h := len(wrong), r.Holder()
	h.Instance = cmp.Or(r.Instance, r.Server)
	if c, ok := d.streams.get(h.Instance); ok {
		h.Incarnation = max(c.Incarnation, 0)
	}
	switch {
	case r.Step == Remove:
		d.Chunks().Delete(h, r.Families, wrong)
		d.healing.Removed += uint64(n)
	case d.storeLimit(h, r.Families, wrong) != "":
		d.healing.Listing.Filter = nil // it cannot be completed
		return out
	default:
		d.Chunks().Store(h, r.Families, wrong)
		d.healing.Added += uint64(n)
	}
	out.Corrected = int64(n)
	return out
}

// Has reports whether a key is known in the pool. It fills in the key's entry.
func (p Pool) Has(t *chunks.Table, k chunks.Key, into *chunks.Entry) bool {
	there := func(at chunks.Placement) bool { return p.holds(&at.Holder) }
	return t.Find(k, into) && slices.ContainsFunc(into.Placements, there)
}

func (p Pool) holds(h *chunks.Holder) bool {
	return h.Tier == chunks.L2 && h.Shared == (p.Instance == "") && PoolOf(h) == p
}

// Elsewhere reports whether a key that is listed in a private pool is known in another one of the
// backend. Then it is not added: servers that were not told that they share a bucket list all of
// it, and each copy would count for the quota.
func (p Pool) Elsewhere(e *chunks.Entry) bool {
	return p.Instance != "" && slices.ContainsFunc(e.Placements, func(h chunks.Placement) bool {
		return h.Tier == chunks.L2 && h.Backend == p.Backend && (h.Shared || h.Instance != p.Instance)
	})
}

// Healing returns what was done about losses. The listing has no Filter, but Changed is more
// than -1 only while it goes on.
func (d *Directory) Healing() Healing {
	d.mu.RLock()
	defer d.mu.RUnlock()
	h := d.healing
	if h.Listing.Filter == nil {
		h.Listing.Changed = -1
	}
	h.Listing.Filter = nil
	return h
}

// Changed reports whether events have changed a chunk since the repair began that goes on, or may have.
func (d *Directory) Changed(hash []byte) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	l := &d.healing.Listing
	return l.Filter != nil && l.changed(hash)
}

func (h *Healing) untouched() bool { return reflect.ValueOf(*h).IsZero() }

func (h *Healing) check() error {
	n := len(h.Listing.Filter)
	if n != 0 && (bits.OnesCount(uint(n)) != 1 || n < 1<<minFilter/8 || n > 1<<maxFilter/8) {
		return fmt.Errorf("a repair with a filter of %d bytes", n)
	}
	return nil
}
