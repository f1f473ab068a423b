package jobs

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

// A purge deletes only what the index lists, and events can be lost without leaving a gap. After the deletes, a survey
// therefore asks each server what its memory still holds.

// memoryCheck is the result of the survey for one registration of a server.
type memoryCheck struct {
	registrationID uint64
	at             time.Time
	stream         directory.StreamState // at that time
	// Exactly one of these is set. method says how the L1 was found to have no matching key, and unknown why the server
	// cannot tell. A doubt keeps the purge from succeeding, and is checked again.
	method, unknown string
	doubt           *purge.Finding
	// missesReports is true if events seem to be missing although there is no gap, which also affects the server's L2.
	missesReports bool
}

// reachableServers returns the registered servers, except those that are known only from a backup.
func (p *purger) reachableServers() []directory.Server {
	return slices.DeleteFunc(p.Directory.State().Servers, func(s directory.Server) bool { return s.Unverified() })
}

// checkOf returns the check of a server. It is valid if it left no doubt, and if there has been no delete, restart or
// loss of events since.
func (p *purger) checkOf(server directory.Server) (check memoryCheck, valid bool) {
	check = p.memory[server.ID]
	stream, _ := p.Directory.StreamState(server.ID)
	hasNewGap := stream.Gap && !check.stream.Gap
	lostEvents := !stream.Continues(check.stream) || hasNewGap
	isCurrent := check.at.After(p.lastDeleteAt) && check.registrationID == server.RegistrationID && !lostEvents
	return check, check.doubt == nil && isCurrent
}

// readClocks samples the servers' clocks, which are coarse, and waits until the report of a delete would be
// demonstrably newer than the purge.
func (p *purger) readClocks(t *plan.Task) error {
	p.streams.sampleAll(t, p.reachableServers())
	return p.sleep(t, directory.ReportLag)
}

// survey checks the servers that have no valid check, and updates the doubts.
func (p *purger) survey(t *plan.Task) error {
	unchecked := slices.DeleteFunc(p.reachableServers(), func(s directory.Server) bool {
		_, valid := p.checkOf(s)
		return valid
	})
	isFirst := len(p.memory) == 0 && len(unchecked) > 0
	if err := p.checkServers(t, unchecked); err != nil {
		return err
	}
	if isFirst { // Asking a large fleet can outlast the purge's patience.
		p.progressAt = p.Now()
	}
	p.doubts = p.collectDoubts()
	p.progress.IndexWasComplete = len(p.doubts) == 0
	return nil
}

// repeatSurvey gives the index a chance to be repaired, and checks the doubts again.
func (p *purger) repeatSurvey(t *plan.Task) error {
	if err := p.sleep(t, purgeRetryDelay); err != nil {
		return err
	}
	if err := p.rescanIncompleteDisks(t); err != nil {
		return err
	}
	return p.survey(t)
}

// checkServers gives the servers time to report, and then asks each for its count.
func (p *purger) checkServers(t *plan.Task, servers []directory.Server) error {
	if len(servers) == 0 {
		return nil
	}
	if p.spec.Model != "" { // The reports that follow the samples must be demonstrably newer than the last delete.
		if err := p.sleep(t, directory.ReportLag-p.Since(p.lastDeleteAt)); err != nil {
			return err
		}
	}
	statuses := p.streams.sampleAll(t, servers)
	if err := p.sleep(t, directory.ReportLag); err != nil {
		return err
	}
	if err := p.probeSilentServers(t, servers, statuses); err != nil {
		return err
	}
	return plan.TryEach(t, servers, maxConcurrentServers, func(t *plan.Task, server directory.Server) (err error) {
		var count tenantCount
		status := statuses[server.ID]
		if status.Reachable && status.ResidentKeys != 0 {
			if count, err = p.countTenant(t, server); err != nil {
				return err
			}
		}
		p.memory[server.ID] = p.judgeMemory(server, status, count)
		return nil
	})
}

// judgeMemory decides whether a server's L1 may have matching keys that the index lacks. The server's own count settles
// that for a tenant. It does not distinguish models, so their purges rely on the index, provided that the server has
// dropped no event and that all of its stores up to the last delete have been reported.
func (p *purger) judgeMemory(server directory.Server, status plan.Status, count tenantCount) memoryCheck {
	id := server.ID
	stream := p.streams.judge(id)
	unlisted, silent := stream.Surplus()
	neededUntil := p.reportsNeededUntil(server, count)
	caughtUp := stream.Timed() && stream.Covers(neededUntil)
	// Reports are still on their way if the server is sending old ones, or is delayed but has answered every probe.
	isDelayed := stream.State() == evidence.Delayed && !stream.Unanswered()
	hasBacklog := stream.Timed() && !caughtUp && (!silent || isDelayed)
	// A silent server seems idle if its key count agrees with the index, and none of its reports was late or lost.
	seemsIdle := silent && unlisted == 0 && !p.lostDeletes[id] && !stream.WasDelayed() && !stream.Unanswered()
	reportsComplete := caughtUp || seemsIdle

	check := memoryCheck{
		registrationID: server.RegistrationID,
		at:             p.Now(),
		missesReports:  !reportsComplete || count.err == errQueueOverflowed,
	}
	check.stream, _ = p.Directory.StreamState(id)
	incomplete := &purge.Finding{Reason: purge.IndexIncomplete, Subject: l1Name(id)}
	if count.err != nil {
		incomplete.Error = count.err.Error()
	}
	switch {
	case !status.Reachable:
		check.doubt = &purge.Finding{Reason: purge.ServerUnreachable, Subject: id}
	case hasBacklog, !caughtUp && p.eventsBlocked(neededUntil):
		check.doubt = &purge.Finding{Reason: purge.ReportsDelayed, Subject: id}
	case status.ResidentKeys == 0, p.spec.BySalt && count.err == nil && count.keys == 0:
		check.method = purge.ByCount
	case p.spec.Model == "" && count.err == nil:
		incomplete.Error = fmt.Sprintf("it still counts %d of the tenant's keys", count.keys)
		check.doubt = incomplete
	case p.hasGap(id), silent && unlisted > 0:
		check.doubt = incomplete
	case count.err != nil:
		check.unknown = count.err.Error()
	case !caughtUp && !p.indexHasEveryWrite(id, count):
		check.unknown = "it could not be made to report after the last delete"
	default:
		check.method = purge.ByEvents
	}
	return check
}

// reportsNeededUntil returns the time that a server's reports must cover. A model's chunks can be copied to it until
// the last delete, unless its count shows that it has stored nothing since the purge began.
func (p *purger) reportsNeededUntil(server directory.Server, count tenantCount) time.Time {
	writes, known := p.initialWrites[server.RegistrationID]
	storedNothing := known && count.all.Written == writes
	if p.spec.Model == "" || storedNothing {
		return p.began
	}
	return p.lastDeleteAt
}

// indexHasEveryWrite reports whether a server has never removed a key from L1, and the index lists as many as it has
// stored. No report is then needed, because no lost delete can hide a lost store.
func (p *purger) indexHasEveryWrite(id string, count tenantCount) bool {
	stream, _ := p.Directory.StreamState(id)
	return !stream.AwaitsReport && count.all == plan.KeyFlow{Written: p.Directory.Chunks().L1Keys(id)}
}

// collectDoubts returns the doubts about the servers, registered or not, and about the stores that had lost reports
// when the deletes began. A later loss in a store only causes a warning.
func (p *purger) collectDoubts() (doubts []purge.Finding) {
	for _, server := range p.reachableServers() {
		if doubt := p.memory[server.ID].doubt; doubt != nil {
			doubts = append(doubts, *doubt)
		}
	}
	for _, doubt := range p.unsurveyedLosses() {
		if p.lostBefore[doubt.Subject] || strings.HasSuffix(doubt.Subject, "/l1") {
			doubts = append(doubts, doubt)
		}
	}
	return doubts
}

// unsurveyedLosses is IndexDoubts without the L1s that the survey judges.
func (p *purger) unsurveyedLosses() []purge.Finding {
	surveyed := map[string]bool{}
	for _, server := range p.reachableServers() {
		surveyed[l1Name(server.ID)] = true
	}
	return slices.DeleteFunc(IndexDoubts(p.Directory), func(f purge.Finding) bool { return surveyed[f.Subject] })
}

// hasGap reports whether a server's stream has a gap mark.
func (p *purger) hasGap(id string) bool {
	stream, _ := p.Directory.StreamState(id)
	return stream.Gap
}

func l1Name(server string) string {
	return purge.StorageName(chunks.Holder{Instance: server, Tier: chunks.L1})
}

// IndexDoubts lists the storages about which reports are known to be lost.
func IndexDoubts(d Directory) (doubts []purge.Finding) {
	var ids []string
	for _, server := range d.State().Servers {
		ids = append(ids, server.ID)
	}
	for _, reporter := range d.ActiveReporters() {
		ids = append(ids, reporter.Instance)
	}
	slices.Sort(ids)
	for _, id := range slices.Compact(ids) {
		if stream, _ := d.StreamState(id); stream.Gap {
			doubts = append(doubts, purge.Finding{Reason: purge.IndexIncomplete, Subject: l1Name(id)})
		}
	}
	for _, pool := range d.IncompletePools() {
		if pools.CompletenessOf(d, pool.Pool) == pools.EventsLost {
			doubts = append(doubts, purge.Finding{Reason: purge.IndexIncomplete, Subject: pools.ID(pool.Pool)})
		}
	}
	return doubts
}
