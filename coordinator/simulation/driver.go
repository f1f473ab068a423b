package simulation

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// session drives one planner from the event queue. It is the simulation's counterpart of plan.Driver.
type session struct {
	*leader
	name    string
	planner plan.Planner
	running []*call // in the order of their start
	exited  bool
	onExit  func() // nil for a planner that no other has spawned
}

// call is a running action.
type call struct {
	action plan.Action
	ended  bool
	// abort sets the result of a cancelled action, and release frees what the action holds. Either may be nil.
	abort, release func()
	collector      *plan.Collector // of a Watch
}

// observe delivers the pending events, and then o.
func (s *session) observe(o plan.Observation) {
	for _, c := range slices.Clone(s.running) {
		if c.collector == nil {
			continue
		}
		if events, found := c.collector.Take(); found {
			s.step(events)
		}
	}
	s.step(o)
}

func (s *session) step(o plan.Observation) {
	if s.exited {
		return
	}
	for _, action := range s.planner.Step(s.monotonic(), o) {
		switch action := action.(type) {
		case *plan.Exit:
			s.end()
		case *plan.Cancel:
			s.cancel(action.Action)
		default:
			if !s.exited {
				s.start(action)
			}
		}
	}
}

// end discards the planner. Its requests and proposals that are already in flight may still take effect.
func (s *session) end() {
	if s.exited {
		return
	}
	s.exited = true
	for _, c := range s.running {
		c.ended = true
		if c.release != nil {
			c.release()
		}
	}
	s.running = nil
	s.planner.Step(s.monotonic(), plan.End{})
	if s.onExit != nil {
		s.onExit()
	}
}

func (s *session) cancel(action plan.Action) {
	for _, c := range s.running {
		if c.action == action {
			s.finishAfter(0, c, c.abort)
		}
	}
}

// finishAfter ends a call after a delay, unless it has ended by then. setResult may be nil.
func (s *session) finishAfter(delay time.Duration, c *call, setResult func()) {
	s.w.after(delay, func() { s.finish(c, setResult) })
}

func (s *session) finish(c *call, setResult func()) {
	if c.ended {
		return
	}
	c.ended = true
	if setResult != nil {
		setResult()
	}
	if c.release != nil {
		c.release()
	}
	if c.collector == nil { // A watch still delivers what it has collected.
		s.forget(c)
	}
	s.observe(plan.Done{Action: c.action})
	s.forget(c)
}

func (s *session) forget(c *call) {
	if i := slices.Index(s.running, c); i >= 0 {
		s.running = slices.Delete(s.running, i, i+1)
	}
}

// start performs an action. Its Done is always delivered by a later event, so steps never nest.
func (s *session) start(action plan.Action) {
	c := &call{action: action}
	s.running = append(s.running, c)
	if s.w.intercept != nil && s.w.intercept(action) {
		s.finishAfter(time.Millisecond, c, nil)
		return
	}
	switch a := action.(type) {
	case *plan.Sleep:
		s.finishAfter(a.For, c, nil)
	case *plan.Spawn:
		s.spawn(c, a.Name, a.Planner, nil)
	case *plan.Operation:
		s.evicted = true
		s.spawn(c, string(a.Kind), a.Planner, func() { a.Started = true })
	case *plan.Watch:
		c.collector = plan.NewCollector(a, s.monotonic)
		c.release = s.directory.ObserveDeletes(c.collector)
	case *plan.AwaitJob: // The reconciler also polls.
	case *plan.Abandon:
		s.finishAfter(0, c, nil)
	case *plan.ResolveParents:
		if a.Fetch {
			s.fetchDamagedTokens()
		}
		s.directory.Prefixes().ResolveOrphans(context.Background())
		s.finishAfter(time.Millisecond, c, nil)
	case *plan.Propose:
		s.startPropose(c, a)
	case *plan.Sample:
		s.startSample(c, a)
	case *plan.Prefetch:
		s.startPrefetch(c, a)
	case *plan.Poll:
		s.startPoll(c, a)
	case *plan.AwaitBatch:
		s.awaitBatch(c)
	case *plan.CountL1:
		s.startCountL1(c, a)
	case *plan.ProbeL1:
		s.startProbeL1(c, a)
	case *plan.ConfirmErasure:
		s.startConfirmErasure(c, a)
	case *plan.ListAdapters:
		s.startListAdapters(c, a)
	case *plan.ReadCounters:
		s.startReadCounters(c, a)
	case *plan.List:
		s.startList(c, a)
	case *plan.Delete:
		s.startDelete(c, a)
	default:
		panic(fmt.Sprintf("the simulation cannot perform an action of type %T", action))
	}
}

// spawn runs a child planner until it exits or its call ends.
func (s *session) spawn(c *call, name string, planner plan.Planner, setResult func()) {
	child := &session{leader: s.leader, name: name, planner: planner}
	child.onExit = func() { s.finishAfter(0, c, setResult) }
	c.release = child.end
	s.w.after(0, func() { child.observe(plan.Start{}) })
}

// startPropose commits an entry. Sometimes the outcome of the first attempt is unknown although it was applied.
func (s *session) startPropose(c *call, a *plan.Propose) {
	s.w.oracle.recordProposal(s.name)
	s.w.recordPurgeScope(s.name)
	if s.w.tracing {
		s.w.tracef("%s proposes an entry of %d bytes, crc %08x", s.name, len(a.Entry), crc32.ChecksumIEEE(a.Entry))
	}
	c.abort = func() { a.Err = context.Canceled }
	outcomeUnknown := s.w.flaky && s.random.oneIn(50)
	s.propose(a.Entry, func(result any) {
		switch {
		case !outcomeUnknown:
			s.finishAfter(0, c, func() { a.Result = result })
		case !a.Retry:
			s.finishAfter(0, c, func() { a.Err = errors.New("the outcome of the proposal is unknown") })
		case !c.ended:
			s.w.count("entries that a planner repeated")
			s.propose(a.Entry, func(result any) {
				s.finishAfter(0, c, func() {
					a.Result = result
					a.Repeated = true
				})
			})
		}
	})
}
