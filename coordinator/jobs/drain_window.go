package jobs

import (
	"maps"
	"math"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file decides how old a chunk may be and still be drained.

// drainWindow is the period in which a chunk must have been used to be drained, in the minutes of the chunks' stamps.
type drainWindow struct {
	fixedAt            time.Time // by this leader's clock; zero until the first scan
	nowMinute, minutes int64     // at that time
	seconds            int64     // the job's setting at that time
}

// currentScope returns the scope of the drain's scans.
//
// The window ends at the last use of a chunk that only the drained server holds, or at the job's creation if that is
// earlier. A wrong clock, here or at the replica that stamped the chunks, can therefore not leave the window empty. Its
// beginning is fixed, so a chunk does not drop out of a slow drain by growing old.
func (d *drain) currentScope() chunks.Scope {
	setting := d.job.Copy.WindowSeconds
	scope := d.Directory.Scope(d.timestamp(), time.Duration(setting)*time.Second+max(d.age(d.job.Created), 0))
	w := &d.window
	if w.fixedAt.IsZero() || w.seconds != setting {
		if idle, found := d.idleMinutesOfUniqueData(scope); found {
			scope.WindowMinutes = max(scope.WindowMinutes, idle+setting/60)
		}
		*w = drainWindow{fixedAt: d.Now(), nowMinute: scope.NowMinute, minutes: scope.WindowMinutes, seconds: setting}
	}
	// The window grows by the minutes that have passed, so that its beginning stays fixed.
	elapsed := max(scope.NowMinute-w.nowMinute, int64(d.Since(w.fixedAt)/time.Minute))
	scope.NowMinute = w.nowMinute + elapsed
	scope.WindowMinutes = w.minutes + elapsed
	return scope
}

// idleMinutesOfUniqueData returns the time since the last use of a chunk that only the drained server holds. If there
// is none, it considers the chunks whose other copies are not confirmed. What an earlier drain has saved counts as
// unique, or each repetition would reach further into the past.
func (d *drain) idleMinutesOfUniqueData(scope chunks.Scope) (idle int64, found bool) {
	scope.Servers = maps.Clone(scope.Servers)
	for id, trust := range scope.Servers {
		if trust.L1 {
			trust.Preference = 1 // The scan names such a server as the holder if there is one.
			scope.Servers[id] = trust
		}
	}
	const none = math.MaxInt64
	unique := int64(none)
	doubtful := int64(none)
	sameWindow := d.job.Copy.WindowSeconds == d.previous.Account.WindowSeconds
	for _, c := range d.candidates(scope) {
		isNewer := c.IdleMinutes < unique
		isNewerUnique := isNewer && (c.Holder == "" || (sameWindow && d.wasAtRisk(c)))
		if isNewerUnique && !IsPartial(d.Directory, c.Hash) {
			unique = c.IdleMinutes
		} else if c.Holder != "" && !scope.Servers[c.Holder].L1 {
			doubtful = min(doubtful, c.IdleMinutes)
		}
	}
	if unique != none {
		return unique, true
	}
	return doubtful, doubtful != none
}

// withoutWindow returns a scope that covers chunks of any age.
func withoutWindow(scope chunks.Scope) chunks.Scope {
	scope.WindowMinutes = math.MaxInt64
	return scope
}
