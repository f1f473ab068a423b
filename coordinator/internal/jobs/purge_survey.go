package jobs

import (
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
	"github.com/kvctrl/kvctrl/registry"
)

// A purge deletes only what the index lists, so it succeeds only if the index was complete at some moment while it ran.

// maxSurveyRounds is how often a survey asks the servers while reports seem delayed. A server that falls idle during a
// round looks like one with a backlog, so even a healthy fleet can need more than one.
const maxSurveyRounds = 3

// checkpoint is a moment after the start of the purge, by one server's clock.
type checkpoint struct {
	// position is where the server's stream was before that moment.
	position directory.StreamRef
	// at is 0 if the server does not reveal its time.
	at registry.Micros
}

// recordCheckpoint keeps the earliest checkpoint of each registration, which a stream with a steady delay can reach.
func (p *purger) recordCheckpoint(position directory.StreamRef, status *plan.Status) {
	c := checkpoint{position: position}
	if !status.ServerTime.IsZero() {
		c.at = registry.Micros(status.ServerTime.Add(plan.ServerTimeError).UnixMicro())
	}
	old, found := p.checkpoints[position.Instance]
	isCurrent := found && old.position.RegistrationID == position.RegistrationID
	if status.Reachable && (!isCurrent || old.at == 0 || c.at != 0 && c.at < old.at) {
		p.checkpoints[position.Instance] = c
	}
}

// caughtUp reports whether a server's stream has passed its checkpoint. sent is the time of its latest report. Both
// times come from the server's clock, and known is false if either is missing.
func (p *purger) caughtUp(stream directory.StreamRef, sent registry.Micros) (caughtUp, known bool) {
	c := p.checkpoints[stream.Instance]
	sameClock := c.position.RegistrationID == stream.RegistrationID || c.position.Incarnation == stream.Incarnation
	known = c.at != 0 && sent != 0 && sameClock
	return known && hasAdvanced(c.position, stream) && sent >= c.at, known
}

func hasAdvanced(from, to directory.StreamRef) bool {
	return from.Incarnation != to.Incarnation || from.Next != to.Next
}

// position returns the position of a server's stream, and whether the stream has a gap.
func (p *purger) position(id string) (position directory.StreamRef, gap bool) {
	stream, _ := p.Directory.StreamState(id)
	server, _ := p.Directory.Server(id)
	stream.Instance, stream.RegistrationID = id, server.Lease // It may have no stream yet.
	return stream.StreamRef, stream.Gap
}

// reportTimes returns the time of each server's latest report, by its own clock.
func (env *Env) reportTimes() map[string]registry.Micros {
	sent := map[string]registry.Micros{}
	for _, stream := range env.Directory.Streams() {
		sent[stream.Instance] = stream.Sent
	}
	return sent
}

// survey checks whether any report is missing. A lost report leaves a gap only when a later one arrives, and a relay
// or Kafka may be delivering a backlog, so a server passes if a report that it sent during the purge has arrived. A
// server that reports nothing must have no more keys than its index. One that has expired is usually gone for good, so
// it only gets a warning.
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
	samples := make([]*plan.Sample, len(servers))
	positions := make([]directory.StreamRef, len(servers))
	conclude := func() {
		p.withdrawWarnings(purge.ServerExpired, "")
		p.withdrawWarnings(purge.NotVerified, "")
		p.warned = append(p.warned, unasked...)
		p.doubts, p.silent = IndexDoubts(p.Directory), nil
		sent := p.reportTimes()
		for i, server := range servers {
			p.checkServer(positions[i], &samples[i].Status, sent[server.ID])
		}
		delayed := slices.ContainsFunc(p.doubts, func(f purge.Finding) bool { return f.Reason == purge.ReportsDelayed })
		if delayed && round < maxSurveyRounds {
			p.surveyRound(round+1, then)
			return
		}
		p.progress.IndexWasComplete = len(p.doubts) == 0
		then()
	}

	sampled := joinAll(len(servers), func() { p.wait(directory.ReportLag, conclude) })
	for i, server := range servers {
		positions[i], _ = p.position(server.ID)
		samples[i] = &plan.Sample{Server: server}
		p.Do(samples[i], sampled)
	}
}

// checkServer records the doubt or the warning about one server. before is the position of its stream when the status
// was requested.
func (p *purger) checkServer(before directory.StreamRef, status *plan.Status, sent registry.Micros) {
	id := before.Instance
	p.recordCheckpoint(before, status)
	position, gap := p.position(id)
	caughtUp, known := p.caughtUp(position, sent)
	advanced := hasAdvanced(before, position)
	unlisted := status.ResidentKeys - p.Directory.Chunks().L1Keys(id)
	switch {
	case gap, caughtUp:
	case !status.Reachable:
		p.doubts = append(p.doubts, purge.Finding{Reason: purge.ServerUnreachable, Subject: id})
	case advanced && (known || position.RegistrationID != before.RegistrationID):
		p.doubtDelayed(id, sent)
	case advanced:
		p.warn(purge.Finding{Reason: purge.NotVerified, Subject: id})
	case unlisted > 0:
		p.doubts = append(p.doubts, purge.Finding{Reason: purge.IndexIncomplete, Subject: l1Name(id)})
	default:
		p.silent = append(p.silent, position)
		// A lower count is unknown, or means that reports of deletes are missing, and perhaps others with them.
		if unlisted < 0 || p.lostDeletes[id] || p.hadBacklog[id] {
			p.doubtSilence(id)
		}
	}
}

// doubtDelayed records that a server's latest report has arrived during the purge, but does not reach its checkpoint.
// If the report is clearly older than that, a later silence may only be a pause in the backlog.
func (p *purger) doubtDelayed(id string, sent registry.Micros) {
	p.doubts = append(p.doubts, purge.Finding{Reason: purge.ReportsDelayed, Subject: id})
	if sent != 0 && int64(p.checkpoints[id].at-sent) > (plan.ServerTimeError+directory.ReportLag).Microseconds() {
		p.hadBacklog[id] = true
	}
}

// doubtSilence warns about a server that passed the survey as idle although its reports do not arrive. Its next report
// settles the question.
func (p *purger) doubtSilence(id string) {
	if slices.ContainsFunc(p.silent, func(s directory.StreamRef) bool { return s.Instance == id }) {
		p.warn(purge.Finding{Reason: purge.NotVerified, Subject: id})
	}
}

// checkSilentServers withdraws the survey's result if the next report of a server that was silent reveals a gap or a
// backlog. The key count has then proved nothing, because the missing reports may have as many deletes as stores. A new
// leader does not check this: the change of leaders explains a gap.
func (p *purger) checkSilentServers() {
	reportTimes := sync.OnceValue(p.reportTimes)
	p.silent = slices.DeleteFunc(p.silent, func(surveyed directory.StreamRef) bool {
		id := surveyed.Instance
		position, gap := p.position(id)
		if gap {
			p.progress.IndexWasComplete, p.doubts = false, IndexDoubts(p.Directory)
		}
		if !hasAdvanced(surveyed, position) {
			return false
		}
		switch caughtUp, known := p.caughtUp(position, reportTimes()[id]); {
		case gap:
		case caughtUp:
			p.withdrawWarnings(purge.NotVerified, id)
		case known:
			p.progress.IndexWasComplete = false
			p.doubtDelayed(id, reportTimes()[id])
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
		if pool.Certain {
			doubts = append(doubts,
				purge.Finding{Reason: purge.IndexIncomplete, Subject: purge.StorageName(pool.Holder())})
		}
	}
	return doubts
}
