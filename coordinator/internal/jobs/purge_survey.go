package jobs

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
)

// A purge deletes only what the index lists, so it succeeds only if the index was complete at some moment while it ran.

// survey checks whether any report is missing. A lost report leaves a gap only when a later one arrives, so a server
// that reports nothing during the survey must answer, and must have no more keys than its index. A server that has
// expired is usually gone for good, so it only gets a warning.
func (p *purger) survey(then func()) {
	servers := p.Directory.State().Servers
	servers = slices.DeleteFunc(servers, func(s directory.Server) bool { return s.Unverified() })
	var expired []purge.Finding
	for _, id := range p.Directory.ExpiredServers() {
		expired = append(expired, purge.Finding{Reason: purge.ServerExpired, Subject: id})
	}
	samples := make([]*plan.Sample, len(servers))
	positions := make([]directory.StreamRef, len(servers))
	conclude := func() {
		p.doubts, p.silent = IndexDoubts(p.Directory), nil
		for i, server := range servers {
			stream, _ := p.Directory.StreamState(server.ID)
			unlisted := samples[i].Status.ResidentKeys - p.Directory.Chunks().L1Keys(server.ID)
			switch {
			case stream.Gap, stream.StreamRef != positions[i] && stream.RegistrationID == positions[i].RegistrationID:
			case !samples[i].Status.Reachable:
				p.doubts = append(p.doubts, purge.Finding{Reason: purge.ServerUnreachable, Subject: server.ID})
			case unlisted > 0:
				p.doubts = append(p.doubts, purge.Finding{Reason: purge.IndexIncomplete, Subject: l1Name(server.ID)})
			default:
				stream.Instance = server.ID // It may have no stream yet.
				p.silent = append(p.silent, stream.StreamRef)
			}
		}
		p.progress.IndexWasComplete = len(p.doubts) == 0
		p.progress.Warnings = limitFindings(expired)
		then()
	}

	sampled := joinAll(len(servers), func() { p.wait(directory.ReportLag, conclude) })
	for i, server := range servers {
		stream, _ := p.Directory.StreamState(server.ID)
		positions[i], samples[i] = stream.StreamRef, &plan.Sample{Server: server}
		p.Do(samples[i], sampled)
	}
}

// checkSilentServers withdraws the survey's result if the next report of a server that was silent has revealed a gap.
// The key count has then proved nothing, because the lost report may have had as many deletes as stores. A new leader
// does not check this: the change of leaders explains a gap.
func (p *purger) checkSilentServers() {
	p.silent = slices.DeleteFunc(p.silent, func(surveyed directory.StreamRef) bool {
		stream, _ := p.Directory.StreamState(surveyed.Instance)
		if stream.Gap {
			p.progress.IndexWasComplete, p.doubts = false, IndexDoubts(p.Directory)
		}
		return stream.Next != surveyed.Next
	})
}

// watchSilentServers stores a withdrawal at once, because a pass can take long and the leader can change meanwhile.
func (p *purger) watchSilentServers() {
	wasComplete := p.progress.IndexWasComplete
	if p.checkSilentServers(); wasComplete && !p.progress.IndexWasComplete {
		p.save(func(directory.JobVerdict) {})
	}
	p.After(pollInterval, p.watchSilentServers)
}

// expiredServerReturned reports whether a server is back that the latest survey could not check.
func (p *purger) expiredServerReturned() bool {
	return slices.ContainsFunc(p.progress.Warnings, func(f purge.Finding) bool {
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

// warnings lists what the index may lack, other than the doubts that keep the purge from succeeding.
func (p *purger) warnings() (found []purge.Finding) {
	found = slices.Clone(p.progress.Warnings)
	if p.progress.IndexWasComplete {
		for _, doubt := range IndexDoubts(p.Directory) {
			found = append(found, purge.Finding{Reason: purge.ReportsLost, Subject: doubt.Subject})
		}
	}
	for _, pool := range p.Directory.IncompletePools() {
		if !pool.Certain {
			found = append(found, purge.Finding{Reason: purge.NotListed, Subject: purge.StorageName(pool.Holder())})
		}
	}
	return found
}
