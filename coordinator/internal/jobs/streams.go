package jobs

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/evidence"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// maxConcurrentSamples limits the requests for GET /status that one job has in flight.
const maxConcurrentSamples = 32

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
	if t := s.trackers[id]; t == nil || t.registrationID != server.Lease {
		s.trackers[id] = &trackedStream{registrationID: server.Lease}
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

// sample is like Run.sampleStatus, but also passes the statuses to the trackers.
func (s *streams) sample(servers []directory.Server, then func(map[string]plan.Status)) {
	for _, server := range servers {
		s.tracker(server.ID) // It must see the reports that arrive during the request.
	}
	s.run.sampleStatus(servers, func(statuses map[string]plan.Status) {
		for _, server := range servers {
			switch status := statuses[server.ID]; {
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
		then(statuses)
	})
}

// sampleStatus obtains the status of each server, at most maxConcurrentSamples at a time, and passes them to then by
// server ID.
func (r *Run) sampleStatus(servers []directory.Server, then func(map[string]plan.Status)) {
	statuses := make(map[string]plan.Status, len(servers))
	if len(servers) == 0 {
		then(statuses)
		return
	}
	started := 0
	var sampleNext func()
	sampleNext = func() {
		sample := &plan.Sample{Server: servers[started]}
		started++
		r.Do(sample, func() {
			statuses[sample.Server.ID] = sample.Status
			if started < len(servers) {
				sampleNext()
			} else if len(statuses) == len(servers) {
				then(statuses)
			}
		})
	}
	for range min(len(servers), maxConcurrentSamples) {
		sampleNext()
	}
}
