package cluster

import (
	"context"
	"math"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/raftnet"
)

// healthyStaleness is the highest staleness that a replica of a healthy cluster reports.
const healthyStaleness = 4 * reportRetryInterval

// TestFreshnessTracker_AdvancesWhenTheCheckpointIsApplied tests that the state counts as current as of a checkpoint, a
// time and the commit index at that time, once that index is applied.
func TestFreshnessTracker_AdvancesWhenTheCheckpointIsApplied(t *testing.T) {
	var f freshnessTracker
	start := time.Now()
	at := func(ms int) time.Time { return start.Add(time.Duration(ms) * time.Millisecond) }
	for _, step := range []struct {
		ms                 int
		committed, applied uint64
		want               time.Time
	}{
		{ms: 0, committed: 5, applied: 3}, // No checkpoint is applied yet.
		{ms: 10, committed: 9, applied: 4},
		{ms: 20, committed: 12, applied: 5, want: at(0)},
		{ms: 30, committed: 20, applied: 11, want: at(0)}, // The checkpoint of 20 ms needs index 12.
		{ms: 40, committed: 30, applied: 12, want: at(20)},
		{ms: 50, committed: 30, applied: 30, want: at(50)},
		{ms: 60, committed: 30, applied: 30, want: at(60)},
		{ms: 40, committed: 30, applied: 30, want: at(60)}, // An older checkpoint changes nothing.
	} {
		f.addCheckpoint(at(step.ms), step.committed, step.applied)
		if got := f.asOf(step.applied); !got.Equal(step.want) {
			t.Errorf("checkpoint of %d ms: got %v, want %v", step.ms, got.Sub(start), step.want.Sub(start))
		}
	}
}

// TestFreshnessTracker_ConvertsLeaderTimeOnlyWithAValidClockSample tests that a follower converts the leader's
// timestamps to its own clock with a 10% margin, and only with a plausible clock sample from the same term.
func TestFreshnessTracker_ConvertsLeaderTimeOnlyWithAValidClockSample(t *testing.T) {
	var f freshnessTracker
	start := time.Now()
	const noConversion = time.Duration(math.MinInt64)
	// wantConversion passes a commit point to f, and checks its local time. received and want are relative to start.
	wantConversion := func(when string, term, index uint64, leaderTime, received, want time.Duration) {
		t.Helper()
		got := noConversion
		point := raftnet.CommitPoint{Term: term, Index: index, At: leaderTime}
		if at, ok := f.observeCommitPoint(point, start.Add(received)); ok {
			got = at.Sub(start)
		}
		if got != want {
			t.Errorf("%s: got %v, want %v", when, got, want)
		}
	}

	wantConversion("without a sample", 3, 70, time.Hour, 0, noConversion)
	f.observeReportResponse(3, 80, start, start, time.Hour)
	wantConversion("at the sample", 3, 80, time.Hour, time.Second, 0)
	wantConversion("after the sample", 3, 80, time.Hour+time.Second, time.Second, 900*time.Millisecond)
	wantConversion("before the sample", 3, 80, time.Hour-time.Second, time.Second, -1100*time.Millisecond)

	f.observeReportResponse(3, 80, start.Add(100*time.Millisecond), start.Add(time.Second), time.Hour+time.Second)
	wantConversion("after a slow response", 3, 80, time.Hour+time.Second, time.Second, 900*time.Millisecond)
	wantConversion("after a suspension of an hour", 3, 80, 2*time.Hour, 2*time.Second, noConversion)
	wantConversion("before the next sample", 3, 80, 2*time.Hour, 2*time.Second, noConversion)
	wantConversion("from a new leader", 4, 90, time.Hour, 0, noConversion)

	f.observeReportResponse(3, 80, start, start, 2*time.Hour) // a late response from the deposed leader
	for _, tt := range []struct {
		term, applied, wantTarget uint64
		wantReached               bool
	}{
		{term: 4, applied: 89, wantTarget: 90},
		{term: 4, applied: 90, wantTarget: 90, wantReached: true},
		{term: 3, applied: 99},
		{term: 5, applied: 99},
	} {
		target, reached := f.catchUpProgress(tt.term, tt.applied)
		if target != tt.wantTarget || reached != tt.wantReached {
			t.Errorf("catch-up in term %d at index %d: got %d and %t, want %d and %t",
				tt.term, tt.applied, target, reached, tt.wantTarget, tt.wantReached)
		}
	}
	f.observeReportResponse(4, 95, start, start, time.Minute)
	for term, want := range map[uint64]time.Duration{4: time.Minute, 3: 0} {
		if got := f.lastLeaderTime(term); got != want {
			t.Errorf("leader time of term %d: got %v, want %v", term, got, want)
		}
	}
}

// TestStaleness_IsConfirmed tests that staleness is small in a healthy cluster, and grows from the moment at which a
// leader is isolated, even while Raft still considers it the leader.
func TestStaleness_IsConfirmed(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 4, latency: time.Millisecond})
		leader := c.waitLeader()
		c.waitConverged()
		time.Sleep(time.Second)
		staleness := func(node *simNode) time.Duration {
			f, err := node.Read(context.Background(), Read{})
			must(t, err)
			return f.Staleness
		}
		for _, node := range c.nodes() {
			if got := staleness(node); got > healthyStaleness {
				t.Errorf("staleness of %s: got %v, want at most %v", node.NodeID(), got, healthyStaleness)
			}
		}
		c.isolate(leader.NodeID())
		cut := time.Now()
		for range 6 {
			time.Sleep(leader.timeout / 10)
			if got := staleness(leader); got < time.Since(cut) {
				t.Errorf("staleness of the isolated leader: got %v, want at least %v", got, time.Since(cut))
			}
		}
	})
}
