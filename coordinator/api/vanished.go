package api

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/vanished"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// codeVanished is the state of an MP server that has expired without deregistering or being drained, and has
// not been replaced.
const codeVanished = "vanished"

// sinceLastSeen returns the time since the last heartbeat of a vanished MP server.
func (s *Server) sinceLastSeen(record vanished.Server) time.Duration {
	return max(s.opts.Now().Sub(time.UnixMicro(int64(record.LastSeen))), 0)
}

// vanishedByID returns the records of the vanished MP servers, and adds those without indexed chunks to usages.
func vanishedByID(dir *directory.Directory, usages map[string]*Usage) map[string]vanished.Server {
	records := map[string]vanished.Server{}
	for _, record := range dir.Vanished() {
		records[record.ID] = record
		if usages[record.ID] == nil {
			usages[record.ID] = &Usage{ID: record.ID, Modules: []storageModule{}}
		}
	}
	return records
}

// restoredAdvice is for the servers of a backup while none of them has reached the restored cluster.
const restoredAdvice = "no server has connected since the restore. If the replicas have new addresses, copy the " +
	"files from kvctrld init and restart every agent, or correct the servers' coordinator URL; if a server is " +
	"permanently gone, run kvctrld forget NAME"

// addVanishedServers adds a problem for each vanished MP server.
func (s *Server) addVanishedServers(records []vanished.Server, problems *replica.Problems) {
	isRestored := s.opts.Directory.AwaitingContact()
	for _, record := range records {
		finding := problem.Vanished.Newf("expired without deregistering, last seen %s ago at %s",
			replica.Ago(s.sinceLastSeen(record)), record.Address)
		if isRestored {
			finding = problem.Vanished.Newf("is in the backup at %s, but has not connected to the restored cluster",
				record.Address).WithAdvice(restoredAdvice)
		}
		problems.AddFinding(finding.Of(problem.Server, record.ID))
	}
}
