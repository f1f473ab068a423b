package cluster

import (
	"context"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
)

func TestFreshness(t *testing.T) {
	var f freshness
	t0 := time.Now()
	at := func(ms int) time.Time { return t0.Add(time.Duration(ms) * time.Millisecond) }
	for _, c := range []struct {
		ms                 int
		committed, applied uint64
		want               time.Time
	}{
		{0, 5, 3, time.Time{}}, // behind: nothing known
		{10, 9, 4, time.Time{}},
		{20, 12, 5, t0},  // has what was committed at 0
		{30, 20, 11, t0}, // the note of 20 wants 12
		{40, 30, 12, at(20)},
		{50, 30, 30, at(50)}, // caught up
		{60, 30, 30, at(60)},
	} {
		f.record(at(c.ms), c.committed, c.applied)
		if got := f.since(c.applied); !got.Equal(c.want) {
			t.Errorf("at %d ms: as of %v, want %v", c.ms, got.Sub(t0), c.want.Sub(t0))
		}
	}
	f.record(at(40), 30, 30) // an earlier moment: what is known stays
	if got := f.since(30); !got.Equal(at(60)) {
		t.Errorf("an earlier note counted: as of %v", got.Sub(t0))
	}
}

// The times of a leader are on its own clock, which a follower reads with each report.
func TestFreshness_LeadersClock(t *testing.T) {
	var f freshness
	t0 := time.Now()
	point := func(term, index uint64, at time.Duration) raftnet.CommitPoint {
		return raftnet.CommitPoint{Term: term, Index: index, At: at}
	}
	if at, ok := f.heard(point(3, 70, time.Hour), t0); ok {
		t.Errorf("a point of an unknown clock is of %v", at)
	}
	f.answered(3, 80, t0, t0, time.Hour)
	for since, want := range map[time.Duration]time.Duration{
		// the clocks may differ a little
		0: 0, time.Second: 900 * time.Millisecond, -time.Second: -1100 * time.Millisecond,
	} {
		if at, ok := f.heard(point(3, 80, time.Hour+since), t0.Add(time.Second)); !ok || at.Sub(t0) != want {
			t.Errorf("%v after the answer: %v (%v), want %v after the question", since, at.Sub(t0), ok, want)
		}
	}
	f.answered(3, 80, t0.Add(100*time.Millisecond), t0.Add(time.Second), time.Hour+time.Second) // it took long
	if at, ok := f.heard(point(3, 80, time.Hour+time.Second), t0.Add(time.Second)); !ok ||
		at.Sub(t0) != 900*time.Millisecond {
		t.Errorf("after an answer that took long: %v (%v)", at.Sub(t0), ok)
	}
	if at, ok := f.heard(point(3, 80, 2*time.Hour), t0.Add(2*time.Second)); ok {
		t.Errorf("after this machine was suspended for an hour: %v", at.Sub(t0))
	}
	if _, ok := f.heard(point(3, 80, 2*time.Hour), t0.Add(2*time.Second)); ok {
		t.Error("the clock is not known again yet")
	}
	if _, ok := f.heard(point(4, 90, time.Hour), t0); ok {
		t.Error("the clock of a new leader is not known yet")
	}
	f.answered(3, 80, t0, t0, 2*time.Hour) // late
	for _, c := range []struct {
		term, applied, target uint64
		ok                    bool
	}{{4, 89, 90, false}, {4, 90, 90, true}, {3, 99, 0, false}, {5, 99, 0, false}} {
		if target, ok := f.reachedTarget(c.term, c.applied); target != c.target || ok != c.ok {
			t.Errorf("%+v: %d, %v", c, target, ok)
		}
	}
	f.answered(4, 95, t0, t0, time.Minute)
	if this, other := f.stampOf(4), f.stampOf(3); this != int64(time.Minute) || other != 0 {
		t.Errorf("stamps %d of the leader's term and %d of an earlier one", this, other)
	}
}

// A staleness is close when all is well, and grows from the moment on that a leader hears
// nobody any more, whatever raft still takes it for.
func TestStaleness_IsConfirmed(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 4, delay: time.Millisecond})
		leader := c.mustLead()
		c.settle()
		c.wait(time.Second)
		stale := func(l *simLife) time.Duration {
			f, err := l.Read(context.Background(), Read{})
			if err != nil {
				t.Fatal(err)
			}
			return f.Staleness
		}
		for _, l := range c.up() {
			if old := stale(l); old > 4*retryTick {
				t.Errorf("%s (leads: %v), all is well: %v", l.NodeID(), l == leader, old)
			}
		}
		c.isolate(leader.NodeID())
		cut := time.Now()
		for range 6 {
			c.wait(leader.timeout / 10)
			if old := stale(leader); old < time.Since(cut) {
				t.Errorf("%v after it was cut off (leads: %v): %v", time.Since(cut), leader.IsLeader(), old)
			}
		}
	})
}
