package jobs

import (
	"encoding/binary"
	"slices"
	"sort"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/registry"
)

// A drain has one result: of the bytes that were at risk when the server began to drain, how many have a confirmed copy
// now. The planner keeps that account while the drain runs, and ReviewDrains updates it afterwards.

// OpenAccount returns the progress with which a new drain of a server begins. If an earlier drain still marks the
// server, the new one continues its account, as a new leader would.
func OpenAccount(dir *directory.Directory, server directory.ServerProcess, restart bool) directory.CopyProgress {
	var progress directory.CopyProgress
	earlier, found := dir.MarkingJob(server.ID)
	if found && earlier.Kind == registry.CommandDrain && earlier.Server.RegistrationID == server.RegistrationID {
		// Totals alone mean nothing to a drain that considers other chunks to be at risk.
		if account := earlier.CopyProgress.Account; account.Restart == restart || account.Chunks != "" {
			progress = earlier.CopyProgress
		}
	}
	progress.CopiedBytes = 0
	account := &progress.Account
	account.Bytes = progress.TotalBytes()
	account.Kept = true
	account.Restart = restart
	account.StoredBytes = 0
	return progress
}

// enterChunk decides how a chunk counts in the account, when the drain first sees it. A later pass finds new chunks,
// unless the index has been catching up or the drain has stopped relying on a store. In case of doubt, the chunk is
// original but not unique, so that it can only lower the saved fraction.
func (d *drain) enterChunk(w *wantedChunk) {
	foundAtStart := w.firstPass <= d.initialPasses
	predates := foundAtStart || !d.progress.Account.Kept || d.mayBeReportedLate()
	w.entered = true
	w.original = predates || d.source.mayHideChunks || d.lostTrust
	w.wasUnique = predates && (w.copy == nil || d.wasAtRisk(&w.Candidate))
}

// mayBeReportedLate reports whether a chunk that appears now may be from before the drain, because the drained server's
// events have been delayed.
func (d *drain) mayBeReportedLate() bool {
	return d.source.mayHideChunks && d.streams.tracker(d.server.ID).WasDelayed()
}

// trustsFewerStores reports whether a scope has stopped relying on an L2 store, which puts its chunks at risk.
func trustsFewerStores(scope, previous chunks.Scope) bool {
	for id, trust := range previous.Servers {
		if trust.L2 && !scope.Servers[id].L2 {
			return true
		}
	}
	for pool := range scope.DoubtfulPools {
		if !previous.DoubtfulPools[pool] {
			return true
		}
	}
	return false
}

// inherit takes over the account of an earlier leader or drain. If that lists no chunks, the drain can only limit the
// credit for the copies that it finds. withoutHolder is the size of the chunks that have none.
func (d *drain) inherit(withoutHolder int64) {
	if d.previous.Account.Chunks != "" {
		d.inheritDurableChunks()
		return
	}
	notCopied := d.previous.AtRiskBytes() - unsavedBytes(&d.previous, reasonEvicted, reasonUnconfirmed,
		reasonReportsDelayed)
	// If more chunks lack a holder than were left uncopied, the difference has lost its copies since.
	lostBytes := max(withoutHolder-notCopied, 0)
	d.maxInheritedBytes = max(d.previous.ReportedBytes-lostBytes, 0)
}

// inheritDurableChunks tracks the listed chunks that have reached another L2. The regular scan does not select them,
// so it scans again with every L2 treated as volatile.
func (d *drain) inheritDurableChunks() {
	scope := d.scope
	scope.VolatileBackends = map[string]bool{}
	for _, usage := range d.Directory.Chunks().StorageUsage() {
		scope.VolatileBackends[usage.Backend] = true
	}
	for _, c := range d.candidates(scope) {
		if !d.wasAtRisk(c) {
			continue
		}
		w := &wantedChunk{Candidate: *c, credit: creditPaid, entered: true, original: true, wasUnique: true}
		w.durable = d.byID[w.id()] == nil && d.hasDurableCopy(w)
		if w.durable {
			d.byID[w.id()] = w
			d.departed = append(d.departed, w)
		}
	}
}

// wasAtRisk reports whether the account that the drain has taken over lists a chunk.
func (d *drain) wasAtRisk(c *chunks.Candidate) bool {
	return chunkSet(d.previous.Account.Chunks).contains(c)
}

// inAccount reports whether a chunk was at risk when the server began to drain. One that may not have been counts
// only while it has no confirmed copy, so it can lower the saved fraction but never raise it.
func (d *drain) inAccount(w *wantedChunk) bool {
	switch {
	case !w.original || w.state == chunkIgnored:
		return false
	case !w.isSaved():
		return w.lastPass == d.pass || w.seenAtRisk()
	}
	return w.wasUnique
}

// findCopyOfDeparted looks for a copy of a chunk that the scan no longer selects, because it has reached some
// persistent L2 or the server has evicted it.
func (d *drain) findCopyOfDeparted(w *wantedChunk) {
	if !w.seenAtRisk() {
		return
	}
	w.durable = d.hasDurableCopy(w)
	if w.durable || w.copy != nil {
		return
	}
	isHolder := func(t *target) bool { return d.scope.Servers[t.ID].Preference > 0 && d.inL1At(t.ID, w) }
	if i := slices.IndexFunc(d.targets, isHolder); i >= 0 {
		holder := d.targets[i].ID
		w.observe(chunkReported, observeCopy(holder, d.peers[holder].status.TemporaryKeys, d.Now()))
		d.confirmCopy(w)
	}
}

// hasDurableCopy applies the rule of chunks.WithoutDurableCopy to a chunk that the drained server may no longer hold.
func (d *drain) hasDurableCopy(w *wantedChunk) bool {
	isDurable := func(p chunks.Placement) bool {
		switch {
		case p.Tier != chunks.L2 || d.scope.VolatileBackends[p.Backend]:
			return false
		case p.Shared:
			return !d.scope.DoubtfulPools[p.Backend]
		}
		return p.Instance != d.server.ID && d.scope.Servers[p.Instance].L2
	}
	var entry chunks.Entry
	return !slices.ContainsFunc(plan.AppendKeys(nil, w.Family, []byte(w.Hash), w.Ranks), func(key chunks.Key) bool {
		return !d.Directory.Chunks().Find(key, &entry) || !slices.ContainsFunc(entry.Placements, isDurable)
	})
}

// updateProgress recomputes the job's progress from the states of the chunks.
func (d *drain) updateProgress() {
	if d.pass == 0 {
		return
	}
	unsaved := unsavedTotals{}
	var left, total int64
	var own, inherited struct{ reported, saved int64 }
	for w := range d.tracked() {
		if d.inAccount(w) {
			total = addBytes(total, w.Bytes())
		}
		// A chunk that had a copy in the first pass may have been saved by an earlier leader.
		sum := &own
		if !w.wasUnique {
			sum = &inherited
		}
		if w.original && (w.state == chunkReported || w.isSaved()) {
			sum.reported = addBytes(sum.reported, w.Bytes())
			if w.isSaved() {
				sum.saved = addBytes(sum.saved, w.Bytes())
			}
		}
		departed := w.lastPass != d.pass // The latest scan no longer selects the chunk.
		switch {
		case w.isSaved(), w.state == chunkIgnored, departed && !w.seenAtRisk():
			// The chunk needs no further copy.
		case departed && (w.copy == nil || d.phase == phaseConclude):
			unsaved.add(reasonEvicted, w.Keys(), w.Bytes())
		case departed:
			unsaved.add(reasonUnconfirmed, w.Keys(), w.Bytes())
		case w.state == chunkSkipped:
			unsaved.add(w.skipReason, w.Keys(), w.Bytes())
		case w.state == chunkReported && d.peers[w.copy.server].delayed:
			unsaved.add(reasonReportsDelayed, w.Keys(), w.Bytes())
		case w.state == chunkReported:
			unsaved.add(reasonUnconfirmed, w.Keys(), w.Bytes())
		default:
			left = addBytes(left, w.Bytes())
		}
	}
	if d.outOfRoom {
		unsaved.add(reasonNoRoom, d.omitted.keys, d.omitted.bytes)
	} else {
		left = addBytes(left, d.omitted.bytes)
	}
	unsaved.add(reasonNotIndexed, d.source.notIndexed.keys, d.source.notIndexed.bytes)
	unsaved.add(reasonEvicted, d.evicted.keys, d.evicted.bytes)
	d.progress.Surveyed = true
	d.progress.SavedBytes = own.saved + min(d.maxInheritedBytes, inherited.saved)
	d.progress.ReportedBytes = own.reported + min(d.maxInheritedBytes, inherited.reported)
	d.progress.LeftBytes = left
	d.progress.Unsaved = unsaved.sorted()
	if account := &d.progress.Account; account.Kept {
		inheritedBytes := d.progress.SavedBytes - own.saved
		untrackedBytes := d.omitted.bytes + d.source.notIndexed.bytes + d.evicted.bytes
		account.Bytes = total + inheritedBytes + untrackedBytes
		account.Chunks = "" // The list is too large for routine updates.
	}
}

// listAccount stores the chunks of the account, if the drain knows all of them.
func (d *drain) listAccount() {
	if !d.progress.Account.Kept || d.maxInheritedBytes > 0 || d.omitted.keys > 0 {
		return
	}
	var fingerprints []uint32
	for w := range d.tracked() {
		if d.inAccount(w) {
			fingerprints = append(fingerprints, fingerprint(&w.Candidate, w.isSaved()))
		}
	}
	if len(fingerprints) <= maxListedChunks {
		d.progress.Account.Chunks = string(newChunkSet(fingerprints))
		d.progress.Account.WindowSeconds = d.window.seconds
	}
}

// unsavedBytes returns the amount that a job has skipped for any of the given reasons.
func unsavedBytes(progress *directory.CopyProgress, reasons ...string) (bytes int64) {
	for _, unsaved := range progress.Unsaved {
		if slices.Contains(reasons, unsaved.Reason) {
			bytes += unsaved.Bytes
		}
	}
	return bytes
}

// maxListedChunks is the most chunks that an account lists, so that the list fits into one log entry.
const maxListedChunks = 1 << 16

// chunkSet is a set of chunks in the form of directory.DrainAccount.Chunks: their sorted fingerprints, of 4 bytes each.
// The chance that it seems to contain another chunk is at most 1 in 32,768.
type chunkSet string

func newChunkSet(fingerprints []uint32) chunkSet {
	slices.Sort(fingerprints)
	var set []byte
	for _, f := range slices.Compact(fingerprints) {
		set = binary.BigEndian.AppendUint32(set, f)
	}
	return chunkSet(set)
}

func (s chunkSet) len() int { return len(s) / 4 }

func (s chunkSet) contains(c *chunks.Candidate) bool {
	return s != "" && (s.containsAs(c, true) || s.containsAs(c, false))
}

// containsAs reports whether the set lists a chunk as saved, or as unsaved.
func (s chunkSet) containsAs(c *chunks.Candidate, saved bool) bool {
	wanted := string(binary.BigEndian.AppendUint32(nil, fingerprint(c, saved)))
	at := func(i int) string { return string(s[4*i : 4*i+4]) }
	i := sort.Search(s.len(), func(i int) bool { return at(i) >= wanted })
	return i < s.len() && at(i) == wanted
}

// fingerprint identifies a chunk in the replicated state, so it must never change. Its lowest bit says whether the
// chunk was saved.
func fingerprint(c *chunks.Candidate, saved bool) uint32 {
	sum := uint64(c.Family.Group)<<32 ^ uint64(c.Family.Ranks)
	for _, part := range []string{c.Family.Model, c.Family.Salt, string(c.Family.Tags), c.Hash} {
		sum = xxh3.HashStringSeed(part, sum)
	}
	if saved {
		return uint32(sum) | 1
	}
	return uint32(sum) &^ 1
}

// keptByServer returns a predicate for the chunks that a drained server will still have when it comes back. Only a
// drain for a restart has any: those in a persistent L2 of the server whose events have not been lost.
func keptByServer(dir Directory, drain *directory.Job) func(*chunks.Candidate) bool {
	if !drain.CopyProgress.Account.Restart {
		return func(*chunks.Candidate) bool { return false }
	}
	id := drain.Server.ID
	doubtful := map[string]bool{} // by backend
	for _, pool := range dir.IncompletePools() {
		if pool.Certain && pool.Instance == id {
			doubtful[pool.Backend] = true
		}
	}
	survives := func(h chunks.Holder) bool {
		return h.Instance == id && h.Tier == chunks.L2 && !h.Shared && !doubtful[h.Backend] &&
			l2type.Of(h.Backend).Restart == l2type.Persistent
	}
	isLostStorage := func(u chunks.Usage) bool { return u.Instance == id && u.Tier == chunks.L2 && !survives(u.Holder) }
	if !slices.ContainsFunc(dir.Chunks().StorageUsage(), isLostStorage) {
		// All of the server's L2 survives, so there is no need to look up each key.
		return func(c *chunks.Candidate) bool { return c.InL2 }
	}
	var entry chunks.Entry
	isLost := func(key chunks.Key) bool {
		return !dir.Chunks().Find(key, &entry) ||
			!slices.ContainsFunc(entry.Placements, func(p chunks.Placement) bool { return survives(p.Holder) })
	}
	return func(c *chunks.Candidate) bool {
		return c.InL2 && !slices.ContainsFunc(plan.AppendKeys(nil, c.Family, []byte(c.Hash), c.Ranks), isLost)
	}
}
