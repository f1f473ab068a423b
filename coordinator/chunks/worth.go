package chunks

import (
	"cmp"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// MaxWindow is for how many minutes a table can tell whether a chunk was stored or read since, in whichever tier. A row
// has the last such minute, but the numbers come again after eleven days, so Sweep clears old ones.
const (
	MaxWindow = 7 * day
	day       = 24 * 60
)

// SetMinute tells when the chunks of the next calls are stored or read, in minutes since 1970; 0: nobody knows. Only
// the writer may call it.
func (t *Table) SetMinute(now int64) {
	if t.minute = 0; now <= 0 {
		return
	}
	t.minute = uint16(now%rows.MaxMinute) + 1
	if t.since == 0 {
		t.mu.Lock()
		t.since = now
		t.mu.Unlock()
	}
	if away := now - t.agedAt; away >= day || away <= -day { // clocks can be set back
		t.agedAt, t.toAge = now, t.rows.End()-1
	}
}

// use notes that a chunk is stored or read.
func (t *Table) use(r *rows.Row) {
	if t.minute != 0 {
		r.SetMinute(t.minute)
	}
}

// age returns for how many minutes a chunk was not used. If nobody knows: since the table knows minutes.
func (t *Table) age(r *rows.Row, now int64) int64 {
	switch m := int64(r.Minute()); {
	case m != 0: // by a clock that may be up to a day ahead
		return (now+day-m+1)%rows.MaxMinute - day
	case t.since != 0:
		return now - t.since
	}
	return 0
}

// Share is how many bytes a server has, and of how many nobody else has a copy.
type Share struct{ Used, Only int64 }

// Worth are a server's shares of each tier, and of both together at 0. What lies twice in one counts once.
type Worth [3]Share

// appraisal finds out what servers and shared pools have of each chunk.
type appraisal struct {
	*Table
	servers map[string]bool
	owners  []owner // by the numbers of their places
	last    rows.Row
	having  []uint32 // the owners that have any of the last row
}

// owner is a server or a shared pool.
type owner struct {
	instance    string // "" for a pool
	known, gone bool
	ranks       [3]uint16 // that it has of the last row: anywhere, in L1 and in L2
	size        [3]int64  // of each; of different ones the largest
	only        int64     // ranks that nobody else has
	share       Worth     // of the row
	worth       Worth     // of all rows
}

// Worth returns what each of some servers has of the chunks that were used within a window, both in minutes. A shared
// pool counts as somebody else, and any other server as gone. It reads all rows, but the writer goes on.
func (t *Table) Worth(servers map[string]bool, now, window int64) map[string]Worth {
	a := t.appraise(servers, now, window, func(a *appraisal, _ uint32, _ *rows.Row) {
		for _, n := range a.having {
			for tier, share := range a.owners[n].share {
				a.owners[n].worth[tier].Used += share.Used
				a.owners[n].worth[tier].Only += share.Only
			}
		}
	})
	all := make(map[string]Worth, len(servers))
	for id := range servers {
		all[id] = Worth{}
	}
	for i := range a.owners { // by now, their numbers may be those of others
		if o := &a.owners[i]; servers[o.instance] {
			all[o.instance] = o.worth
		}
	}
	return all
}

// appraise calls do, under the lock, for each row that was used within the window, when it is known who has it.
func (t *Table) appraise(servers map[string]bool, now, window int64,
	do func(a *appraisal, n uint32, r *rows.Row)) *appraisal {
	hold := &Snapshot{table: t} // of no rows: until its release, no number gets another meaning
	t.mu.Lock()
	t.snapshots = append(t.snapshots, hold)
	t.mu.Unlock()
	defer hold.Release()

	a := &appraisal{Table: t, servers: servers}
	t.scan(nil, func(n uint32, r *rows.Row, _ uint16) {
		if t.age(r, now) > window {
			return
		}
		if !r.Like(&a.last) { // chunks that were stored together are alike
			a.last = *r
			a.divide(t.rows.Records(r))
		}
		do(a, n, r)
	}, always)
	return a
}

// divide finds out who has what of a row.
func (a *appraisal) divide(all []rows.Record) {
	for _, n := range a.having {
		o := &a.owners[n]
		*o = owner{instance: o.instance, known: o.known, gone: o.gone, worth: o.worth}
	}
	a.having = a.having[:0]
	a.owners = append(a.owners, make([]owner, len(a.places.all)-len(a.owners))...)
	for _, x := range all {
		m := &a.marks[x.Holder()]
		o := &a.owners[m.owner]
		if !o.known {
			key := &a.places.all[m.owner].key
			o.instance, o.known, o.gone = key.instance, true, !key.shared && !a.servers[key.instance]
		}
		if o.gone || !a.visible(x.Holder()) {
			continue
		}
		if o.ranks[0] == 0 {
			a.having = append(a.having, m.owner)
		}
		for _, tier := range [...]Tier{0, m.tier} {
			o.ranks[tier] |= x.Ranks()
			o.size[tier] = max(o.size[tier], a.sizes.all[x.Size()].key)
		}
	}
	once, twice := uint16(0), uint16(0) // the ranks that somebody has, and those that several have
	for _, n := range a.having {
		ranks := a.owners[n].ranks[0]
		once, twice = once|ranks, twice|once&ranks
	}
	for _, n := range a.having {
		o := &a.owners[n]
		for tier, ranks := range o.ranks {
			used, only := int64(bits.OnesCount16(ranks)), int64(bits.OnesCount16(ranks&^twice))
			o.share[tier] = Share{used * o.size[tier], only * o.size[tier]}
		}
		o.only = int64(bits.OnesCount16(o.ranks[0] &^ twice))
	}
}

// Wanted is a part of a chunk that should be somewhere else, too: up to 16 ranks of one group.
type Wanted struct {
	Family
	Hash   string
	Idle   int64 // for how many minutes it was not used
	Keys   int64
	Bytes  int64
	OnDisk bool // of what only one server has, not all is in its memory
}

// Shortage is what is wanted of the chunks that were used within a window, and how much that is in all.
type Shortage struct {
	Wanted      []Wanted // the most used first, and of these the last used
	Keys, Bytes int64
	More        bool // there are others, from Next on
	Next        Rank
}

// Rank is a place in that order. The zero value is its beginning.
type Rank struct {
	accesses uint32 // fewer than all: the complement
	age      int64
	row      uint32
}

func (r Rank) compare(other Rank) int {
	return cmp.Or(cmp.Compare(r.accesses, other.accesses), cmp.Compare(r.age, other.age), cmp.Compare(r.row, other.row))
}

// Look says of which chunks something is wanted: by the rules of Worth, those that were used within the window until
// now, both in minutes, and of them at most so many parts from a place on.
type Look struct {
	Servers     map[string]bool
	Now, Window int64
	From        Rank
	Most        int
}

// ranked is a row that is wanted.
type ranked struct {
	Rank
	keys, bytes int64
	onDisk      bool
}

// Wanted returns what only one server has, for others to copy before it leaves; else what others have, and it has
// nothing of in its memory.
func (t *Table) Wanted(server string, leaves bool, l Look) (s Shortage) {
	found, nothing := smallest[ranked]{n: l.Most, compare: func(a, b ranked) int { return a.compare(b.Rank) }}, &owner{}
	t.appraise(l.Servers, l.Now, l.Window, func(a *appraisal, n uint32, r *rows.Row) {
		o, w := nothing, ranked{Rank: Rank{^r.Accesses, t.age(r, l.Now), n}}
		if at := t.places.of[place{instance: server}]; int(at) < len(a.owners) { // else it has just come
			o = &a.owners[at]
		}
		if leaves {
			w.keys, w.bytes, w.onDisk = o.only, o.share[0].Only, o.ranks[0] != o.ranks[L1]
		} else if o.ranks[L1] == 0 {
			for _, other := range a.having {
				w.keys, w.bytes = 1, max(w.bytes, a.owners[other].share[0].Used)
			}
		}
		if s.Keys, s.Bytes = s.Keys+w.keys, s.Bytes+w.bytes; w.keys > 0 && w.compare(l.From) > 0 {
			found.add(w)
		}
	})
	all := found.sorted()
	s.More = len(all) == l.Most
	for some := range slices.Chunk(all, 1024) {
		t.mu.RLock()
		for _, w := range some {
			s.Next = w.Rank
			if r := t.rows.At(w.row); r.Family != 0 { // it may have gone by now
				f, hash := t.families.all[r.Family].key, t.appendHash(nil, r, t.long[w.row])
				s.Wanted = append(s.Wanted, Wanted{f, string(hash), w.age, w.keys, w.bytes, w.onDisk})
			}
		}
		t.mu.RUnlock()
	}
	return s
}
