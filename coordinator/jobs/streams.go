package jobs

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// maxConcurrentServers limits the servers that one job samples, or that a purge probes, at a time.
const maxConcurrentServers = 32

// streams feeds an evidence.Tracker for each server that a job samples.
type streams struct {
	run *Run
	// trackers holds the trackers by server ID. A server that registers again gets a new one.
	trackers map[string]*trackedStream
}

type trackedStream struct {
	registrationID uint64
	evidence.Tracker
}

// watchStreams follows the reports of one server, or of all if server is empty, until the job ends.
func (r *Run) watchStreams(server string) *streams {
	s := &streams{run: r, trackers: map[string]*trackedStream{}}
	r.Watch(&plan.Watch{Server: server, Reports: true}, func(events plan.Events) {
		for _, report := range events.Reports {
			if s.trackers[report.Server] != nil {
				s.tracker(report.Server).Reported(report.Report)
			}
		}
	})
	return s
}

// tracker returns the tracker of a server's current registration.
func (s *streams) tracker(id string) *evidence.Tracker {
	server, _ := s.run.Directory.Server(id)
	if t := s.trackers[id]; t == nil || t.registrationID != server.RegistrationID {
		s.trackers[id] = &trackedStream{registrationID: server.RegistrationID}
	}
	return &s.trackers[id].Tracker
}

// judge returns the tracker of a server, after comparing it with the directory.
func (s *streams) judge(id string) *evidence.Tracker {
	t := s.tracker(id)
	stream, _ := s.run.Directory.StreamState(id)
	t.Compare(s.run.Now(), stream.Gap, s.run.Directory.Chunks().L1Keys(id))
	return t
}

// sampleAll obtains the status of each server, and passes it to the server's tracker. It returns them by server ID.
func (s *streams) sampleAll(t *plan.Task, servers []directory.Server) map[string]plan.Status {
	for _, server := range servers {
		s.tracker(server.ID) // It must see the reports that arrive during the request.
	}
	statuses := make(map[string]plan.Status, len(servers))
	plan.ForEach(t, servers, maxConcurrentServers, func(t *plan.Task, server directory.Server) {
		statuses[server.ID] = sampleStatus(t, server)
	})
	for _, server := range servers {
		s.record(server, statuses[server.ID])
	}
	return statuses
}

// sampleOne is like sampleAll, for one server.
func (s *streams) sampleOne(t *plan.Task, server directory.Server) plan.Status {
	s.tracker(server.ID) // It must see the reports that arrive during the request.
	status := sampleStatus(t, server)
	s.record(server, status)
	return status
}

// record passes a server's status to its tracker.
func (s *streams) record(server directory.Server, status plan.Status) {
	switch {
	case !s.run.stillRegistered(server): // The response may be from another process.
	case !status.Reachable:
		s.tracker(server.ID).SampleFailed()
	default:
		s.tracker(server.ID).Sampled(evidence.Sample{
			Requested: status.Requested, Received: status.Received,
			ServerTime: status.ServerTime, ResidentKeys: status.ResidentKeys,
		})
	}
}

// sampleStatus obtains the status of a server.
func sampleStatus(t *plan.Task, server directory.Server) plan.Status {
	sample := &plan.Sample{Server: server}
	t.Do(sample)
	return sample.Status
}

// probeOutcome is the result of an attempt to make a server report.
type probeOutcome int

const (
	// probeImpossible means that there was no prompt, or that the server has no engine for any of them.
	probeImpossible probeOutcome = iota
	// probeFoundNothing means that the server lacks the prompts, or cannot prefetch their model.
	probeFoundNothing
	// probeFailed means that a request got no usable response.
	probeFailed
	// probeExecuted means that a report is due.
	probeExecuted
)

// probeServer finds out whether a silent server is idle, or whether its last report is lost or stuck in a relay. It has
// the server prefetch prompts that it should hold, until one is found. That causes an access event, and
// transfers at most a prefix that the server lacks. The sequence number of its report reveals a loss, and the timestamp
// a delay.
func (s *streams) probeServer(t *plan.Task, server directory.Server, prompts []plan.Prompt) probeOutcome {
	outcome := probeImpossible
	for _, prompt := range prompts {
		began := s.run.Now()
		switch result, err := s.run.prefetch(t, server, prompt, shortPrefetchTimeout); {
		case plan.IsRejection(err, ""): // The next prompt may be for another engine.
		case err != nil || result.Forgotten:
			return probeFailed
		case result.FoundKeys == 0:
			outcome = probeFoundNothing
		default:
			s.tracker(server.ID).Probed(began, s.run.Now())
			return probeExecuted
		}
	}
	return outcome
}

// awaitProbeReports waits until the probed servers have reported, or are known to be delayed.
func (s *streams) awaitProbeReports(t *plan.Task, servers []directory.Server) error {
	isAwaited := func(server directory.Server) bool { return s.judge(server.ID).AwaitsProbe() }
	return s.run.await(t, func() bool { return !slices.ContainsFunc(servers, isAwaited) })
}
