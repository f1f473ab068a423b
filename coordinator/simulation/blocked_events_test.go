package simulation

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/registry"
)

// blockEvents holds back all reports, as an outage of Kafka does. None arrives late, so the servers seem idle.
func (s *script) blockEvents(duration time.Duration) {
	s.eventsBlocked = true
	for _, server := range s.servers {
		server.backlog = duration
	}
	s.after(duration, func() {
		s.eventsBlocked = false
		for _, server := range s.servers {
			server.backlog = 0
		}
	})
}

// The server's own count is 0, but the reports that are still to come would bring the token IDs back.
func TestPurge_IsNotVerifiedWhileEventsAreBlocked(t *testing.T) {
	s := newScript(t, "")
	s.blockEvents(5 * time.Minute)
	p := s.store(s.a, dense, 1)
	s.runFor(3 * time.Second)
	s.a.process.cache.Evict(s.time(), p.Prompt, 0)
	s.runFor(3 * time.Second)
	s.wantPurgeOf(purge.Filter{BySalt: true}, "failure, reports_delayed mp-0, reports_delayed mp-1")
	s.wantVerification(false)

	s.runFor(10 * time.Minute)
	s.wantPurge("success")
	s.wantVerification(true)
}

// The server has replaced a prompt, so its key count still agrees with the index.
func TestDrain_DoesNotTrustASilentServerWhileEventsAreBlocked(t *testing.T) {
	for _, minimum := range []int64{0, 1_000_000} {
		s := newScript(t, "")
		shared := s.store(s.a, dense, 1)
		s.store(s.b, dense, 1)
		s.runFor(3 * time.Second)
		s.blockEvents(time.Hour)
		s.a.process.cache.Evict(s.time(), shared.Prompt, 0)
		s.store(s.a, dense, 2)
		s.runFor(3 * time.Second)

		spec := defaultCopySpec
		spec.MinSavedPPM = minimum
		done, await := s.finished()
		s.operator.copy(registry.CommandDrain, s.a, spec, done)
		job := await()
		if !job.CopyProgress.IndexIncomplete || minimum > 0 && job.Result.State == registry.EventDone {
			t.Errorf("minimum %d: got %+v, want an incomplete index, and no success with a minimum", minimum,
				job.JobStatus)
		}
	}
}

// The brokers respond again, but the consumer has not read the backlog.
func TestPurge_IsNotVerifiedBeforeTheBacklogIsRead(t *testing.T) {
	s := newScript(t, "")
	s.kafkaLag = 5 * time.Minute
	s.a.backlog = s.kafkaLag
	p := s.store(s.a, dense, 1)
	s.runFor(3 * time.Second)
	s.a.process.cache.Evict(s.time(), p.Prompt, 0)
	s.runFor(3 * time.Second)
	s.wantPurgeOf(purge.Filter{BySalt: true}, "failure, reports_delayed mp-0, reports_delayed mp-1")
	s.wantVerification(false)
}

func TestJobs_WaitForTheProgressOfAHealthyConsumer(t *testing.T) {
	for _, minimum := range []int64{0, 1_000_000} {
		s := newScript(t, "")
		s.kafkaLag = 10 * time.Second
		s.store(s.a, dense, 1)
		s.store(s.b, dense, 1)
		s.runFor(3 * time.Second)

		spec := defaultCopySpec
		spec.MinSavedPPM = minimum
		done, await := s.finished()
		s.operator.copy(registry.CommandDrain, s.a, spec, done)
		if job := await(); job.CopyProgress.IndexIncomplete || job.Result.State != registry.EventDone {
			t.Errorf("minimum %d: got %+v, want success with a complete index", minimum, job.JobStatus)
		}
		s.wantPurgeOf(purge.Filter{BySalt: true}, "success")
		s.wantVerification(true)
	}
}
