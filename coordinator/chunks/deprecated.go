package chunks

import "iter"

// Frozen is a point-in-time view of a table.
//
// Deprecated: Use Snapshot.
type Frozen = Snapshot

// Portion is one page of a snapshot.
//
// Deprecated: Use Page.
type Portion = Page

// Held is one holder's copy of a chunk in a snapshot page.
//
// Deprecated: Use PageRecord.
type Held = PageRecord

// Part is a key family with the ranks that an engine stores in it.
//
// Deprecated: Use RankSet.
type Part = RankSet

// Whole lists the object groups of a chunk for which a server or shared pool holds all ranks.
//
// Deprecated: Use CompleteGroups.
type Whole = CompleteGroups

// Share is the number of bytes that a server holds in one tier, in total and uniquely.
//
// Deprecated: Use TierFootprint.
type Share = TierFootprint

// Worth is the number of bytes that a server holds in each tier, in total and uniquely.
//
// Deprecated: Use Footprint.
type Worth = Footprint

// Wanted is a chunk that a drain or warm-up should copy.
//
// Deprecated: Use PagedCandidate.
type Wanted = PagedCandidate

// Shortage is one page of the chunks that a drain or warm-up should copy.
//
// Deprecated: Use CandidatePage.
type Shortage = CandidatePage

// Rank is a position in the sort order of copy candidates. It is not a GPU rank.
//
// Deprecated: Use Cursor.
type Rank = Cursor

// Look selects one page of copy candidates.
//
// Deprecated: Use CandidateQuery.
type Look = CandidateQuery

// World returns the engine layout of a single-node engine with the given number of ranks.
//
// Deprecated: Use SingleNodeLayout.
func World(f Family, ranks int) []RankSet { return SingleNodeLayout(f, ranks) }

// Freeze returns a point-in-time view of the table.
//
// Deprecated: Use Snapshot.
func (t *Table) Freeze() *Snapshot { return t.Snapshot() }

// Portions yields the snapshot's pages.
//
// Deprecated: Use Pages.
func (s *Snapshot) Portions() iter.Seq[*Page] { return s.Pages() }

// Engines returns the engine layouts of a model, for a tenant's namespace without tags.
//
// Deprecated: Call EnginesIn with a Space instead.
func (t *Table) Engines(model, salt string) [][]RankSet {
	return t.EnginesIn(Space{Model: model, Salt: salt})
}

// FamiliesOf returns the stored key families of a model, tenant and world size that have no tags.
//
// Deprecated: Call FamiliesIn with a Space instead.
func (t *Table) FamiliesOf(model, salt string, world int) []Family {
	return t.FamiliesIn(Space{Model: model, Salt: salt}, world)
}

// Dimmed returns a counter that increases with each change in visibility that a Watch does not report.
//
// Deprecated: Use VisibilityVersion.
func (t *Table) Dimmed() uint64 { return t.VisibilityVersion() }

// Held reports whether the table may contain a chunk. The result can be a false positive.
//
// Deprecated: Use MayContain.
func (t *Table) Held(hash []byte) bool { return t.MayContain(hash) }

// Used returns the value of the LRU clock at the last use of a key's chunk in L2.
//
// Deprecated: Use LastUsed.
func (t *Table) Used(k Key) uint64 { return t.LastUsed(k) }

// Room reports whether a Store with the same arguments would stay within the table's limits.
//
// Deprecated: Use HasCapacity.
func (t *Table) Room(h Holder, families []Family, runs []Run) bool {
	return t.HasCapacity(h, families, runs)
}

// Wholes finds, for each chunk, the servers and shared pools that hold all ranks of an object group.
//
// Deprecated: Use FindCompleteGroups.
func (t *Table) Wholes(layout []RankSet, hashes []byte, lists [][]CompleteGroups) (allGroups uint32) {
	return t.FindCompleteGroups(layout, hashes, lists)
}

// Worth returns the total and unique bytes of each of the given servers.
//
// Deprecated: Use Footprints.
func (t *Table) Worth(servers map[string]bool, now, window int64) map[string]Footprint {
	return t.Footprints(servers, now, window)
}

// Wanted returns one page of the chunks that a drain or warm-up of a server should copy.
//
// Deprecated: Use PageCandidates.
func (t *Table) Wanted(server string, draining bool, query CandidateQuery) CandidatePage {
	return t.PageCandidates(server, draining, query)
}
