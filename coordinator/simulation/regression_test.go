package simulation

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// The tests in this file script bugs that only about one seed in 10,000 reaches.

func TestMove_KeepsSourceIfTargetStopsRespondingAfterTheLastCheck(t *testing.T) {
	s := newScript(t, "")
	p := s.store(s.a, dense, 1)
	s.runFor(3 * time.Second)
	unresponsive := false
	s.intercept = func(action plan.Action) bool {
		sample, isSample := action.(*plan.Sample)
		if !isSample {
			return false
		}
		unresponsive = unresponsive || s.directory().ActiveJobs()[0].MoveProgress.ClaimsSource
		if unresponsive {
			sample.Status = plan.UnknownStatus()
		}
		return unresponsive
	}
	done, await := s.finished()
	s.operator.move(p, s.a, s.b, false, done)
	s.mustReach("the target stops responding", func() bool { return unresponsive })
	s.runFor(time.Minute)
	if !s.a.hasInL1(p) {
		t.Fatal("the source has lost the prompt while the target did not respond")
	}
	s.intercept = nil
	if job := await(); job.Result.State != registry.EventDone {
		t.Errorf("got %+v, want a successful move once the target responds", job.Result)
	}
}

// A repair learns of a key from an access event, which has no size.
func TestDrain_EstimatesTheSizeOfRepairedKeys(t *testing.T) {
	s := newScript(t, "")
	s.a.reportFault = reportsLost
	p := s.store(s.a, dense, 1)
	s.runFor(3 * time.Second)
	s.a.reportFault = reportsDelivered
	number := int64(1)
	isRepaired := func() bool {
		stream, _ := s.directory().StreamState(s.a.id)
		return number > 5 && !stream.Gap
	}
	s.every(fixed(time.Second), func() bool {
		number++
		s.store(s.a, dense, number)
		s.a.process.cache.Lookup(s.time(), p.Prompt).Finish(s.time())
		return !isRepaired()
	})
	s.mustReach("the index is repaired", isRepaired)
	s.b.stop(true)
	s.runFor(10 * time.Second)

	job, want := s.drainFully(s.a), s.a.process.status().UsedBytes
	if got := job.CopyProgress.AtRiskBytes(); got != want {
		t.Errorf("got %d bytes at risk, want %d", got, want)
	}
}

// A long silence shows that a backlog has arrived, but not that no file has been deleted since.
func TestDrain_DoesNotRelyOnTheDiskOfASilentPeerWhoseLastReportWasLate(t *testing.T) {
	for _, delay := range []time.Duration{5 * time.Second, 8 * time.Second} {
		t.Run(fmt.Sprint("delay ", delay), func(t *testing.T) {
			s := newScript(t, "fs")
			target := s.addServer(s.b.config)
			target.start()
			s.runFor(time.Minute)
			shared := s.store(s.a, dense, 1)
			s.store(s.b, dense, 1)
			for number := range int64(20) { // Copying these outlasts the backlog.
				s.store(s.b, dense, 2+number)
			}
			s.runFor(3 * time.Second)
			s.a.backlog = delay
			s.a.process.cache.SetConnected(dense.Model, false) // It cannot be made to report.
			s.a.process.cache.Evict(s.time(), shared.Prompt, 0)
			if job := s.drainFully(s.b); !target.hasInL1(shared) {
				t.Errorf("got %+v, want a copy of the prompt on %s", job.JobStatus, target.id)
			}
		})
	}
}
