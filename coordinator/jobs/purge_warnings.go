package jobs

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

// warn adds a warning, or adds its keys to the one with the same reason and subject.
func (p *purger) warn(warning purge.Finding) {
	i := slices.IndexFunc(p.warned, func(f purge.Finding) bool {
		return f.Reason == warning.Reason && f.Subject == warning.Subject
	})
	if i < 0 {
		p.warned = append(p.warned, warning)
	} else {
		p.warned[i].Keys += warning.Keys
	}
}

// saveProgress stores the progress with the warnings so far, so that they survive a leader change.
func (p *purger) saveProgress(t *plan.Task) error {
	p.progress.Warnings = condenseWarnings(p.warned, purge.MaxFindings)
	return p.saveStatus(t)
}

// recordVerdict puts the obstacles, the final warnings and the result of the verification into the progress.
func (p *purger) recordVerdict(obstacles []purge.Finding) {
	c := p.coverage()
	warnings := slices.DeleteFunc(p.indexWarnings(), c.settles)
	warnings = append(warnings, c.warnings...)
	p.progress.Verified = p.verification != nil && len(obstacles)+len(warnings)+len(c.unverified) == 0
	p.progress.Unverified = c.unverified
	if len(c.unverified) > purge.MaxFindings {
		const named = purge.MaxFindings - 1
		p.progress.Unverified = append(c.unverified[:named], fmt.Sprintf("%d others", len(c.unverified)-named))
	}

	// The remaining warnings do not mean that anything may remain on an MP server.
	warnings = append(warnings, p.Inspector.InEngines(p.spec.Filter)...)
	isInProcess := func(f purge.Finding) bool { return f.Reason == purge.InProcessEngines }
	if slices.ContainsFunc(warnings, isInProcess) && len(p.inventory()) == 0 {
		p.progress.Verified = false // Every cache of the fleet is out of reach.
	}
	isMatch := func(f purge.Finding) bool {
		return f.Reason == purge.LeftoverFiles || f.Reason == purge.AmbiguousName || f.Reason == purge.EngineCache
	}
	stored, _ := p.record.Load()
	matched := p.progress.DeletedKeys+stored.PurgeProgress.ReleasedPins > 0 || slices.ContainsFunc(warnings, isMatch)
	if !matched && len(obstacles) == 0 {
		warnings = append(warnings, purge.Finding{Reason: purge.NothingMatched})
	}
	p.progress.Obstacles = limitFindings(obstacles)
	p.progress.Warnings = condenseWarnings(warnings, purge.MaxFindings-1) // The inventory needs at least one page.
	p.progress.Inspected = purge.NewInventory(p.inventory(), purge.MaxFindings-len(p.progress.Warnings))
	p.usePoolNames()
}

// indexWarnings lists what may remain because the index may lack it, other than the obstacles.
func (p *purger) indexWarnings() []purge.Finding {
	found := slices.Clone(p.warned)
	// An expired server has left the index, but may still be running with its chunks.
	for _, id := range p.Directory.ExpiredServers() {
		found = append(found, purge.Finding{Reason: purge.ServerExpired, Subject: id})
	}
	if p.progress.IndexWasComplete {
		found = slices.Concat(found, p.uncheckedServers(), p.lostReports())
	}
	for _, pool := range p.knownPools() {
		if s := p.storages[pool.Holder()]; p.needsListing(pool) && (s == nil || !s.markedByPurge) {
			found = append(found,
				purge.Finding{Reason: purge.NotListed, Subject: pools.ID(pool), Error: p.describeOverlap(pool)})
		}
	}
	return found
}

// uncheckedServers returns a warning for each running server whose memory the survey could not check.
func (p *purger) uncheckedServers() (found []purge.Finding) {
	add := func(id, cause string) {
		found = append(found, purge.Finding{Reason: purge.NotVerified, Subject: id, Error: cause})
	}
	for _, server := range p.reachableServers() {
		if check, valid := p.checkOf(server); !valid {
			add(server.ID, "it has registered or lost reports since the survey")
		} else if check.unknown != "" {
			add(server.ID, check.unknown)
		}
	}
	for _, reporter := range p.Directory.ActiveReporters() {
		if server, registered := p.Directory.Server(reporter.Instance); !registered || server.Unverified() {
			add(reporter.Instance, "it is not registered")
		}
	}
	return found
}

// lostReports returns a warning for each storage whose reports are known or suspected to be missing.
func (p *purger) lostReports() (found []purge.Finding) {
	var names []string
	for _, doubt := range p.unsurveyedLosses() {
		names = append(names, doubt.Subject)
	}
	missesReports := func(s directory.Server) bool { return p.memory[s.ID].missesReports }
	for _, pool := range p.Directory.Pools() {
		if slices.ContainsFunc(p.Directory.MountingServers(pool), missesReports) {
			names = append(names, pools.ID(pool))
		}
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		found = append(found, purge.Finding{Reason: purge.ReportsLost, Subject: name})
	}
	return found
}

// needsListing reports whether a pool may hold keys that were never reported. Lost reports have their own findings.
func (p *purger) needsListing(pool directory.Pool) bool {
	state := pools.CompletenessOf(p.Directory, pool)
	return state == pools.AwaitsListing || state == pools.NotInspected
}

// condenseWarnings returns at most limit warnings. If there are more, the last one for each frequent reason
// stands for the rest, so that no reason and no key goes unmentioned.
func condenseWarnings(warnings []purge.Finding, limit int) (kept []purge.Finding) {
	var reasons []string
	byReason := map[string][]purge.Finding{}
	for _, f := range warnings {
		if byReason[f.Reason] == nil {
			reasons = append(reasons, f.Reason)
		}
		byReason[f.Reason] = append(byReason[f.Reason], f)
	}
	for perReason := limit; ; perReason-- {
		kept = nil
		for _, reason := range reasons {
			group := byReason[reason]
			if len(group) <= perReason {
				kept = append(kept, group...)
				continue
			}
			named, rest := group[:perReason-1], group[perReason-1:]
			summary := purge.Finding{Reason: reason, Subject: fmt.Sprintf("each of %d others", len(rest))}
			for _, f := range rest {
				summary.Keys += f.Keys
			}
			kept = append(append(kept, named...), summary)
		}
		if len(kept) <= limit || perReason == 1 {
			return kept[:min(len(kept), limit)]
		}
	}
}
