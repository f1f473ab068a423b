package simulation

import (
	"cmp"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/erasure"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/registry"
)

// Purges have their own random runs. In those of TestSeeds, some index is nearly always incomplete, so that hardly any
// purge could succeed.

// runPurgeScenario fills a fleet, and purges a tenant or a model while other jobs run and faults occur.
func runPurgeScenario(seed uint64, tracing bool) *world {
	w := newWorld(seed, chunkSize, tracing)
	w.oracle = newOracle(w)
	s := &scenario{
		world: w, workload: w.random("workload"), faults: w.random("faults"),
		operator: w.newClient("operator"), pinner: w.newClient("pinner"), nextToken: 1000, active: true,
	}
	setup, purger := w.random("setup"), w.newClient("purger")
	s.createFleet(setup)
	w.runFor(2 * time.Second)
	for range 6 * len(w.servers) {
		s.serveRequest()
	}
	victim := pick(setup, s.prompts)
	spec := purge.Spec{Force: !setup.oneIn(3), Filter: pick(setup, []purge.Filter{
		{BySalt: true, Salt: victim.salt},
		{BySalt: true, Salt: victim.salt, Model: victim.Engine.Model},
		{Model: victim.Engine.Model},
	})}

	defer s.startSidecars(victim)()

	// In most runs, the purged traffic stops first, and the faults begin with the purge.
	keepsTraffic := setup.oneIn(4)
	earlyFaults := setup.oneIn(3)
	purging := false
	s.repeat(s.workload, time.Second, func() {
		server, p := pick(s.workload, s.servers), s.nextPrompt()
		if !purging || keepsTraffic || !matchesObject(spec.Filter, p.Parts[0].Object) {
			wait := s.workload.between(0, 3*time.Second)
			if s.workload.IntN(2) == 1 {
				wait *= 5
			}
			s.serve(server, p, wait)
		}
	})
	// Other jobs promise nothing about events that a server has dropped, so they do not run beside an overflow.
	if queues := w.random("queues"); queues.oneIn(6) {
		server := pick(queues, s.servers)
		s.temporarily("queue overflows", server.id, queues.between(time.Second, 20*time.Second),
			server.process.cache.FloodQueue)
	} else {
		s.repeat(s.operator.random, 8*time.Second, s.operate)
	}
	s.repeat(s.pinner.random, 10*time.Second, s.pinOrRelease)
	s.repeat(s.faults, pick(setup, []time.Duration{3 * time.Second, 10 * time.Second}), func() {
		if purging || earlyFaults {
			s.injectFault()
		}
	})
	if relays := w.random("relays"); relays.oneIn(4) {
		pick(relays, s.servers).backlog = relays.between(3*time.Second, 15*time.Second)
		w.faultInjected = true
	}
	w.runFor(setup.between(10*time.Second, 30*time.Second))

	purging = true
	if setup.oneIn(2) {
		s.makeFlaky()
	}
	if setup.oneIn(4) {
		w.erasers.downUntil[setup.IntN(replicas)] = w.now + pick(setup, []time.Duration{30 * time.Second, time.Hour})
	}
	if setup.oneIn(2) {
		w.after(setup.between(0, 8*time.Second), s.changeLeader)
		w.faultInjected = true
	}
	purger.purge(spec, s.track(func(job directory.Job) {
		s.active = false
		w.count("purges that ended with " + cmp.Or(job.Result.Cause, "success"))
		for _, warning := range job.PurgeProgress.Warnings {
			w.count("purges that warned of " + warning.Reason)
		}
	}))
	w.await(activePhase, func() bool { return !s.active })
	s.active = false
	if !w.await(jobDeadline, func() bool { return s.runningJobs == 0 }) {
		w.violate("every job ends", "%d jobs are still running", s.runningJobs)
	}
	w.await(maxRequestDelay, func() bool { return w.lateDeletes == 0 })
	return w
}

// shortPurgeRuns is the number of runs in the short form, and the fewest for which coverage is checked.
const shortPurgeRuns = 20

func TestPurge_RandomRuns(t *testing.T) {
	runsWith, runs := runSeeds(t, 60, shortPurgeRuns, runPurgeScenario)
	checkCoverage(t, runsWith, runs, shortPurgeRuns, map[string]float64{
		"purges that ended with success":                  0.35,
		"purges that ended with " + purge.IndexIncomplete: 0.15,
		"purges that warned of " + purge.NotListed:        0.35,
		"purges that were verified":                       0.15,
		"queue overflows":                                 0.15,
		"objects deleted by purges":                       0.90,
		"pins released by purges":                         0.25,
	})
}

func TestPurge_SameSeedGivesSameTrace(t *testing.T) { checkReplays(t, runPurgeScenario) }

// TestPurge_Verdicts scripts one case for each reason to fail, and for the irregularities that are no such reason.
func TestPurge_Verdicts(t *testing.T) {
	unsalted := purge.Spec{BySalt: true}
	forced := purge.Spec{Filter: unsalted.Filter, Force: true}
	deleteSilently := func(s *script, p *prompt, tier string) {
		s.a.reportFault = reportsHeldBack
		s.a.process.cache.Delete(s.time(), objectsOf(p.Parts), tier, false)
	}
	for _, c := range []struct {
		name string
		spec purge.Spec
		// before runs when the prompt is indexed in both tiers of server a, and the purge is about to start.
		before       func(s *script, p *prompt)
		wantObstacle string // reason and subject of the first obstacle; empty for success
	}{
		{name: "healthy fleet", spec: unsalted, before: func(*script, *prompt) {}},
		{name: "pinned", spec: unsalted, wantObstacle: "pinned ",
			before: func(s *script, p *prompt) { s.operator.pin(p, 0) }},
		{name: "pinned, with force", spec: forced, before: func(s *script, p *prompt) { s.operator.pin(p, 0) }},
		{name: "locked", spec: unsalted, wantObstacle: "locked mp-0/l1",
			before: func(s *script, p *prompt) { s.a.process.cache.Lookup(s.time(), p.Prompt) }},
		{name: "locked, with force", spec: forced,
			before: func(s *script, p *prompt) { s.a.process.cache.Lookup(s.time(), p.Prompt) }},
		{name: "server is gone", spec: unsalted, wantObstacle: "server_unreachable mp-0/fs",
			before: func(s *script, _ *prompt) { s.a.stop(true) }},
		{name: "server is partitioned", spec: unsalted, wantObstacle: "server_unreachable mp-0/l1",
			before: func(s *script, _ *prompt) { s.a.partitioned = true }},
		{name: "server restarts", spec: unsalted, before: func(s *script, _ *prompt) {
			s.a.stop(false)
			s.after(20*time.Second, s.a.start)
		}},
		{name: "replica is down", spec: unsalted, wantObstacle: "replica_unreachable n2",
			before: func(s *script, _ *prompt) { s.erasers.downUntil[2] = never }},
		{name: "replica returns", spec: unsalted,
			before: func(s *script, _ *prompt) { s.erasers.downUntil[2] = s.now + 30*time.Second }},
		{name: "replica succeeds in a long retry", spec: unsalted, before: func(s *script, _ *prompt) {
			began := s.now
			s.erasers.override = func() erasure.State {
				switch elapsed := s.now - began; {
				case elapsed < 10*time.Second:
					return erasure.Failing
				case elapsed < 2*time.Minute:
					return erasure.Retrying
				}
				return erasure.Erased
			}
		}},
		{name: "replica fails in every retry", spec: unsalted, wantObstacle: "erasure_failed n2",
			before: func(s *script, _ *prompt) {
				s.erasers.override = func() erasure.State {
					if s.now%(10*time.Second) < time.Second {
						return erasure.Failing
					}
					return erasure.Retrying
				}
			}},
		{name: "all reports of the deletes are lost", spec: unsalted,
			before: func(s *script, _ *prompt) { s.a.reportFault = reportsLost }},
		{name: "disk reports no delete", spec: unsalted, wantObstacle: "unconfirmed mp-0/fs",
			before: func(s *script, p *prompt) {
				s.a.process.cache.Evict(s.time(), p.Prompt, 0)
				s.runFor(3 * time.Second)
				deleteSilently(s, p, "l2")
			}},
		{name: "last report is lost", spec: unsalted, wantObstacle: "index_incomplete mp-1/l1",
			before: func(s *script, _ *prompt) {
				s.b.reportFault = reportsLost
				s.store(s.b, dense, 2)
			}},
		{name: "last report is lost, but the counts agree", spec: unsalted, wantObstacle: "index_incomplete mp-0/l1",
			before: func(s *script, p *prompt) {
				s.a.reportFault = reportsLost
				s.a.process.cache.Evict(s.time(), p.Prompt, 0)
				s.store(s.a, dense, 2)
				s.after(2*time.Second, func() { s.a.reportFault = reportsDelivered })
			}},
		{name: "stored again once", spec: unsalted, before: func(s *script, _ *prompt) {
			s.after(5*time.Second, func() { s.store(s.b, dense, 1) })
		}},
		{name: "stored again and again", spec: unsalted, wantObstacle: "stored_again mp-1/l1",
			before: func(s *script, _ *prompt) {
				s.every(fixed(200*time.Millisecond), func() bool {
					s.store(s.b, dense, int64(s.now/time.Millisecond))
					return true
				})
			}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newScript(t, "fs")
			p := s.store(s.a, dense, 1)
			other := s.newPrompt(dense, "other", p.tokens)
			s.a.process.cache.Store(s.time(), other.Prompt)
			s.runFor(3 * time.Second)
			c.before(s, p)
			s.runFor(time.Second)

			began := s.now
			done, await := s.finished()
			s.operator.purge(c.spec, done)
			job := await()
			got := ""
			if obstacles := job.PurgeProgress.Obstacles; len(obstacles) > 0 {
				got = obstacles[0].Reason + " " + obstacles[0].Subject
			}
			if got != c.wantObstacle || (job.Result.State == registry.EventDone) != (got == "") {
				t.Errorf("got %+v with %+v, want the obstacle %q", job.Result, job.PurgeProgress, c.wantObstacle)
			}
			if took := s.now - began; took > 3*time.Minute {
				t.Errorf("the purge took %v", took)
			}
			if s.directory().RequestedErasure() == 0 {
				t.Error("no erasure was requested")
			}
			if got == "" && slices.ContainsFunc(s.servers, func(server *server) bool { return server.hasInL1(p) }) {
				t.Error("the prompt is still cached")
			}
		})
	}
}
