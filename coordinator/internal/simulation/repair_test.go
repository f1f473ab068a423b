package simulation

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// The second gap interrupts a running repair. The report that reveals it has the only store since L1 was emptied, so
// the repair cannot succeed without that report, wherever in its iteration it arrives.
func TestRepair_KeepsTheBatchThatRevealsASecondGap(t *testing.T) {
	for offset := time.Duration(0); offset < 2*time.Second; offset += 100 * time.Millisecond {
		s := newScript(t, "")
		p := s.a.process
		reportNow := func(fault reportFault) {
			p.busyUntil, p.reportFault = 0, fault
			p.report()
			p.reportFault = reportsDelivered
		}
		prompts := []*prompt{s.store(s.a, dense, 1)}
		reportNow(reportsLost)
		prompts = append(prompts, s.store(s.a, dense, 2))
		s.runFor(10*time.Second + offset)

		for _, stored := range prompts {
			p.cache.Evict(s.time(), stored.Prompt, 0)
		}
		reportNow(reportsLost)
		s.store(s.a, dense, 3)
		reportNow(reportsDelivered)
		s.a.partitioned = true // The next sample fails.
		s.runFor(1500 * time.Millisecond)
		s.a.partitioned = false

		s.runFor(time.Minute)
		stream, _ := s.directory().StreamState(s.a.id)
		got, want := s.directory().Chunks().L1Keys(s.a.id), int64(p.cache.Len(mpmodel.L1))
		if stream.Gap || got != want {
			t.Fatalf("offset %v: got %d keys and gap %t, want %d keys and no gap", offset, got, stream.Gap, want)
		}
	}
}

// The server's clock is set back while its reports are in a backlog, so they seem newer than the repair's samples.
// If the repair believed that, it would subtract the delayed delete from a key count that already reflects it.
func TestRepair_DistrustsReportsFromBeforeTheClockWasSetBack(t *testing.T) {
	s := newScript(t, "")
	p := s.a.process
	evicted := s.store(s.a, dense, 1)
	s.runFor(3 * time.Second)
	s.a.backlog = 30 * time.Second
	p.reportFault = reportsLost
	s.store(s.a, dense, 2)
	s.runFor(2 * time.Second)
	p.reportFault = reportsDelivered
	hot := s.store(s.a, dense, 3)
	for range 8 {
		s.runFor(time.Second)
		p.cache.Lookup(s.time(), hot.Prompt).Finish(s.time())
	}
	s.runFor(2 * time.Second)
	p.cache.Evict(s.time(), evicted.Prompt, 0)
	s.runFor(2 * time.Second)
	s.a.clockOffset = -6 * time.Hour

	s.runFor(time.Minute)
	stream, _ := s.directory().StreamState(s.a.id)
	got, want := s.directory().Chunks().L1Keys(s.a.id), int64(p.cache.Len(mpmodel.L1))
	if !stream.Gap && got != want {
		t.Errorf("got %d keys and no gap, want %d keys or a gap", got, want)
	}
}
