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

// The overflow hides as many deletes as stores, so the key counts do not contradict the repair's inference.
func TestRepair_StartsOverAfterAnOverflow(t *testing.T) {
	t.Run("metrics are served", func(t *testing.T) { testRepairAfterOverflow(t, 0) })
	t.Run("two scrapes fail", func(t *testing.T) { testRepairAfterOverflow(t, 2) })
}

func testRepairAfterOverflow(t *testing.T, refusedScrapes int) {
	s := newScript(t, "")
	cache := s.a.process.cache
	// reload replaces everything in L1, which lets a repair finish.
	reload := func(old *prompt, number int64) *prompt {
		cache.Evict(s.time(), old.Prompt, 0)
		return s.store(s.a, dense, number)
	}
	hasGap := func() bool {
		stream, _ := s.directory().StreamState(s.a.id)
		return stream.Gap
	}
	s.a.reportFault = reportsLost
	unreported := s.store(s.a, dense, 1)
	s.runFor(3 * time.Second)
	s.a.reportFault = reportsDelivered
	reported := s.store(s.a, dense, 2)
	s.runFor(10 * time.Second)

	s.a.process.refusedScrapes = refusedScrapes
	cache.FloodQueue(true)
	hidden := reload(reported, 3)
	cache.FloodQueue(false)
	latest := reload(unreported, 4)
	s.runFor(time.Minute)
	if !hasGap() {
		t.Fatal("got no gap, want one until the keys that the overflow has hidden are gone")
	}
	reload(hidden, 5)
	reload(latest, 6)
	s.mustReach("the index is repaired", func() bool { return !hasGap() })
	if got, want := s.directory().Chunks().L1Keys(s.a.id), int64(cache.Len(mpmodel.L1)); got != want {
		t.Errorf("got %d keys, want %d", got, want)
	}
}
