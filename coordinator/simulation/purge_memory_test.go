package simulation

import (
	"cmp"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// Server b serves another tenant and model throughout, so its L1 is never empty and its reports look current.
func TestPurge_AsksEachServerWhatItHolds(t *testing.T) {
	lose := func(salt string) func(*script) {
		return func(s *script) {
			s.b.reportFault = reportsLost
			s.b.process.cache.Store(s.time(), s.newPrompt(dense, salt, []int64{9, 9, 9, 9}).Prompt)
			s.runFor(2 * flushInterval)
			s.b.reportFault = reportsDelivered
		}
	}
	overflow := func(s *script) {
		s.b.process.cache.FloodQueue(true)
		s.store(s.b, dense, 2)
		s.b.process.cache.FloodQueue(false)
	}
	const unchecked, incomplete = "success, not_verified mp-1", "failure, index_incomplete mp-1/l1"
	for _, tt := range []struct {
		name   string
		before func(*script)
		// wantForModel is the result of the purge of a whole model, if that differs.
		want, wantForModel string
	}{
		{name: "healthy", before: func(*script) {}, want: "success"},
		{name: "overflow", before: overflow, want: unchecked},
		{name: "restart after an overflow", want: "success", before: func(s *script) {
			overflow(s)
			s.b.stop(true)
			s.b.start()
		}},
		{name: "no metrics", before: func(s *script) { s.b.noMetrics = true }, want: unchecked},
		{name: "no metrics and an empty L1", before: func(s *script) { s.a.noMetrics = true }, want: "success"},
		{name: "lost report", before: lose(""), want: incomplete},
		{name: "lost report of another tenant", before: lose("other"), want: "success", wantForModel: incomplete},
		{name: "lost report after the survey", want: incomplete, before: func(s *script) {
			s.erasers.downUntil[2] = s.now + 30*time.Second
			s.inPhase(purge.PhaseErase, func() {
				s.b.reportFault = reportsLost
				s.store(s.b, dense, 2)
				s.after(2*flushInterval, func() { s.b.reportFault = reportsDelivered })
			})
		}},
		{name: "one failed scrape", want: "success", before: func(s *script) {
			s.intercept = func(action plan.Action) bool {
				read, isRead := action.(*plan.ReadCounters)
				if isRead {
					read.Err, s.intercept = errRejected, nil
				}
				return isRead
			}
		}},
		{name: "server joins after the survey", want: "success", before: func(s *script) {
			s.inPhase(purge.PhaseErase, s.addServer(s.b.config).start)
		}},
		{name: "leader changes after the survey", want: unchecked, before: func(s *script) {
			overflow(s)
			s.inPhase(purge.PhaseErase, func() {
				s.cluster.depose()
				s.cluster.elect(1)
			})
		}},
	} {
		for name, filter := range map[string]purge.Filter{
			"tenant": {BySalt: true}, "model": {Model: dense.Model}, "both": {BySalt: true, Model: dense.Model},
		} {
			t.Run(tt.name+"/"+name, func(t *testing.T) {
				s := newScript(t, "")
				other := s.newPrompt(hybrid, "other", []int64{1, 2, 3, 4})
				s.every(fixed(time.Second), func() bool {
					s.b.process.cache.Lookup(s.time(), other.Prompt).Finish(s.time())
					return true
				})
				s.store(s.b, dense, 1)
				s.runFor(3 * time.Second)
				tt.before(s)
				s.runFor(3 * time.Second)

				want := tt.want
				if !filter.BySalt {
					want = cmp.Or(tt.wantForModel, want)
				}
				s.wantPurgeOf(filter, want)
				s.wantVerification(want == "success")
			})
		}
	}
}

// Server b reports on time while a lock holds up the deletes on server a. Its reports then stall, and it replaces a
// prompt of another model with one of the purged model, so that its key count still agrees with the index.
func TestPurge_OfAModelIsNotVerifiedIfReportsStallDuringTheDeletes(t *testing.T) {
	s := newScript(t, "")
	p, other := s.store(s.a, dense, 1), s.store(s.b, hybrid, 2)
	s.runFor(3 * time.Second)
	lock := s.a.process.cache.Lookup(s.time(), p.Prompt)
	s.after(5*time.Second, func() { s.store(s.b, hybrid, 3) })
	s.after(10*time.Second, func() {
		s.b.backlog = time.Hour
		s.b.process.cache.Delete(s.time(), objectsOf(other.Parts[:len(p.Parts)]), "l1", false)
		s.store(s.b, dense, 1)
	})
	s.after(15*time.Second, func() { lock.Finish(s.time()) })
	s.wantPurgeOf(purge.Filter{Model: dense.Model}, "success, not_verified mp-1")
	s.wantUnverified()
}

// Server b is idle, and holds two prompts of a model that is not purged.
func TestPurge_OfAModelChecksAnIdleServer(t *testing.T) {
	purged := mpmodel.Engine{Model: "purged", Ranks: 1}
	evictHeads := func(s *script, held []*prompt) {
		for _, p := range held {
			s.b.process.cache.Delete(s.time(), objectsOf(p.Parts[:1]), "l1", false)
		}
	}
	largeWithoutTokenIDs := baseConfig([]mpmodel.Engine{dense}, 5000, objectBytes)
	largeWithoutTokenIDs.NoTokenIDs = true
	const unchecked = "success, not_verified mp-2"
	for _, tt := range []struct {
		name                  string
		hasEngine, noTokenIDs bool
		before                func(s *script, held []*prompt)
		want                  string
	}{
		{name: "only later chunks", hasEngine: true, before: evictHeads, want: "success"},
		{name: "first chunks on a peer", hasEngine: true, want: "success", before: func(s *script, held []*prompt) {
			evictHeads(s, held)
			for _, p := range held {
				s.a.process.cache.Store(s.time(), p.Prompt)
			}
		}},
		{name: "no token IDs", hasEngine: true, noTokenIDs: true, before: evictHeads, want: unchecked},
		{name: "no token IDs, but a peer has another prompt", hasEngine: true, noTokenIDs: true, want: "success",
			before: func(s *script, held []*prompt) {
				evictHeads(s, held)
				s.store(s.a, dense, 3)
			}},
		{name: "no token IDs, and most chunks are of no use", hasEngine: true, noTokenIDs: true, want: "success",
			before: func(s *script, held []*prompt) {
				evictHeads(s, held)
				s.addServer(largeWithoutTokenIDs).start()
				s.runFor(time.Minute)
				for number := range int64(600) {
					s.store(s.servers[len(s.servers)-1], dense, 100+number)
				}
				for number := range int64(4) {
					s.store(s.a, mpmodel.Engine{Model: "third", Ranks: 1}, 10+number)
				}
				s.runFor(3 * time.Second)
				s.store(s.a, dense, 3)
			}},
		{name: "no token IDs and no eviction", hasEngine: true, noTokenIDs: true, want: "success",
			before: func(s *script, _ []*prompt) {
				s.store(s.a, dense, 3)
				s.after(4*time.Second, func() { s.b.reportFault = reportsLost }) // after the test has restored delivery
			}},
		{name: "no engine and no eviction", before: func(*script, []*prompt) {}, want: "success"},
		{name: "no engine, but the purge deletes there", want: "success", before: func(s *script, held []*prompt) {
			evictHeads(s, held)
			s.store(s.b, purged, 3)
		}},
		{name: "no engine, and a lost report", want: unchecked, before: func(s *script, held []*prompt) {
			s.b.reportFault = reportsLost
			evictHeads(s, held)
			s.store(s.b, purged, 3)
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := newScript(t, "")
			config := baseConfig([]mpmodel.Engine{dense, purged}, 100, objectBytes)
			config.NoTokenIDs = tt.noTokenIDs
			s.b = s.addServer(config)
			s.b.start()
			s.runFor(time.Minute)
			held := []*prompt{s.store(s.b, dense, 1), s.store(s.b, dense, 2)}
			s.runFor(3 * time.Second)
			tt.before(s, held)
			s.b.process.cache.SetConnected(dense.Model, tt.hasEngine)
			s.runFor(3 * time.Second)
			s.b.reportFault = reportsDelivered

			s.wantPurgeOf(purge.Filter{Model: purged.Model}, tt.want)
			s.wantVerification(tt.want == "success")
		})
	}
}

// Server b holds a prompt that the index lacks, and leaves the fleet while the purge runs.
func TestPurge_UncheckedServerLeaves(t *testing.T) {
	t.Run("expires after a gap", func(t *testing.T) {
		s := newScript(t, "")
		s.b.reportFault = reportsLost
		s.store(s.b, dense, 1)
		s.runFor(2 * flushInterval)
		s.b.reportFault = reportsDelivered
		s.b.process.cache.Store(s.time(), s.newPrompt(dense, "other", []int64{9, 9, 9, 9}).Prompt)
		s.runFor(2 * flushInterval)
		s.b.partitioned = true

		s.wantPurge("success, server_expired mp-1")
		s.wantUnverified()
	})
	t.Run("deregisters after an overflow", func(t *testing.T) {
		s := newScript(t, "")
		s.b.process.cache.FloodQueue(true)
		s.store(s.b, dense, 1)
		s.b.process.cache.FloodQueue(false)
		other := s.newPrompt(hybrid, "other", []int64{1, 2, 3, 4})
		s.every(fixed(time.Second), func() bool {
			s.b.process.cache.Lookup(s.time(), other.Prompt).Finish(s.time())
			return !s.b.process.departing
		})
		s.inPhase(purge.PhaseErase, func() {
			s.b.deregister()
			s.b.process.departing = true
		})

		s.wantPurge("success")
		inspected, _ := s.wantVerified().Inspected.List()
		if len(inspected) != 1 || inspected[0].Server != s.a.id {
			t.Errorf("inspected = %+v, want only %s", inspected, s.a.id)
		}
	})
}
