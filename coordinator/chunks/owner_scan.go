package chunks

import (
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Scope selects the chunks that a scan for footprints or copy candidates covers, and defines which copies count as
// confirmed. A confirmed copy is one that a drain may rely on.
type Scope struct {
	// Servers maps the ID of each existing server to the trust in its copies. Copies on any other server are ignored.
	Servers map[string]Trust
	// DoubtfulPools is the set of the shared pools, by backend name, whose copies are not confirmed.
	DoubtfulPools map[string]bool
	// VolatileBackends is the set of the L2 backends that a restart empties. Their copies are never confirmed.
	VolatileBackends map[string]bool
	// The scan covers the chunks that were stored or read at most WindowMinutes before NowMinute, a Unix minute.
	NowMinute, WindowMinutes int64
	// Pinned, if not nil, names chunks that the scan covers however long they have been idle. It runs under the table's
	// lock, and must not keep the hash.
	Pinned func(space Namespace, hash []byte) bool
}

// Trust describes how far a scan may rely on the copies of one server.
type Trust struct {
	// L1 and L2 are true if the server's copies in that tier count as confirmed.
	L1, L2 bool
	// Shard is true if the server holds one part of a multi-node engine's KV cache. Its chunks differ from all others
	// with the same keys, so they are not copies of those chunks, and those chunks are not copies of them.
	Shard bool
	// Preference ranks the server as a choice for Candidate.Holder, and as the keeper of a chunk that several
	// servers hold (see Candidate.Spare). The highest value wins.
	Preference int
}

// ownerScan is the state of a full table scan that groups each row's records by owner: by server or shared pool.
// Footprints and copy candidates are computed from these groups.
type ownerScan struct {
	table  *Table
	scope  Scope
	owners []ownerState // indexed by owner ID
	// evaluated is a copy of the records that the per-row fields of owners were computed from. The following rows reuse
	// those results as long as they have the same records.
	evaluated []rows.Record
	rowOwners []uint32 // IDs of the owners in the scope that hold any rank of the current row
	hash      []byte   // scratch space
}

// ownerState is an ownerScan's state for one server or shared pool.
type ownerState struct {
	instance       string    // server ID, or "" for a shared pool
	resolved       bool      // true once instance, outOfScope and trust are set
	outOfScope     bool      // true for a server that is not in Scope.Servers
	trust          Trust     // for a shared pool, derived from Scope.DoubtfulPools
	totalFootprint Footprint // sum of rowFootprint over all rows; only Table.FootprintsIn maintains it
	ownerRow
}

// ownerRow describes what an owner holds of an ownerScan's current row. The arrays are indexed by anyTier, L1 and L2.
type ownerRow struct {
	ranks        [numTierSlots]uint16 // mask of the ranks that the owner holds
	bytesPerRank [numTierSlots]int64  // the largest size if the ranks differ in size
	lasting      uint16               // mask of the ranks that the owner holds in an L2 backend that is not volatile
	uniqueKeys   int64                // number of held ranks that have no confirmed copy at another owner
	rowFootprint Footprint
}

// isPool reports whether the owner is a shared pool rather than a server.
func (o *ownerState) isPool() bool { return o.instance == "" }

// confirmedRanks returns the mask of the current row's ranks of which the owner holds a confirmed copy.
func (o *ownerState) confirmedRanks() (ranks uint16) {
	if o.trust.L1 {
		ranks |= o.ranks[L1]
	}
	if o.trust.L2 {
		ranks |= o.lasting
	}
	return ranks
}

// scanOwners calls visit for each visible row that was used within the scope's window, and returns the final state of
// the scan. visit runs under the read lock, when scan.rowOwners and scan.owners describe the row.
func (t *Table) scanOwners(scope Scope, visit func(scan *ownerScan, rowNum uint32, row *rows.Row)) *ownerScan {
	return t.scanOwnersInBatches(scope, visit, alwaysContinue)
}

// scanOwnersInBatches is like scanOwners, and calls afterBatch as scanRows does.
func (t *Table) scanOwnersInBatches(scope Scope, visit func(scan *ownerScan, rowNum uint32, row *rows.Row),
	afterBatch func() bool) *ownerScan {
	// An empty open snapshot keeps the table from reusing IDs while the scan releases the lock.
	idGuard := &Snapshot{table: t}
	t.mu.Lock()
	t.snapshots = append(t.snapshots, idGuard)
	t.mu.Unlock()
	defer idGuard.Release()

	scan := &ownerScan{table: t, scope: scope}
	t.scanRows(nil, func(rowNum uint32, row *rows.Row, _ uint16) {
		if t.idleMinutes(row, scope.NowMinute) > scope.WindowMinutes && !scan.isPinned(rowNum, row) {
			return
		}
		// Chunks that were stored together have the same records.
		if records := t.rows.Records(row); !slices.Equal(records, scan.evaluated) {
			scan.evaluated = append(scan.evaluated[:0], records...)
			scan.groupByOwner(records)
			scan.computeRowFootprints()
		}
		visit(scan, rowNum, row)
	}, afterBatch)
	return scan
}

// isPinned reports whether Scope.Pinned names a row's chunk.
func (s *ownerScan) isPinned(rowNum uint32, row *rows.Row) bool {
	if s.scope.Pinned == nil {
		return false
	}
	family := &s.table.families.entries[row.Family()].key
	s.hash = s.table.appendHash(s.hash[:0], row, s.table.longHashes[rowNum])
	return s.scope.Pinned(Namespace{Model: family.Model, Salt: family.Salt, Tags: family.Tags}, s.hash)
}

// groupByOwner sets s.rowOwners, and each owner's ranks and sizes, from the visible records of a new current row.
func (s *ownerScan) groupByOwner(records []rows.Record) {
	t := s.table
	for _, ownerID := range s.rowOwners { // Clear the per-row fields of the previous row.
		s.owners[ownerID].ownerRow = ownerRow{}
	}
	s.rowOwners = s.rowOwners[:0]
	s.owners = append(s.owners, make([]ownerState, len(t.storages.entries)-len(s.owners))...)
	for _, record := range records {
		attrs := &t.holderAttrs[record.Holder()]
		owner := &s.owners[attrs.ownerID]
		if !owner.resolved {
			s.resolveOwner(owner, &t.storages.entries[attrs.ownerID].key)
		}
		if owner.outOfScope || !t.isVisible(record.Holder()) {
			continue
		}
		if owner.ranks[anyTier] == 0 {
			s.rowOwners = append(s.rowOwners, attrs.ownerID)
		}
		for _, tier := range [...]Tier{anyTier, attrs.tier} {
			owner.ranks[tier] |= record.Ranks()
			owner.bytesPerRank[tier] = max(owner.bytesPerRank[tier], t.sizes.entries[record.Size()].key)
		}
		if attrs.tier == L2 && !s.scope.VolatileBackends[t.holders.entries[record.Holder()].key.Backend] {
			owner.lasting |= record.Ranks()
		}
	}
}

// resolveOwner sets an owner's name and trust from its key and the scope, when the scan first encounters the owner.
func (s *ownerScan) resolveOwner(owner *ownerState, key *storageKey) {
	owner.resolved = true
	owner.instance = key.instance
	if key.shared {
		confirmed := !s.scope.DoubtfulPools[key.backend]
		owner.trust = Trust{L1: confirmed, L2: confirmed}
		return
	}
	trust, inScope := s.scope.Servers[key.instance]
	owner.trust = trust
	owner.outOfScope = !inScope
}

// computeRowFootprints sets rowFootprint and uniqueKeys for each owner of the current row.
func (s *ownerScan) computeRowFootprints() {
	var atLeastOnce, atLeastTwice uint16 // masks of the ranks with a confirmed copy at that many owners
	for _, ownerID := range s.rowOwners {
		confirmed := s.owners[ownerID].confirmedRanks()
		atLeastTwice |= atLeastOnce & confirmed
		atLeastOnce |= confirmed
	}
	for _, ownerID := range s.rowOwners {
		owner := &s.owners[ownerID]
		confirmedElsewhere := atLeastTwice | atLeastOnce&^owner.confirmedRanks()
		if owner.trust.Shard {
			confirmedElsewhere = 0
		}
		for tier, ranks := range owner.ranks {
			owner.rowFootprint[tier] = TierFootprint{
				Used: int64(bits.OnesCount16(ranks)) * owner.bytesPerRank[tier],
				Only: int64(bits.OnesCount16(ranks&^confirmedElsewhere)) * owner.bytesPerRank[tier],
			}
		}
		owner.uniqueKeys = int64(bits.OnesCount16(owner.ranks[anyTier] &^ confirmedElsewhere))
	}
}
