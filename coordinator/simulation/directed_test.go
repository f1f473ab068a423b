package simulation

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// The tests in this file script the races that random seeds rarely reach, and those that the oracle excuses.

var (
	dense  = mpmodel.Engine{Model: "dense", Ranks: 1}
	hybrid = mpmodel.Engine{Model: "hybrid", Attention: mpmodel.SlidingWindow, Ranks: 1}
)

// script is a world with two idle servers and no random faults.
type script struct {
	*world
	t        *testing.T
	a, b     *server
	operator *client
}

// newScript starts the servers, and waits until they are peers. Server a has an L2 if adapter is not empty.
func newScript(t *testing.T, adapter string) *script {
	w := newWorld(1, chunkSize, true)
	t.Cleanup(w.close)
	w.oracle = newOracle(w)
	w.cluster.elect(0)
	config := baseConfig([]mpmodel.Engine{dense, hybrid}, 100, objectBytes)
	config.Link = objectBytes
	withL2 := config
	withL2.Adapter = adapter
	s := &script{world: w, t: t, a: w.addServer(withL2), b: w.addServer(config), operator: w.newClient("operator")}
	s.a.start()
	s.b.start()
	w.runFor(time.Minute)
	t.Cleanup(func() {
		if w.violation != "" {
			t.Error(w.violation)
		}
		if t.Failed() {
			t.Log("\n" + w.trace.String())
		}
	})
	return s
}

// store stores a prompt of two chunks. Prompts with different numbers have no chunk in common.
func (s *script) store(on *server, engine mpmodel.Engine, number int64) *prompt {
	p := s.newPrompt(engine, "", []int64{number, 1, 2, 3, 4, 5, 6, 7})
	on.process.cache.Store(s.time(), p.Prompt)
	return p
}

func (s *script) mustReach(what string, reached func() bool) {
	s.t.Helper()
	if !s.await(10*time.Minute, reached) {
		s.t.Fatalf("timed out waiting until %s", what)
	}
}

// finished returns the callback for a job, and a function that waits for the job's end.
func (s *script) finished() (done func(directory.Job), await func() directory.Job) {
	var final *directory.Job
	return func(job directory.Job) { final = &job }, func() directory.Job {
		s.t.Helper()
		s.mustReach("the job has ended", func() bool { return final != nil })
		return *final
	}
}

// A drain stages a chunk from L2 in L1, and deletes the staged copy afterwards. If the original has just been evicted,
// that copy is the last one. The chunk would be lost without the drain too, so the oracle excuses the delete, but only
// while the leader cannot know of the eviction.
func TestDrain_DeletesStagedCopyOnlyIfOriginalSeemsToExist(t *testing.T) {
	// The link is too slow for the target, so the staged copy remains the only other one.
	startDrain := func(t *testing.T) (*script, *prompt, func() directory.Job) {
		s := newScript(t, "fs")
		p := s.store(s.a, dense, 1)
		s.a.process.cache.Evict(s.time(), p.Prompt, 0)
		s.a.process.cache.SetLink(s.time(), objectBytes/1000)
		s.a.deleteDelay = time.Millisecond
		s.runFor(3 * time.Second)
		done, await := s.finished()
		s.operator.copy(registry.CommandDrain, s.a, defaultCopySpec, done)
		return s, p, await
	}
	// A first run shows when the drain decides to delete. The others are the same until the original is evicted.
	first, _, _ := startDrain(t)
	first.mustReach("the staged copy is deleted", func() bool { return first.lateDeletes > 0 })

	for _, c := range []struct {
		name     string
		lead     time.Duration // from the eviction to the decision
		wantKept bool
	}{
		{name: "eviction reported", lead: 2 * flushInterval, wantKept: true},
		{name: "report in flight", lead: time.Millisecond, wantKept: false},
	} {
		t.Run(c.name, func(t *testing.T) {
			s, p, await := startDrain(t)
			s.runFor(first.now - c.lead - s.now)
			s.a.process.cache.Delete(s.time(), objectsOf(p.Parts), "l2", false)
			await()
			kept, excused := s.a.process.cache.Len(mpmodel.L1) > 0, s.counts[countRacedDeletes] > 0
			if kept != c.wantKept || excused == c.wantKept {
				t.Errorf("staged copy kept: %v, delete excused: %v", kept, excused)
			}
		})
	}
}

// LRU evicts single objects, so a peer can have half of a hybrid chunk. Only the other half is at risk.
func TestDrain_CountsTheObjectsOfAPartlyEvictedChunk(t *testing.T) {
	s := newScript(t, "")
	s.store(s.a, dense, 1)
	p := s.store(s.a, hybrid, 2)
	s.store(s.b, hybrid, 2)
	s.b.process.cache.Delete(s.time(), objectsOf(p.Parts[3:]), "l1", false)
	s.runFor(3 * time.Second)
	done, await := s.finished()
	s.operator.copy(registry.CommandDrain, s.a, defaultCopySpec, done)
	job := await()
	if got := job.CopyProgress.AtRiskBytes(); got != objectBytes || s.counts["drains that left objects unsaved"] != 1 {
		t.Errorf("got %d bytes at risk, want one object, which the oracle must see too: %+v", got, job.JobStatus)
	}
}

// The lost report has as many stores as deletes, so the server's key count does not reveal it.
func TestDrain_CannotSatisfyMinSavedAfterBalancedLostReport(t *testing.T) {
	s := newScript(t, "")
	s.store(s.a, dense, 1)
	evicted := s.store(s.a, dense, 2)
	s.store(s.b, dense, 2)
	s.runFor(3 * time.Second)
	s.a.reportFault = reportsLost
	s.a.process.cache.Evict(s.time(), evicted.Prompt, 0)
	s.store(s.a, dense, 3)
	s.runFor(3 * time.Second)
	s.a.reportFault = reportsDelivered

	spec := defaultCopySpec
	spec.MinSavedPPM = 1e6
	done, await := s.finished()
	s.operator.copy(registry.CommandDrain, s.a, spec, done)
	if job := await(); job.Result.State == registry.EventDone {
		t.Errorf("the drain succeeded: %+v", job.JobStatus)
	}
}

// The lost report has more deletes than stores. The drain has nothing to copy, so no later report reveals the gap.
func TestDrain_DoubtsIndexWithMoreKeysThanItsServer(t *testing.T) {
	s := newScript(t, "")
	var evicted []*prompt
	for number := range int64(2) {
		evicted = append(evicted, s.store(s.a, dense, number))
		s.store(s.b, dense, number)
	}
	s.runFor(3 * time.Second)
	s.a.reportFault = reportsLost
	for _, p := range evicted {
		s.a.process.cache.Evict(s.time(), p.Prompt, 0)
	}
	s.store(s.a, dense, 2)
	s.runFor(3 * time.Second)

	done, await := s.finished()
	s.operator.copy(registry.CommandDrain, s.a, defaultCopySpec, done)
	if job := await(); !job.CopyProgress.IndexIncomplete {
		t.Errorf("got %+v, want an incomplete index", job.JobStatus)
	}
}

// A server that is cut off from the replicas loses its reports without a gap, and cannot be asked for its key count.
func TestDrain_CannotSatisfyMinSavedOnUnreachableServer(t *testing.T) {
	s := newScript(t, "")
	s.store(s.a, dense, 1)
	s.store(s.b, dense, 1)
	s.runFor(3 * time.Second)
	s.a.partitioned = true
	s.store(s.a, dense, 2)

	spec := defaultCopySpec
	spec.MinSavedPPM = 1e6
	done, await := s.finished()
	s.operator.copy(registry.CommandDrain, s.a, spec, done)
	if job := await(); job.Result.State == registry.EventDone || !job.CopyProgress.IndexIncomplete {
		t.Errorf("got %+v, want a failure with an incomplete index", job.JobStatus)
	}
}

// The first leader's delete is still waiting in the source when the second leader has finished the move. The third
// leader must know that, or it would move the prompt back and leave the late delete with the last copy.
func TestMove_WaitsForInterruptedDeleteAfterTwoLeaderChanges(t *testing.T) {
	s := newScript(t, "")
	p := s.store(s.a, dense, 1)
	s.runFor(3 * time.Second)
	s.a.deleteDelay = maxRequestDelay
	done, await := s.finished()
	s.operator.move(p, s.a, s.b, false, done)
	s.mustReach("the delete is sent", func() bool { return s.lateDeletes > 0 })
	for replica := 1; replica <= 2; replica++ {
		s.cluster.depose()
		s.cluster.elect(replica)
		await()
	}

	done, await = s.finished()
	s.operator.move(p, s.b, s.a, false, done)
	await()
	s.mustReach("the delete is executed", func() bool { return s.lateDeletes == 0 })
	if !s.a.hasInL1(p) && !s.b.hasInL1(p) {
		t.Error("no server has the prompt")
	}
}

// The stream of a busy server advances without a gap while a relay delivers its backlog.
func TestDrain_WaitsForABacklogOfReports(t *testing.T) {
	for _, offset := range []time.Duration{0, -time.Hour, time.Hour} {
		for delay, wantSaved := range map[time.Duration]bool{0: true, 20 * time.Second: true, 5 * time.Minute: false} {
			t.Run(fmt.Sprint("delay ", delay, ", clock offset ", offset), func(t *testing.T) {
				s := newScript(t, "")
				s.b.clockOffset, s.b.backlog = offset, delay
				popular := s.store(s.b, dense, 1)
				s.every(fixed(500*time.Millisecond), func() bool {
					s.b.process.cache.Lookup(s.time(), popular.Prompt).Finish(s.time())
					return true
				})
				s.runFor(delay + 5*time.Second)
				latest := s.store(s.b, dense, 2)
				s.runFor(time.Millisecond)
				spec := defaultCopySpec
				spec.MinSavedPPM = 1_000_000
				done, await := s.finished()
				s.operator.copy(registry.CommandDrain, s.b, spec, done)
				job := await()
				succeeded := job.Result.State == registry.EventDone
				indexComplete := !job.CopyProgress.IndexIncomplete
				if succeeded != wantSaved || s.a.hasInL1(latest) != wantSaved || indexComplete != wantSaved {
					t.Errorf("got %+v, want the latest prompt saved: %v", job.JobStatus, wantSaved)
				}
			})
		}
	}
}

// A backlog delivers old stores at the pace of new traffic, which would otherwise end the copying.
func TestDrain_CopiesEveryStoreOfABacklog(t *testing.T) {
	for _, busy := range []bool{false, true} {
		for _, interval := range []time.Duration{500 * time.Millisecond, time.Second, 3 * time.Second} {
			t.Run(fmt.Sprint("busy ", busy, ", a store every ", interval), func(t *testing.T) {
				s := newScript(t, "")
				prompts := []*prompt{s.store(s.b, dense, 0)}
				s.runFor(5 * time.Second)
				s.b.backlog = 40 * time.Second
				s.every(fixed(500*time.Millisecond), func() bool {
					s.b.process.cache.Lookup(s.time(), prompts[0].Prompt).Finish(s.time())
					return busy || len(prompts) < 12
				})
				s.runFor(s.b.backlog)
				for len(prompts) < 12 {
					s.runFor(interval)
					prompts = append(prompts, s.store(s.b, dense, int64(len(prompts))))
				}
				s.runFor(time.Millisecond)
				spec := defaultCopySpec
				spec.MinSavedPPM = 1_000_000
				done, await := s.finished()
				s.operator.copy(registry.CommandDrain, s.b, spec, done)
				if job := await(); job.Result.State != registry.EventDone {
					t.Errorf("got %+v, want a successful drain", job.JobStatus)
				}
				for i, p := range prompts {
					if !s.a.hasInL1(p) {
						t.Errorf("prompt %d was not saved", i)
					}
				}
			})
		}
	}
}
