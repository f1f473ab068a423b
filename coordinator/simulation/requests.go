package simulation

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// This file carries the leader's requests to the servers.

const (
	requestTimeout = 30 * time.Second
	statusTimeout  = 5 * time.Second
	// samplerSpacing is the longest time for which the shared status sampler holds a request back.
	samplerSpacing = 300 * time.Millisecond
	// maxRequestDelay is the longest time for which a request can wait in a server. A move assumes two minutes.
	maxRequestDelay = 100 * time.Second
)

var (
	errUnreachable = &plan.Error{Failure: plan.Unreachable, Message: "no connection, so nothing was sent"}
	errNoResponse  = &plan.Error{Failure: plan.NoResponse, Message: "no response; the server may still execute it"}
	errRejected    = &plan.Error{Failure: plan.Rejected, Message: "the server responded with an error"}
	errWithheld    = &plan.Error{Failure: plan.Unreachable, Withheld: true, Message: "delete withheld"}
	errPaused      = &plan.Error{Failure: plan.Unreachable, Withheld: true, Paused: true, Message: "deletes are paused"}
)

// request describes one HTTP request to a server.
type request struct {
	to      *server
	timeout time.Duration
	// extraDelay holds the request back inside the server.
	extraDelay time.Duration
	// handle runs at the server, and returns the function that sets the result when the response arrives.
	handle func(p *process) (setResult func())
	// fail sets the result if no response arrives.
	fail func(err *plan.Error)
}

// send delivers a request, and ends the call with its outcome. The server may execute the request after the call has
// timed out or its leader has gone.
func (s *session) send(c *call, r request) {
	network := r.to.network
	p := r.to.process
	latency := func() time.Duration { return network.between(200*time.Microsecond, 20*time.Millisecond) }
	noAnswer := func() { r.fail(errNoResponse) }
	c.abort = noAnswer
	if p == nil || p.departing || r.to.partitioned || (s.w.flaky && network.oneIn(200)) {
		s.finishAfter(latency(), c, func() { r.fail(errUnreachable) })
		return
	}
	if s.w.flaky && network.oneIn(200) {
		s.w.count("lost requests")
		s.finishAfter(r.timeout, c, noAnswer)
		return
	}
	delay := latency() + r.extraDelay
	if delay >= r.timeout {
		s.finishAfter(r.timeout, c, noAnswer)
	}
	s.w.after(delay, func() {
		if r.to.process != p {
			s.finishAfter(latency(), c, noAnswer)
			return
		}
		s.w.advanceCaches()
		setResult := r.handle(p)
		if s.w.flaky && network.oneIn(100) {
			s.w.tracef("%s: the response to %s is lost", r.to.id, s.name)
			s.w.count("lost responses")
			s.finishAfter(pick(network, []time.Duration{latency(), r.timeout - delay}), c, noAnswer)
			return
		}
		s.finishAfter(latency(), c, setResult)
	})
}

func (s *session) startSample(c *call, a *plan.Sample) {
	server := s.w.server(a.Server.ID)
	var requested time.Time
	setStatus := func(status plan.Status) {
		status.Requested = requested
		status.Received = s.monotonic()
		a.Status = status
		s.samples[server.id] = status
		s.w.oracle.recordSample(s.name, server, status.ResidentKeys)
	}
	c.abort = func() { a.Status = plan.UnknownStatus() }
	wait := min(s.samples[server.id].Requested.Add(samplerSpacing).Sub(s.monotonic()), samplerSpacing)
	s.w.after(wait, func() {
		if c.ended {
			return
		}
		requested = s.monotonic()
		s.send(c, request{
			to: server, timeout: statusTimeout,
			handle: func(p *process) func() {
				status := p.status()
				s.w.tracef("%s samples %s: %d keys, %d temporary, peers %v",
					s.name, server.id, status.ResidentKeys, status.TemporaryKeys, status.Peers)
				return func() { setStatus(status) }
			},
			fail: func(*plan.Error) { setStatus(plan.UnknownStatus()) },
		})
	})
}

// status returns what the leader parses from GET /status.
func (p *process) status() plan.Status {
	status := p.cache.Status(p.w.time())
	config := p.cache.Config()
	return plan.Status{
		Reachable:      true,
		ServerTime:     p.clock().Add(-time.Second / 2).Truncate(time.Second), // The Date header is cached.
		TemporaryKeys:  int64(status.Temporary),
		ResidentKeys:   int64(status.Objects - status.Staging),
		UsedBytes:      status.UsedBytes,
		CapacityBytes:  status.ConfiguredBytes,
		AllocatedBytes: status.AllocatedBytes,
		Watermark:      config.Watermark,
		EvictionRatio:  config.EvictionRatio,
		BufferOnly:     config.BufferOnly,
		P2PEnabled:     config.P2P,
		Peers:          status.Peers,
		NoTokenIDs:     config.NoTokenIDs && len(status.Engines) > 0,
		HasEngine:      len(status.Engines) > 0,
	}
}

func (s *session) startReadCounters(c *call, a *plan.ReadCounters) {
	s.send(c, request{
		to: s.w.server(a.Server.ID), timeout: requestTimeout,
		handle: func(p *process) func() {
			if p.noMetrics || p.refusedScrapes > 0 {
				p.refusedScrapes--
				return func() { a.Err = errRejected }
			}
			flows := p.cache.L1Flows()
			counters := plan.L1Counters{
				Tenant: plan.KeyFlow(flows[a.Salt]), DroppedEvents: int64(p.cache.Counters().DroppedEvents),
			}
			for _, flow := range flows {
				counters.All.Written += flow.Written
				counters.All.Removed += flow.Removed
			}
			s.w.tracef("%s reads the counters of %s: %+v", s.name, p.id, counters)
			return func() { a.Counters = counters }
		},
		fail: func(err *plan.Error) { a.Err = err },
	})
}

func (s *session) startPrefetch(c *call, a *plan.Prefetch) {
	server := s.w.server(a.Server.ID)
	engine := server.engine(a.Prompt.Model)
	engine.Ranks = int(a.Prompt.WorldSize)
	requested := s.w.newPrompt(engine, a.Prompt.Salt, a.Prompt.Tokens)
	s.send(c, request{
		to: server, timeout: requestTimeout,
		handle: func(p *process) func() {
			id, err := p.cache.Prefetch(s.w.time(), requested.Prompt)
			s.w.tracef("%s makes %s prefetch %v: %q, error %v", s.name, server.id, requested, id, err)
			if err != nil {
				s.w.count("prefetches rejected for a missing engine")
				message := "the server responded with 503 Service Unavailable: " + err.Error()
				return func() { a.Err = &plan.Error{Failure: plan.Rejected, Message: message} }
			}
			return func() { a.ID = id }
		},
		fail: func(err *plan.Error) { a.Err = err },
	})
}

func (s *session) startPoll(c *call, a *plan.Poll) {
	s.send(c, request{
		to: s.w.server(a.Server.ID), timeout: requestTimeout,
		handle: func(p *process) func() {
			result, known := p.cache.PollPrefetch(s.w.time(), a.ID)
			if result.Completed {
				s.w.tracef("%s: prefetch %s has found %d of %d keys", s.name, a.ID, result.FoundKeys, result.TotalKeys)
			}
			return func() {
				a.Ended = result.Completed || !known
				a.Result = plan.PrefetchResult{
					Forgotten: !known, FoundKeys: int64(result.FoundKeys), TotalKeys: int64(result.TotalKeys),
				}
			}
		},
		fail: func(*plan.Error) {},
	})
}

// startDelete is the delete gate: it commits a barrier, asks the planner what may be deleted, and sends that.
func (s *session) startDelete(c *call, a *plan.Delete) {
	c.abort = func() { a.Err = errWithheld }
	s.propose(mpfsm.EncodeBarrier(), func(any) {
		if c.ended {
			return
		}
		s.observe(plan.Barrier{Delete: a})
		_, registered := s.directory.Server(a.Server.ID)
		switch {
		case c.ended:
		case a.Veto != nil || len(a.Deletion.Keys) == 0:
			s.finishAfter(0, c, func() { a.Err = a.Veto })
		case s.w.disputed:
			s.finishAfter(0, c, func() { a.Err = errPaused })
		case !registered:
			s.finishAfter(0, c, c.abort)
		default:
			s.sendDelete(c, a, a.Server)
		}
	})
}

func (s *session) sendDelete(c *call, a *plan.Delete, to directory.Server) {
	server := s.w.server(to.ID)
	d := deletion{by: s.name, server: server, tier: a.Deletion.Tier, decidedAt: s.w.now}
	if d.tier == "" {
		d.tier = "l2"
	}
	for _, key := range a.Deletion.Keys {
		d.objects = append(d.objects, objectOf(key))
	}
	force := a.Deletion.Force != nil && *a.Deletion.Force
	s.w.tracef("%s decides to delete %v from the %s of %s", s.name, s.w.names(d.objects...), d.tier, server.id)

	if s.w.layout != nil {
		s.w.layout.checkDecision(d)
	}

	if s.w.onDelete != nil {
		s.w.onDelete(server.id, a.Deletion.Keys)
	}

	extraDelay := max(server.deleteDelay, server.slowDeletes)
	server.deleteDelay = 0
	if s.w.flaky && server.network.oneIn(8) {
		extraDelay = server.network.between(time.Second, maxRequestDelay)
	}
	if extraDelay > 0 {
		s.w.count("late deletes")
		s.w.lateDeletes++
		s.w.after(extraDelay+time.Second, func() { s.w.lateDeletes-- })
	}
	s.send(c, request{
		to: server, timeout: requestTimeout, extraDelay: extraDelay,
		handle: func(p *process) func() {
			if server.rejectsDeletes {
				return func() { a.Err = errRejected }
			}
			var deleted, skipped int
			execute := func() { deleted, skipped = p.delete(d, force) }
			s.w.oracle.checkDelete(d, execute)
			s.w.tracef("%s deletes %d keys for %s and skips %d", server.id, deleted, s.name, skipped)
			return func() {
				a.Deleted = int64(deleted)
				a.Skipped = int64(skipped)
			}
		},
		fail: func(err *plan.Error) {
			a.Err = err
			if server.config.Adapter == "fs_native" && err != errUnreachable {
				server.hasMissedReports = true // For the files of other processes, the response is the only report.
			}
		},
	})
}

func (p *process) delete(d deletion, force bool) (deleted, skipped int) {
	objects := d.objects
	if p.mount != nil && d.tier == "l2" {
		objects = p.mount.deleteUnreported(p, objects)
	}
	deleted, skipped = p.cache.Delete(p.w.time(), objects, d.tier, force)
	return deleted + len(d.objects) - len(objects), skipped
}

func objectOf(key chunks.Key) mpmodel.Object {
	return mpmodel.Object{
		Model: key.Model, Salt: key.Salt, Hash: string(key.Hash),
		Rank: int(key.Rank >> 16 & 0xff), Group: int(key.Group),
	}
}

func keyOf(o mpmodel.Object, ranks int) chunks.Key {
	return chunks.Key{
		Model: o.Model, Salt: o.Salt, Hash: []byte(o.Hash), Rank: chunks.KVRank(ranks, o.Rank), Group: int64(o.Group),
	}
}

func objectsOf(parts []mpmodel.Part) (objects []mpmodel.Object) {
	for _, p := range parts {
		objects = append(objects, p.Object)
	}
	return objects
}
