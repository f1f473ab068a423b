package jobs

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/evidence"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/pools"
)

// A purge deletes only what the index lists, so it succeeds only if the index was complete at some moment while it ran.

// maxSurveyRounds is how often a survey asks the servers while reports seem delayed. A server that falls idle during a
// round looks like one with a backlog, so even a healthy fleet can need more than one.
const maxSurveyRounds = 3

// survey checks whether any report is missing. A lost report leaves a gap only when a later one arrives, and a relay
// or Kafka may be delivering a backlog, so a server passes if a report that it sent during the purge has arrived. A
// silent server is probed. If that is impossible, it must have no more keys than its index. One that has expired is
// unlikely to return, so it only gets a warning.
func (p *purger) survey(then func()) { p.surveyRound(1, then) }

func (p *purger) surveyRound(round int, then func()) {
	servers := p.Directory.State().Servers
	servers = slices.DeleteFunc(servers, func(s directory.Server) bool { return s.Unverified() })
	var unasked []purge.Finding
	for _, id := range p.Directory.ExpiredServers() {
		unasked = append(unasked, purge.Finding{Reason: purge.ServerExpired, Subject: id})
	}
	for _, reporter := range p.Directory.ActiveReporters() {
		if server, registered := p.Directory.Server(reporter.Instance); !registered || server.Unverified() {
			unasked = append(unasked, purge.Finding{Reason: purge.NotVerified, Subject: reporter.Instance})
		}
	}
	conclude := func(statuses map[string]plan.Status) {
		p.withdrawWarnings(purge.ServerExpired, "")
		p.withdrawWarnings(purge.NotVerified, "")
		p.warned = append(p.warned, unasked...)
		p.doubts, p.silent, p.surveyedAt = IndexDoubts(p.Directory), nil, p.Now()
		for _, server := range servers {
			p.checkServer(server.ID, statuses[server.ID].Reachable)
		}
		delayed := slices.ContainsFunc(p.doubts, func(f purge.Finding) bool { return f.Reason == purge.ReportsDelayed })
		if delayed && round < maxSurveyRounds {
			p.surveyRound(round+1, then)
			return
		}
		p.progress.IndexWasComplete = len(p.doubts) == 0
		then()
	}

	p.streams.sample(servers, func(statuses map[string]plan.Status) {
		p.wait(directory.ReportLag, func() {
			p.probeSilentServers(servers, statuses, func() { conclude(statuses) })
		})
	})
}

// checkServer records the doubt or the warning about one server.
func (p *purger) checkServer(id string, reachable bool) {
	stream := p.streams.judge(id)
	unlisted, silent := stream.Surplus()
	switch {
	case p.hasGap(id), stream.Covers(p.began) && stream.Timed():
	case !reachable:
		p.doubts = append(p.doubts, purge.Finding{Reason: purge.ServerUnreachable, Subject: id})
	case !silent && stream.State() != evidence.Unknown && !stream.Timed():
		p.warn(purge.Finding{Reason: purge.NotVerified, Subject: id})
	case !silent, stream.State() == evidence.Delayed && !stream.Unanswered():
		p.doubts = append(p.doubts, purge.Finding{Reason: purge.ReportsDelayed, Subject: id})
	case unlisted > 0:
		p.doubts = append(p.doubts, purge.Finding{Reason: purge.IndexIncomplete, Subject: l1Name(id)})
	default:
		p.silent = append(p.silent, id)
		// A lower count means that reports of deletes are missing, and perhaps others with them.
		missesReports := unlisted < 0 || p.lostDeletes[id] || stream.WasDelayed() || stream.Unanswered()
		if missesReports || !stream.Counted() || p.probeFailed[id] {
			p.doubtSilence(id)
		}
	}
}

// hasGap reports whether a server's stream has a gap mark, which IndexDoubts lists.
func (p *purger) hasGap(id string) bool {
	stream, _ := p.Directory.StreamState(id)
	return stream.Gap
}

// doubtSilence warns about a server that passed the survey as idle although its reports do not arrive. Its next report
// settles the question.
func (p *purger) doubtSilence(id string) {
	if slices.Contains(p.silent, id) {
		p.warn(purge.Finding{Reason: purge.NotVerified, Subject: id})
	}
}

// checkSilentServers withdraws the survey's result if the next report of a server that was silent reveals a gap or a
// backlog. The key count has then proved nothing, because the missing reports may have as many deletes as stores. A new
// leader does not check this: the change of leaders explains a gap.
func (p *purger) checkSilentServers() {
	p.silent = slices.DeleteFunc(p.silent, func(id string) bool {
		stream, gap := p.streams.tracker(id), p.hasGap(id)
		if gap {
			p.progress.IndexWasComplete, p.doubts = false, IndexDoubts(p.Directory)
		}
		if stream.LastReport().Before(p.surveyedAt) {
			return false
		}
		switch {
		case gap, !stream.Timed():
		case stream.Covers(p.began):
			p.withdrawWarnings(purge.NotVerified, id)
		default:
			p.progress.IndexWasComplete = false
			p.doubts = append(p.doubts, purge.Finding{Reason: purge.ReportsDelayed, Subject: id})
		}
		return true
	})
}

// watchSilentServers stores a withdrawal at once, because a pass can take long and the leader can change meanwhile.
func (p *purger) watchSilentServers() {
	wasComplete := p.progress.IndexWasComplete
	if p.checkSilentServers(); wasComplete && !p.progress.IndexWasComplete {
		p.saveProgress(func() {})
	}
	p.After(pollInterval, p.watchSilentServers)
}

// expiredServerReturned reports whether a server is back that the latest survey could not check.
func (p *purger) expiredServerReturned() bool {
	return slices.ContainsFunc(p.warned, func(f purge.Finding) bool {
		return f.Reason == purge.ServerExpired && p.Directory.IsActive(f.Subject)
	})
}

// joinAll returns a function whose nth call calls then. If n is 0, joinAll calls then itself.
func joinAll(n int, then func()) func() {
	if n == 0 {
		then()
	}
	return func() {
		if n--; n == 0 {
			then()
		}
	}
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
