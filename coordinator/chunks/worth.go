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

// Share is how many bytes a server holds (Used), and how many of them have no confirmed copy elsewhere (Only).
type Share struct{ Used, Only int64 }

// Worth holds a server's shares of each tier, and of both tiers together at index 0. A chunk that the server
// holds twice counts once.
type Worth [3]Share

// appraisal computes, row by row, what each server and shared pool holds of a chunk.
type appraisal struct {
	*Table
	scope  Scope
	owners []owner  // indexed by the numbers of their places
	last   rows.Row // the row for which owners was computed
	having []uint32 // the owners that hold any rank of that row
}

// owner is a server or a shared pool.
type owner struct {
	instance string // "" for a pool
	known    bool   // instance, gone and trust are set
	gone     bool   // a server that is not in the scope
	trust    Trust
	worth    Worth // sum over all rows

	// The following fields describe the current row. The arrays are indexed by tier, with 0 for any tier.
	ranks [3]uint16
	size  [3]int64 // bytes per rank; the largest if they differ
	only  int64    // number of ranks without a confirmed copy elsewhere
	share Worth
}

func (o *owner) isPool() bool { return o.instance == "" }

// confirmedRanks returns the ranks of the current row that count as confirmed copies.
func (o *owner) confirmedRanks() (ranks uint16) {
	if o.trust.L1 {
		ranks |= o.ranks[L1]
	}
	if o.trust.L2 {
		ranks |= o.ranks[L2]
	}
	return ranks
}

// Worth is WorthIn for a scope in which every copy of the given servers, and of all shared pools, counts as
// confirmed. now and window are in minutes.
func (t *Table) Worth(servers map[string]bool, now, window int64) map[string]Worth {
	return t.WorthIn(trustingScope(servers, now, window))
}

func trustingScope(servers map[string]bool, nowMinute, windowMinutes int64) Scope {
	scope := Scope{Servers: map[string]Trust{}, NowMinute: nowMinute, WindowMinutes: windowMinutes}
	for id, present := range servers {
		if present {
			scope.Servers[id] = Trust{L1: true, L2: true}
		}
	}
	return scope
}

// WorthIn returns, by server ID, the worth of each server in a scope.
//
// Cost: it reads all rows, without blocking the writer for long.
func (t *Table) WorthIn(scope Scope) map[string]Worth {
	a := t.appraise(scope, func(a *appraisal, _ uint32, _ *rows.Row) {
		for _, n := range a.having {
			for tier, share := range a.owners[n].share {
				a.owners[n].worth[tier].Used += share.Used
				a.owners[n].worth[tier].Only += share.Only
			}
		}
	})
	all := make(map[string]Worth, len(scope.Servers))
	for id := range scope.Servers {
		all[id] = Worth{}
	}
	for i := range a.owners { // The table may have reused the owners' numbers by now.
		if o := &a.owners[i]; !o.isPool() && !o.gone {
			all[o.instance] = o.worth
		}
	}
	return all
}

// appraise calls do, under the table's lock, for each row in the scope, after it has computed the row's owners.
func (t *Table) appraise(scope Scope, do func(a *appraisal, n uint32, r *rows.Row)) *appraisal {
	hold := &Snapshot{table: t} // An empty snapshot keeps the table from reusing numbers.
	t.mu.Lock()
	t.snapshots = append(t.snapshots, hold)
	t.mu.Unlock()
	defer hold.Release()

	a := &appraisal{Table: t, scope: scope}
	t.scan(nil, func(n uint32, r *rows.Row, _ uint16) {
		if t.age(r, scope.NowMinute) > scope.WindowMinutes {
			return
		}
		if !r.SameInlineRecords(&a.last) { // Chunks that were stored together have the same holders.
			a.last = *r
			a.collectOwners(t.rows.Records(r))
			a.computeShares()
		}
		do(a, n, r)
	}, always)
	return a
}

// collectOwners records which owners hold which ranks of a row.
func (a *appraisal) collectOwners(records []rows.Record) {
	for _, n := range a.having {
		o := &a.owners[n]
		*o = owner{instance: o.instance, known: o.known, gone: o.gone, trust: o.trust, worth: o.worth}
	}
	a.having = a.having[:0]
	a.owners = append(a.owners, make([]owner, len(a.places.all)-len(a.owners))...)
	for _, record := range records {
		m := &a.marks[record.Holder()]
		o := &a.owners[m.owner]
		if !o.known {
			a.identify(o, &a.places.all[m.owner].key)
		}
		if o.gone || !a.visible(record.Holder()) {
			continue
		}
		if o.ranks[0] == 0 {
			a.having = append(a.having, m.owner)
		}
		for _, tier := range [...]Tier{0, m.tier} {
			o.ranks[tier] |= record.Ranks()
			o.size[tier] = max(o.size[tier], a.sizes.all[record.Size()].key)
		}
	}
}

// identify looks an owner up in the scope.
func (a *appraisal) identify(o *owner, key *place) {
	o.known = true
	o.instance = key.instance
	if key.shared {
		confirmed := !a.scope.DoubtfulPools[key.backend]
		o.trust = Trust{L1: confirmed, L2: confirmed}
		return
	}
	trust, inScope := a.scope.Servers[key.instance]
	o.trust = trust
	o.gone = !inScope
}

// computeShares computes each owner's share of the current row.
func (a *appraisal) computeShares() {
	var once, twice uint16 // ranks with at least one and at least two confirmed copies
	for _, n := range a.having {
		confirmed := a.owners[n].confirmedRanks()
		twice |= once & confirmed
		once |= confirmed
	}
	for _, n := range a.having {
		o := &a.owners[n]
		elsewhere := twice | once&^o.confirmedRanks()
		if o.trust.Shard {
			elsewhere = 0
		}
		for tier, ranks := range o.ranks {
			o.share[tier] = Share{
				Used: int64(bits.OnesCount16(ranks)) * o.size[tier],
				Only: int64(bits.OnesCount16(ranks&^elsewhere)) * o.size[tier],
			}
		}
		o.only = int64(bits.OnesCount16(o.ranks[0] &^ elsewhere))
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
	t.appraise(trustingScope(l.Servers, l.Now, l.Window), func(a *appraisal, n uint32, r *rows.Row) {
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
