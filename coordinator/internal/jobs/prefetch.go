package jobs

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// MaxRequests is the highest number of prefetch requests that one drain or warm-up can have in flight.
const MaxRequests = 64

// shortPrefetchTimeout is the timeout of a prefetch that is not expected to transfer much.
const shortPrefetchTimeout = 10 * time.Second

// Limits of how often a job polls a server for the end of a prefetch.
const (
	minPrefetchPoll = 50 * time.Millisecond
	maxPrefetchPoll = time.Second
	// prefetchPollSpacing keeps all prefetches of one job together at 250 polls per second.
	prefetchPollSpacing = 4 * time.Millisecond
)

// Reasons why a prefetch has no result, besides a *plan.Error.
var (
	errPrefetchTimeout = errors.New("the prefetch did not finish in time")
	errTargetLeft      = errors.New("the target has left or restarted")
)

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

// prefetch makes a server load a prompt, polls until the prefetch ends, and calls done. The error is a *plan.Error if
// the submission fails, errPrefetchTimeout after timeout, or errTargetLeft if the server's registration changes.
func (r *Run) prefetch(server directory.Server, prompt plan.Prompt, timeout time.Duration,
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

// stillRegistered reports whether a server still has the given registration.
func (r *Run) stillRegistered(server directory.Server) bool {
	current, registered := r.Directory.Server(server.ID)
	return registered && current.Lease == server.Lease
}
