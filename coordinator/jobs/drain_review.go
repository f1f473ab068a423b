package jobs

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// DrainReview is the account of a finished drain, brought up to date.
type DrainReview struct {
	// SavedFraction is the drain's result, reduced by the copies that have been lost since.
	SavedFraction float64
	// LostBytes is the size of the server's chunks whose copies have been lost, or whose holders have left service.
	LostBytes int64
	// NewBytes is the unique data that the server has stored since.
	NewBytes int64
	// OutsideWindowBytes is the unique data that was last used before the drain's window.
	OutsideWindowBytes int64
	// UniqueBytes is all of the server's unique data, including what the drain left uncopied.
	UniqueBytes int64
	// Outdated is true if the server needs another drain: it has new data, or too many copies have been lost.
	Outdated bool
}

// uniqueData is the size of a drained server's chunks that have no other copy.
type uniqueData struct {
	// saved and unsaved are the chunks that the drain's account lists as such. The saved ones have lost their copies.
	saved, unsaved int64
	// inWindow and outside are the chunks that it does not list, by whether they were used within the drain's window.
	inWindow, outside int64
	// kept is the part that will survive the restart for which the server was drained.
	kept int64
}

// ReviewDrains compares finished drains with the index, and returns their reviews by server ID. A copy on a server that
// has lost events counts, because the drain may have confirmed it. One on a drained or suspect server does not.
//
// Cost: one scan of the index.
func ReviewDrains(dir Directory, drains []directory.Job, now registry.Micros) map[string]DrainReview {
	scope := withoutWindow(dir.Scope(now, 0))
	for id, trust := range scope.Servers {
		if state := dir.Standing(id).State; state == directory.CopyConfirmed || state == directory.CopyUnproven {
			trust.Preference = 1 // The scan names such a server as the holder if there is one.
			scope.Servers[id] = trust
		}
	}
	type tally struct {
		uniqueData
		drain         *directory.Job
		isKept        func(*chunks.Candidate) bool
		windowMinutes int64
		held          [chunks.L2 + 1]int64 // by tier
	}
	tallies := map[string]*tally{}
	for i := range drains {
		drain := &drains[i]
		startSecond := int64(drain.Created)/1e6 - drain.Copy.WindowSeconds
		tallies[drain.Server.ID] = &tally{
			drain: drain, isKept: keptByServer(dir, drain), windowMinutes: scope.NowMinute - startSecond/60,
		}
	}
	servers := slices.Collect(maps.Keys(tallies))
	for id, chunk := range dir.Chunks().EachCandidate(servers, chunks.WithoutDurableCopy, scope) {
		t := tallies[id]
		bytes := chunk.Bytes()
		if bytes == 0 { // A key that a repair has added to L1 may have no size.
			bytes = meanChunkBytes(t.drain)
			t.held[chunks.L1] += bytes
		}
		hasOtherCopy := chunk.Holder != "" && scope.Servers[chunk.Holder].Preference > 0
		if hasOtherCopy || IsPartial(dir, chunk.Hash) || isObsolete(dir, &chunk.Family) {
			continue
		}
		switch {
		case t.isKept(chunk):
			t.kept += bytes
		case chunkSet(t.drain.CopyProgress.Account.Chunks).containsAs(chunk, true):
			t.saved += bytes
		case chunkSet(t.drain.CopyProgress.Account.Chunks).containsAs(chunk, false):
			t.unsaved += bytes
		case chunk.Pinned || chunk.IdleMinutes <= t.windowMinutes:
			t.inWindow += bytes
		default:
			t.outside += bytes
		}
	}
	for _, usage := range dir.Chunks().StorageUsage() {
		if t := tallies[usage.Instance]; t != nil && !usage.Shared {
			t.held[usage.Tier] += usage.Bytes
		}
	}
	reviews := map[string]DrainReview{}
	for id, t := range tallies {
		reviews[id] = review(t.drain, t.uniqueData, max(t.held[chunks.L1], t.held[chunks.L2]))
	}
	return reviews
}

// meanChunkBytes returns the mean size of the chunks that a drain's account lists, or 0 if it lists none.
func meanChunkBytes(drain *directory.Job) int64 {
	account := &drain.CopyProgress.Account
	if listed := chunkSet(account.Chunks).len(); listed > 0 {
		return (account.Bytes - unsavedBytes(&drain.CopyProgress, reasonNotIndexed)) / int64(listed)
	}
	return 0
}

// review updates the account of a drain, given its server's unique data and the size of all that it holds.
func review(drain *directory.Job, unique uniqueData, heldBytes int64) DrainReview {
	progress := drain.CopyProgress
	account := progress.Account
	// uncopied is the unique data that the drain has left behind, as far as its account does not list it. It excludes
	// the chunks that were evicted or never indexed, which a scan of the index cannot find.
	invisible := unsavedBytes(&progress, reasonEvicted, reasonNotIndexed)
	uncopied := progress.AtRiskBytes() - invisible
	lostFromAccount := unique.saved
	isEmpty := account.Kept && account.Bytes == 0
	isListed := account.Chunks != "" || isEmpty
	if isListed {
		uncopied -= account.Bytes - progress.SavedBytes - invisible
	}

	// excess has become unique since the drain. It counts as new up to the amount that the server has stored since, and
	// the rest has lost its copies.
	excess := max(unique.inWindow-uncopied, 0)
	uncopiedOutside := max(uncopied-unique.inWindow, 0)
	r := DrainReview{
		NewBytes: excess,
		// A drain extends its window back for an idle server, so some of the uncopied bytes may be older.
		OutsideWindowBytes: max(unique.outside-uncopiedOutside, 0),
		UniqueBytes:        unique.saved + unique.unsaved + unique.inWindow + unique.outside + unique.kept,
	}
	if account.Kept {
		r.NewBytes = min(excess, account.StoredBytes)
	}
	r.LostBytes = lostFromAccount + excess - r.NewBytes
	if !isListed {
		lostFromAccount = excess // Without a list, all of it may belong to the account.
	}

	r.SavedFraction = progress.SavedFraction()
	if total := progress.TotalBytes(); total > 0 {
		r.SavedFraction = float64(max(progress.SavedBytes-lostFromAccount, 0)) / float64(total)
	}
	if r.LostBytes > 0 {
		// A server that had nothing at risk is not safe once it has lost the copies that it relied on.
		safeShare := float64(max(heldBytes-r.LostBytes, 0)) / float64(max(heldBytes, 1))
		r.SavedFraction = min(r.SavedFraction, safeShare)
	}
	tooLittleSaved := r.SavedFraction == 0 || r.SavedFraction < minimumOf(drain)
	r.Outdated = r.NewBytes > 0 || (r.LostBytes > 0 && tooLittleSaved)
	return r
}

// Shortfall returns why a successful drain no longer satisfies its minimum, or nil.
func (r DrainReview) Shortfall(drain *directory.Job, indexIncomplete bool) error {
	return checkMinimum(drain, r.SavedFraction, indexIncomplete)
}
