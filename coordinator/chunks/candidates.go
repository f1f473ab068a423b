package chunks

import (
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Scope selects the chunks of a scan, and says which copies count as confirmed.
type Scope struct {
	// Servers lists the servers that exist. Copies on any other server are ignored.
	Servers map[string]Trust
	// DoubtfulPools lists, by backend, the shared pools whose copies are not confirmed.
	DoubtfulPools map[string]bool
	// The scan covers the chunks that were used at most WindowMinutes before NowMinute, which counts
	// from 1970.
	NowMinute, WindowMinutes int64
}

// Trust says which copies of a server count as confirmed.
type Trust struct {
	L1, L2 bool
	// Shard is true if the server holds one part of a multi-node engine's KV cache. Its chunks differ
	// from all others with the same keys, so they are no copies and have none.
	Shard bool
	// Preference orders the servers for Candidate.Holder. The highest value wins.
	Preference int
}

// Selection says which chunks of a server Candidates returns.
type Selection uint8

const (
	// WithoutDurableCopy selects the server's chunks that have no confirmed copy in another server's L2
	// or in a shared pool. A copy in another server's L1 may be temporary, so it does not count.
	WithoutDurableCopy Selection = iota
	// MissingInL1 selects the chunks that the server's L1 lacks, and that it can load from its own L2,
	// from a shared pool or from another server's L1.
	MissingInL1
	// PresentInL1 selects the chunks in the server's L1.
	PresentInL1
)

// Candidate is up to 16 ranks of one chunk that a drain or warm-up may have to copy.
type Candidate struct {
	Family       Family
	Hash         string
	Ranks        uint16 // as in Run
	BytesPerRank int64
	IdleMinutes  int64 // time since any server stored or read the chunk
	// InL1 and InL2 say whether the selected server holds all of the ranks in that tier.
	InL1, InL2 bool
	// Holder is another server that holds all of the ranks in L1, or empty. It is set for
	// WithoutDurableCopy only.
	Holder string

	order Rank
}

// Keys returns the number of keys in the candidate.
func (c *Candidate) Keys() int64 { return int64(bits.OnesCount16(c.Ranks)) }

// Bytes returns the size of the candidate.
func (c *Candidate) Bytes() int64 { return c.Keys() * c.BytesPerRank }

// Candidates returns at most limit selected chunks of a server: the most used first, and of equally
// used chunks the most recently used first. omittedBytes is the size of the chunks beyond the limit.
//
// Cost: it reads all rows, without blocking the writer for long.
func (t *Table) Candidates(server string, selection Selection, scope Scope,
	limit int) (found []Candidate, omittedBytes int64) {
	best := smallest[Candidate]{n: limit, compare: func(a, b Candidate) int { return a.order.compare(b.order) }}
	t.appraise(scope, func(a *appraisal, n uint32, r *rows.Row) {
		c := a.candidate(server, selection)
		if c.Ranks == 0 {
			return
		}
		omittedBytes += c.Bytes()
		c.IdleMinutes = t.age(r, scope.NowMinute)
		c.order = Rank{accesses: ^r.Accesses, age: c.IdleMinutes, row: n}
		if best.admits(c) {
			c.Family = t.families.all[r.Family].key
			c.Hash = string(t.appendHash(nil, r, t.long[n]))
			best.add(c)
		}
	})
	found = best.sorted()
	for i := range found {
		omittedBytes -= found[i].Bytes()
	}
	return found, omittedBytes
}

// candidate returns the selected ranks of the current row. There are none if the row is not selected.
func (a *appraisal) candidate(server string, selection Selection) (c Candidate) {
	own := &owner{}
	for _, n := range a.having {
		if o := &a.owners[n]; o.instance == server {
			own = o
		}
	}
	switch selection {
	case WithoutDurableCopy:
		c = a.withoutDurableCopy(own)
	case MissingInL1:
		c = a.missingInL1(own)
	case PresentInL1:
		c = Candidate{Ranks: own.ranks[L1], BytesPerRank: own.size[L1]}
	}
	c.InL1 = c.Ranks&^own.ranks[L1] == 0
	c.InL2 = c.Ranks&^own.ranks[L2] == 0
	return c
}

func (a *appraisal) withoutDurableCopy(own *owner) Candidate {
	c := Candidate{Ranks: own.ranks[0], BytesPerRank: own.size[0]}
	if c.Ranks == 0 || own.trust.Shard {
		return c
	}
	for _, n := range a.having {
		switch o := &a.owners[n]; {
		case o == own:
		case o.isPool():
			c.Ranks &^= o.confirmedRanks()
		case o.trust.L2:
			c.Ranks &^= o.ranks[L2]
		}
	}
	var holder *owner
	for _, n := range a.having {
		o := &a.owners[n]
		if o == own || o.isPool() || o.trust.Shard || c.Ranks&^o.ranks[L1] != 0 {
			continue
		}
		if holder == nil || o.trust.Preference > holder.trust.Preference {
			holder = o
			c.Holder = o.instance
		}
	}
	return c
}

func (a *appraisal) missingInL1(own *owner) (c Candidate) {
	for _, n := range a.having {
		o := &a.owners[n]
		loadable := o.ranks[L1] // Peers serve only their L1.
		if o == own || o.isPool() {
			loadable = o.ranks[0]
		}
		if loadable != 0 && !o.trust.Shard {
			c.Ranks |= loadable &^ own.ranks[L1]
			c.BytesPerRank = max(c.BytesPerRank, o.size[0])
		}
	}
	return c
}

// RanksAt returns the ranks of a chunk that a server holds in a tier of its own.
func (t *Table) RanksAt(server string, tier Tier, family Family, hash []byte) (ranks uint16) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	r := t.rowOf(family, hash)
	if r == nil {
		return 0
	}
	for _, record := range t.rows.Records(r) {
		h := t.holders.all[record.Holder()].of.Holder
		if h.Instance == server && h.Tier == tier && !h.Shared && t.visible(record.Holder()) {
			ranks |= record.Ranks()
		}
	}
	return ranks
}
