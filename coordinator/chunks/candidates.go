package chunks

import "math/bits"

// Selection determines which chunks Table.EachCandidate yields for a server.
type Selection uint8

const (
	// WithoutDurableCopy selects the server's chunks that have no confirmed copy in another server's L2 or in a shared
	// pool. A copy in another server's L1 may be temporary, so it does not count.
	WithoutDurableCopy Selection = iota
	// MissingInL1 selects the chunks that the server's L1 lacks, and that the server can load from its own L2, from a
	// shared pool or from another server's L1.
	MissingInL1
	// PresentInL1 selects the chunks in the server's L1.
	PresentInL1
)

// Candidate is a chunk that a drain or warm-up may have to copy, limited to the selected ranks of one key family.
type Candidate struct {
	Family       Family
	Hash         string // raw bytes of the chunk hash
	Ranks        uint16 // mask of the selected ranks, as in Run.Ranks
	BytesPerRank int64
	IdleMinutes  int64 // time since any server stored or read the chunk
	// InL1 and InL2 are true if the queried server holds all of the selected ranks in that tier.
	InL1, InL2 bool
	// Holder is the ID of another server that holds all of the selected ranks in L1, or "". It is set only for the
	// selection WithoutDurableCopy.
	Holder string
	// Spare is true if the fleet keeps the chunk when the queried server evicts it. It is set only for the selection
	// PresentInL1.
	Spare bool
	// Pinned is true if Scope.Pinned names the chunk, and Accesses is the number of reads by all servers.
	Pinned   bool
	Accesses uint32
}

// Keys returns the number of keys in the candidate, which is one per selected rank.
func (c *Candidate) Keys() int64 { return int64(bits.OnesCount16(c.Ranks)) }

// Bytes returns the total size of the candidate's keys.
func (c *Candidate) Bytes() int64 { return c.Keys() * c.BytesPerRank }

// ownerOf returns a server's state for the current row, which is empty if the server holds nothing of the row.
func (s *ownerScan) ownerOf(server string) *ownerState {
	for _, ownerID := range s.rowOwners {
		if owner := &s.owners[ownerID]; owner.instance == server {
			return owner
		}
	}
	return &holdsNothing
}

// holdsNothing is the state of a server without a copy of the current row. It is never modified.
var holdsNothing ownerState

// selectFor applies a selection for a server to the current row. The result has no ranks if the row is not selected.
// The caller fills in the family, the hash and the idle time.
func (s *ownerScan) selectFor(self *ownerState, selection Selection) (c Candidate) {
	switch selection {
	case WithoutDurableCopy:
		c = s.selectWithoutDurableCopy(self)
	case MissingInL1:
		c = s.selectMissingInL1(self)
	case PresentInL1:
		c = Candidate{Ranks: self.ranks[L1], BytesPerRank: self.bytesPerRank[L1], Spare: s.isSpare(self)}
	}
	c.InL1 = c.Ranks&^self.ranks[L1] == 0
	c.InL2 = c.Ranks&^self.ranks[L2] == 0
	return c
}

// selectWithoutDurableCopy returns the ranks of the current row that the server self holds, and that have no confirmed
// copy in another server's L2 or in a shared pool. It sets Candidate.Holder to the most preferred other server that
// holds all of those ranks in L1.
func (s *ownerScan) selectWithoutDurableCopy(self *ownerState) Candidate {
	c := Candidate{Ranks: self.ranks[anyTier], BytesPerRank: self.bytesPerRank[anyTier]}
	if c.Ranks == 0 || self.trust.Shard {
		return c
	}
	for _, ownerID := range s.rowOwners {
		other := &s.owners[ownerID]
		if other == self {
			continue
		}
		if other.isPool() {
			c.Ranks &^= other.confirmedRanks()
		} else if other.trust.L2 {
			c.Ranks &^= other.lasting
		}
	}
	var preferred *ownerState
	for _, ownerID := range s.rowOwners {
		other := &s.owners[ownerID]
		if other == self || other.isPool() || other.trust.Shard || c.Ranks&^other.ranks[L1] != 0 {
			continue
		}
		if preferred == nil || other.trust.Preference > preferred.trust.Preference {
			preferred = other
			c.Holder = other.instance
		}
	}
	return c
}

// selectMissingInL1 returns the ranks of the current row that the server self lacks in L1, and that it can load from
// its own L2, from a shared pool or from another server's L1.
func (s *ownerScan) selectMissingInL1(self *ownerState) (c Candidate) {
	for _, ownerID := range s.rowOwners {
		source := &s.owners[ownerID]
		loadable := source.ranks[L1] // Peers serve only their L1.
		if source == self || source.isPool() {
			loadable = source.ranks[anyTier]
		}
		if loadable != 0 && !source.trust.Shard {
			c.Ranks |= loadable &^ self.ranks[L1]
			c.BytesPerRank = max(c.BytesPerRank, source.bytesPerRank[anyTier])
		}
	}
	return c
}
