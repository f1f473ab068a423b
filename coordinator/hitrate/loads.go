package hitrate

import (
	"time"
)

// This file separates the keys that a server has loaded from those that its engines have computed. The server counts
// its loads, but does not say which keys they were. Each counted load is therefore a credit that explains one stored
// key, the most likely first: a key that the index has in the server's storage, then one that another server held, and
// last one that the index did not know, such as a file that is older than the cluster.

// maxLoadTime is how long after a load was counted its store event may be sent. A credit that is still unused by then
// belongs to a load that failed or to an event that was lost.
const maxLoadTime = time.Minute

// loadAccount matches the loads that one server process has counted with the stores that it has reported.
type loadAccount struct {
	open    bool      // false until the first scrape
	started float64   // identifies the process
	loads   uint64    // reading.loadedKeys at the last scrape
	readAt  time.Time // of the last scrape, by the server's clock
	// settled is false until the events of the loads before the first scrape have had a round to arrive.
	settled bool

	// credit counts the loads that explain no store yet. Of those, oldCredit were counted by oldCreditAt.
	credit, oldCredit uint64
	oldCreditAt       time.Time

	// These stores are explained only provisionally. The server counts a load before it reports the store, so their
	// credit may belong to stores that are still on their way.
	elsewhere, fresh tally
}

// computed returns which stores were computed, including any that earlier calls have held back. known is false if the
// reading cannot tell. The stores must have been taken before the scrape, so that r includes all of their loads.
func (a *loadAccount) computed(s *stores, r *reading) (fresh, recomputed tally, known bool) {
	if !a.follow(s, r) {
		return tally{}, tally{}, false
	}
	a.expireCredit(s.firstSent)

	// Take back the credit that the provisional stores have used, and spend it first on the keys that were in storage.
	newLoads := r.loadedKeys - a.loads
	available := a.credit + newLoads
	a.credit = available + a.elsewhere.keys + a.fresh.keys
	a.credit -= min(s.inStorage, a.credit)

	// More loaded keys may be on their way if reports are delayed, if some loads explain nothing yet, or if stores
	// for the loads of an earlier round have arrived just now.
	delayed := !s.lastSent.IsZero() && s.lastSent.Before(a.readAt)
	indexed := s.inStorage + s.elsewhere.keys
	moreMayFollow := delayed || available > indexed+s.fresh.keys || indexed > newLoads
	recomputed = a.explain(&a.elsewhere, s.elsewhere, moreMayFollow)
	fresh = a.explain(&a.fresh, s.fresh, moreMayFollow)

	// The old credit is spent first. Once it is gone, the remaining credit begins to age.
	a.oldCredit -= min(available-a.credit, a.oldCredit)
	if a.oldCredit == 0 {
		a.oldCredit = a.credit
		a.oldCreditAt = r.serverTime
	}

	known = a.settled && r.countsLoads
	a.loads = r.loadedKeys
	a.readAt = r.serverTime
	a.settled = true
	return fresh, recomputed, known
}

// follow opens a new account if a reading is the first of its process. It returns false if the stores cannot be matched
// with the reading, because they may be from the previous process, or from loads that precede the account.
func (a *loadAccount) follow(s *stores, r *reading) (matches bool) {
	restarted := a.open && (a.started != r.started || r.loadedKeys < a.loads)
	switch {
	case s.fromStart:
		*a = loadAccount{open: true, started: r.started, settled: true}
	case !a.open || restarted:
		*a = loadAccount{open: true, started: r.started, loads: r.loadedKeys, settled: r.loadedKeys == 0}
		return !restarted && a.settled
	}
	return true
}

// expireCredit drops the old credit if a report was sent more than maxLoadTime after it was counted.
func (a *loadAccount) expireCredit(sent time.Time) {
	if !a.oldCreditAt.IsZero() && sent.Sub(a.oldCreditAt) > maxLoadTime {
		a.credit -= a.oldCredit
		a.oldCredit = 0
	}
}

// explain spends credit on the provisional stores and then on the new ones, and returns those for which it did not
// suffice. The explained new stores become provisional. The earlier ones are final, unless more may follow.
func (a *loadAccount) explain(provisional *tally, stored tally, moreMayFollow bool) (computed tally) {
	earlier, computed := provisional.split(a.credit)
	a.credit -= earlier.keys
	loaded, rest := stored.split(a.credit)
	a.credit -= loaded.keys
	computed.add(rest)
	if moreMayFollow {
		loaded.add(earlier)
	}
	*provisional = loaded
	return computed
}
