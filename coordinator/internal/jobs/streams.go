package jobs

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/evidence"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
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

// probe finds out whether a silent server is idle, or whether its last report is lost or stuck in a relay. It has the
// server prefetch prompts that it should hold, until one is found. That transfers nothing, but causes an access event.
// The sequence number of its report reveals a loss, and the timestamp a delay.
func (s *streams) probe(server directory.Server, prompts []plan.Prompt, then func(probeOutcome)) {
	var try func(prompts []plan.Prompt, soFar probeOutcome)
	try = func(prompts []plan.Prompt, soFar probeOutcome) {
		if len(prompts) == 0 {
			then(soFar)
			return
		}
		began := s.run.Now()
		s.run.prefetch(server, prompts[0], shortPrefetchTimeout, func(result plan.PrefetchResult, err error) {
			switch {
			case plan.Refuses(err, ""):
				try(prompts[1:], soFar)
			case err != nil || result.Forgotten:
				then(probeFailed)
			case result.FoundKeys == 0:
				try(prompts[1:], probeFoundNothing)
			default:
				s.tracker(server.ID).Probed(began, s.run.Now())
				then(probeExecuted)
			}
		})
	}
	try(prompts, probeImpossible)
}

// awaitProbes calls then once the probed servers have reported, or are known to be delayed.
func (s *streams) awaitProbes(servers []directory.Server, then func()) {
	isAwaited := func(server directory.Server) bool { return s.judge(server.ID).AwaitsProbe() }
	s.run.waitUntil(func() bool { return !slices.ContainsFunc(servers, isAwaited) }, time.Time{}, then)
}

// sampleStatus obtains the status of each server, and passes them to then by server ID.
func (r *Run) sampleStatus(servers []directory.Server, then func(map[string]plan.Status)) {
	statuses := make(map[string]plan.Status, len(servers))
	forEachServer(servers, func(server directory.Server, done func()) {
		sample := &plan.Sample{Server: server}
		r.Do(sample, func() {
			statuses[server.ID] = sample.Status
			done()
		})
	}, func() { then(statuses) })
}

// forEachServer starts a task for each server, at most maxConcurrentServers at a time, and calls then when all are
// done. A task must not call done before it returns.
func forEachServer(servers []directory.Server, task func(server directory.Server, done func()), then func()) {
	finished := joinAll(len(servers), then)
	var startNext func()
	startNext = func() {
		if len(servers) == 0 {
			return
		}
		server := servers[0]
		servers = servers[1:]
		task(server, func() {
			startNext()
			finished()
		})
	}
	for range maxConcurrentServers {
		startNext()
	}
}
