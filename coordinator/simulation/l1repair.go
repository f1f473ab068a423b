package simulation

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/repair/l1repair"
)

// This file drives the L1 repair, as package repair does in production.

const (
	readLockTTL       = 300 * time.Second
	probePollInterval = 100 * time.Millisecond
)

func (l *leader) startL1Repair() {
	if l.w.noL1Repair {
		l.stopObserving = func() {}
		return
	}
	l.inbox = l1repair.NewInbox(l.directory)
	observe := func(b *directory.Batch, verdict directory.Verdict, stream directory.StreamState) {
		l.inbox.Observe(l.monotonic(), b, verdict, stream)
		l.signalBatch()
	}
	l.stopObserving = l.directory.ObserveBatches(observe)
	l.run("l1", l1repair.New(l1repair.Env{Directory: l.directory, Inbox: l.inbox, Logger: l.logger("l1")}))
}

func (s *session) awaitBatch(c *call) {
	s.onBatch = func() { s.finishAfter(0, c, nil) }
	s.signalBatch()
}

// signalBatch ends the running plan.AwaitBatch if a batch has been queued.
func (l *leader) signalBatch() {
	if l.onBatch != nil && len(l.inbox.Arrived()) > 0 {
		<-l.inbox.Arrived()
		l.onBatch()
		l.onBatch = nil
	}
}

func (s *session) startCountL1(c *call, a *plan.CountL1) {
	s.send(c, request{
		to: s.w.server(a.Server.ID), timeout: statusTimeout,
		handle: func(p *process) func() {
			status := p.cache.Status(s.w.time())
			// The server refreshes its Date header once a second.
			date := p.clock().Add(-p.network.between(0, time.Second)).Truncate(time.Second)
			census := plan.L1Census{
				ResidentKeys: int64(status.Objects - status.Staging), LockedKeys: int64(status.ReadLocked),
				LockTTL: readLockTTL, LRU: !p.config.BufferOnly, ServerTime: date,
			}
			s.w.tracef("%s counts %d keys on %s, %d locked", s.name, census.ResidentKeys, p.id, census.LockedKeys)
			return func() { a.Census = census }
		},
		fail: func(err *plan.Error) { a.Err = err },
	})
}

// startProbeL1 runs a planner that does what Client.ProbeL1 does.
func (s *session) startProbeL1(c *call, a *plan.ProbeL1) {
	s.w.count("probes of the L1 repair")
	var foundAll bool
	var err error
	planner := plan.New(func(t *plan.Task) {
		if !t.Within(requestTimeout, func(t *plan.Task) { foundAll, err = probeL1(t, a) }) {
			err = errNoResponse
		}
	})
	s.spawn(c, s.name, planner, func() {
		a.FoundAll = foundAll
		a.Err = err
	})
}

// probeL1 prefetches a prompt and polls for the result.
func probeL1(t *plan.Task, a *plan.ProbeL1) (foundAll bool, err error) {
	prefetch := &plan.Prefetch{Server: a.Server, Prompt: a.Prompt}
	t.Do(prefetch)
	if prefetch.Err != nil || prefetch.ID == "" {
		return false, prefetch.Err
	}
	for {
		poll := &plan.Poll{Server: a.Server, ID: prefetch.ID}
		t.Do(poll)
		if poll.Ended {
			return poll.Result.FoundAll(), nil
		}
		t.Sleep(probePollInterval)
	}
}
