package chunks

import (
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// place is what makes two placements of a key the same one. Without a tier, it is their owner: an MP
// server, or a shared pool.
type place struct {
	instance, backend string
	tier              Tier
	shared            bool
}

func (h *Holder) place() place {
	if h.Shared {
		return place{"", h.Backend, h.Tier, true}
	}
	return place{h.Instance, h.Backend, h.Tier, false}
}

func (h *Holder) owner() place {
	if h.Shared {
		return place{backend: h.Backend, shared: true}
	}
	return place{instance: h.Instance}
}

// held is what there is of a holder.
type held struct {
	*Holder // a copy that readers may keep
	digest  uint64
	usage   map[uint32]*usage // by family
	family  uint32            // whose usage was changed last
	last    *usage
}

// usage is what a holder keeps of a family.
type usage struct {
	total
	ranks [16]int32 // how many records name each
}

type total struct{ keys, bytes int64 }

// mark is what is needed of a holder again and again.
type mark struct {
	place, owner uint32
	tier         Tier
	hidden       bool
	dropped      bool
}

func (t *Table) visible(holder uint32) bool {
	m := &t.marks[holder]
	return !m.hidden && !m.dropped
}

// holder returns a holder's number.
func (t *Table) holder(h Holder) uint32 {
	n, created := t.holders.number(h)
	if !created {
		return n
	}
	if n >= rows.MaxHolders {
		panic("bug: more than 4 million holders have placements")
	}
	t.holders.all[n].of = held{Holder: &h, usage: map[uint32]*usage{}}
	if int(n) == len(t.marks) {
		t.marks = append(t.marks, mark{})
	}
	m := mark{place: t.places.use(h.place()), owner: t.places.use(h.owner()), tier: h.Tier}
	m.hidden = h.Tier == L1 && !h.Shared && t.hidden[h.Instance]
	if t.marks[n] = m; !h.Shared {
		own := &t.places.all[m.owner].of
		*own = append(*own, n)
	}
	return n
}

// store counts more that is stored of a family, or less, and of its layout.
func (t *Table) store(f *familyInfo, keys, bytes int64) {
	t.live.keys += keys
	change := count(&f.stored.keys, keys)
	t.live.families += change
	t.liveNameBytes += change * f.nameBytes
	f.stored.bytes += bytes
	f.layout.stored.keys += keys
	f.layout.stored.bytes += bytes
	if f.isAdapter {
		f.layout.adapterKeys += keys
	}
	if f.variant != nil {
		f.variant.keys += keys
	}
}

// account notes that a record has other ranks than before.
func (t *Table) account(family uint32, sum uint64, x rows.Record, before, now uint16) {
	h, f, size := &t.holders.all[x.Holder()].of, &t.families.all[family].of, t.sizes.all[x.Size()].key
	h.digest += share(sum, size, now) - share(sum, size, before)
	if h.family != family {
		if h.family, h.last = family, h.usage[family]; h.last == nil {
			h.last = &usage{}
			h.usage[family] = h.last
		}
	}
	t.noteRanks(f.layout, h.last, now&^before, 1)
	t.noteRanks(f.layout, h.last, before&^now, -1)
	keys := int64(bits.OnesCount16(now) - bits.OnesCount16(before))
	t.store(f, keys, keys*size)
	h.last.bytes += keys * size
	first := count(&h.last.keys, keys)
	if first != 0 && len(h.usage) == 1 { // it has begun, or ceased, to have anything
		t.live.holders += first
		t.liveNameBytes += first * h.Holder.nameBytes()
	}
	if first < 0 {
		delete(h.usage, family)
		h.family, h.last = 0, nil
	}
}

// count adds to a number. It returns 1 if that was 0, -1 if it is 0 now, and else 0.
func count[N int | int32 | int64](n *N, more N) int {
	was := *n
	switch *n += more; {
	case was == 0 && more != 0:
		return 1
	case was != 0 && *n == 0:
		return -1
	}
	return 0
}

// Hide makes what an instance holds in L1 absent, until Show or Drop.
func (t *Table) Hide(instance string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.hide(instance, true)
}

// Show is the reverse of Hide.
func (t *Table) Show(instance string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.hide(instance, false)
}

func (t *Table) hide(instance string, hidden bool) {
	if t.hidden[instance] == hidden {
		return
	}
	if t.hidden[instance] = true; !hidden {
		delete(t.hidden, instance)
	}
	for _, n := range t.ownedBy(instance) {
		t.marks[n].hidden = hidden && t.marks[n].tier == L1
	}
	t.dimmed++
}

// ownedBy returns the holders that an instance has for itself.
func (t *Table) ownedBy(instance string) []uint32 {
	own := t.places.all[t.places.of[place{instance: instance}]].of
	return slices.DeleteFunc(slices.Clone(own), func(n uint32) bool { return t.marks[n].dropped })
}

// Owns reports whether an instance holds anything in L1, or in L2 of its own.
func (t *Table) Owns(instance string) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.ContainsFunc(t.ownedBy(instance), func(n uint32) bool { return len(t.holders.all[n].of.usage) > 0 })
}

// Drop forgets what an instance holds in L1, hidden or not. Sweep clears it.
func (t *Table) Drop(instance string) { t.drop(instance, false) }

// Forget is Drop, and forgets what is in the instance's own L2, too.
func (t *Table) Forget(instance string) { t.drop(instance, true) }

func (t *Table) drop(instance string, everything bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.hide(instance, false)
	for _, n := range t.ownedBy(instance) {
		if !everything && t.marks[n].tier != L1 {
			continue
		}
		x := &t.holders.all[n]
		for family, u := range x.of.usage {
			f := &t.families.all[family].of
			t.store(f, -u.keys, -u.bytes)
			for rank, records := range u.ranks {
				if records != 0 {
					t.noteRanks(f.layout, u, 1<<rank, -records)
				}
			}
		}
		if len(x.of.usage) > 0 {
			t.live.holders--
			t.liveNameBytes -= x.of.Holder.nameBytes()
		}
		x.of = held{Holder: x.of.Holder}
		delete(t.holders.of, x.key)
		t.marks[n].dropped = true
		t.dead += x.users
		t.dimmed++
	}
}

// Dimmed changes when chunks come or go that no Watch notes, because all that an instance holds in
// L1 was hidden, shown or dropped, or because engines store other parts of a model's chunks than before.
func (t *Table) Dimmed() uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.dimmed
}

// Sweep clears up to n rows of what was dropped, or all if that is very much, and of old minutes. It
// changes no answer. It waits for the end of snapshots, for which it would have to save what it clears.
func (t *Table) Sweep(n int) {
	if t.crowded() {
		n = int(t.rows.End())
	}
	for ; n > 0; n -= 256 {
		t.mu.Lock()
		if t.dead == 0 && t.toAge == 0 || len(t.snapshots) > 0 {
			t.mu.Unlock()
			return
		}
		for range min(n, 256) {
			if t.swept++; t.swept >= t.rows.End() {
				t.swept = 1
			}
			t.toAge = max(t.toAge, 1) - 1
			if r := t.rows.At(t.swept); r.Family != 0 && t.clean(t.swept) && t.age(r, t.agedAt) > MaxWindow {
				r.SetMinute(0)
			}
		}
		t.freeIdle()
		t.mu.Unlock()
	}
}
