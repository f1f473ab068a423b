package jobs

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/evidence"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// This file holds the callback forms of the waits, for the planners that are not tasks yet.

// callbackState is the part of Run that only those planners use.
type callbackState struct {
	// stop ends the job with an error. It is finish, unless the job must clean up first.
	stop    func(error)
	outcome plan.Mailbox[error]
	// prefetches holds the running prefetches, oldest first.
	prefetches []*prefetch
}

// withCallbacks runs a planner until it calls finish.
func withCallbacks(start func(*Run)) func(*plan.Task, *Run) error {
	return func(t *plan.Task, r *Run) error {
		r.stop = r.finish
		start(r)
		return r.outcome.Receive(t)
	}
}

// finish ends the job. A nil error means success. No pending callback is called afterwards.
func (r *Run) finish(err error) {
	r.abandonPrefetches()
	r.Forget()
	r.outcome.Send(err)
}

// save passes the verdict of trySaveStatus to then, or stops the job.
func (r *Run) save(then func(directory.JobVerdict)) {
	r.Go(func(t *plan.Task) {
		if verdict, err := r.trySaveStatus(t); err != nil {
			r.stop(err)
		} else {
			then(verdict)
		}
	})
}

// wait calls then after a delay. It refreshes the job at the start, every pollInterval and at the end, and stops the
// job instead if that fails.
func (r *Run) wait(delay time.Duration, then func()) {
	deadline := r.Now().Add(delay)
	r.waitUntil(func() bool { return !r.Now().Before(deadline) }, deadline, then)
}

// waitUntil is like wait, but calls then as soon as ready returns true. ready is also checked at checkAt.
func (r *Run) waitUntil(ready func() bool, checkAt time.Time, then func()) {
	if err := r.refresh(); err != nil {
		r.stop(err)
		return
	}
	if ready() {
		then()
		return
	}
	delay := pollInterval
	if checkAt.After(r.Now()) {
		delay = min(delay, checkAt.Sub(r.Now()))
	}
	r.After(delay, func() { r.waitUntil(ready, checkAt, then) })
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
		s.run.prefetchThen(server, prompts[0], shortPrefetchTimeout, func(result plan.PrefetchResult, err error) {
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

// prefetch is one prefetch request, from its submission to its last poll.
type prefetch struct {
	server directory.Server
	id     string // empty until the server has accepted the request
	// pending is the request or the pause that is running, and deadline the timeout.
	pending, deadline plan.Action
	done              func(plan.PrefetchResult, error)
	// beforePoll, if set, is called when the server has accepted the request and after each poll that finds it pending.
	beforePoll func(poll func())
}

// prefetchThen makes a server load a prompt, polls until the prefetch ends, and calls done. The error is a *plan.Error if
// the submission fails, errPrefetchTimeout after timeout, or errTargetLeft if the server's registration changes.
func (r *Run) prefetchThen(server directory.Server, prompt plan.Prompt, timeout time.Duration,
	done func(plan.PrefetchResult, error)) *prefetch {
	submit := &plan.Prefetch{Server: server, Prompt: prompt}
	p := &prefetch{server: server, pending: submit, done: done}
	r.prefetches = append(r.prefetches, p)
	p.deadline = r.After(timeout, func() { r.endPrefetch(p, plan.PrefetchResult{}, errPrefetchTimeout) })
	if !r.stillRegistered(server) {
		p.pending = r.After(0, func() { r.endPrefetch(p, plan.PrefetchResult{}, errTargetLeft) })
		return p
	}
	r.Do(submit, func() {
		switch {
		case submit.Err != nil:
			err := fmt.Errorf("prefetch on %s failed: %w", Quote(server.ID), submit.Err)
			r.endPrefetch(p, plan.PrefetchResult{}, err)
		case submit.ID == "":
			r.endPrefetch(p, plan.PrefetchResult{Forgotten: true}, nil)
		default:
			p.id = submit.ID
			r.pollPrefetch(p, r.Now())
		}
	})
	return p
}

// pollPrefetch polls a prefetch after a delay, which grows with its age and with the number of running prefetches.
func (r *Run) pollPrefetch(p *prefetch, acceptedAt time.Time) {
	if p.beforePoll != nil {
		p.beforePoll(func() { r.schedulePoll(p, acceptedAt) })
	} else {
		r.schedulePoll(p, acceptedAt)
	}
}

func (r *Run) schedulePoll(p *prefetch, acceptedAt time.Time) {
	delay := time.Duration(len(r.prefetches)) * max(prefetchPollSpacing, r.Since(acceptedAt)/MaxRequests)
	p.pending = r.After(min(max(delay, minPrefetchPoll), maxPrefetchPoll), func() {
		if !r.stillRegistered(p.server) {
			r.endPrefetch(p, plan.PrefetchResult{}, errTargetLeft)
			return
		}
		poll := &plan.Poll{Server: p.server, ID: p.id}
		p.pending = poll
		r.Do(poll, func() {
			if !poll.Ended {
				r.pollPrefetch(p, acceptedAt)
				return
			}
			p.id = "" // The server has discarded its record.
			r.endPrefetch(p, poll.Result, nil)
		})
	})
}

func (r *Run) endPrefetch(p *prefetch, result plan.PrefetchResult, err error) {
	r.abandonPrefetch(p)
	p.done(result, err)
}

// abandonPrefetch stops waiting for a prefetch, without calling its callback. It does nothing if the prefetch has
// ended or p is nil.
func (r *Run) abandonPrefetch(p *prefetch) {
	i := slices.Index(r.prefetches, p)
	if i < 0 {
		return
	}
	r.prefetches = slices.Delete(r.prefetches, i, i+1)
	r.Cancel(p.pending)
	r.Cancel(p.deadline)
	if p.id != "" {
		r.Do(&plan.Abandon{ServerID: p.server.ID, ID: p.id}, nil)
	}
}

func (r *Run) abandonPrefetches() {
	for len(r.prefetches) > 0 {
		r.abandonPrefetch(r.prefetches[0])
	}
}
