package cluster

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

func snapshotEveryMiB(o *Options) { o.SnapshotBytes = 1 << 20 }

// proposeLarge commits count commands of 100 KiB each.
func proposeLarge(t *testing.T, n *simNode, count int) {
	t.Helper()
	for range count {
		mustPropose(t, n, "cmd:"+strings.Repeat("v", 100<<10))
	}
}

// TestSnapshotPolicy_TriggeredByLogSize tests that a snapshot is taken when the log reaches SnapshotBytes, however few
// entries it has.
func TestSnapshotPolicy_TriggeredByLogSize(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{tune: snapshotEveryMiB})
		proposeLarge(t, n, 9)
		time.Sleep(10 * time.Second)
		wantEqual(t, "snapshot index below the limit", n.Status().LastSnapshotIndex, 0)

		proposeLarge(t, n, 3)
		time.Sleep(3 * time.Second)
		index := n.Status().LastSnapshotIndex
		wantAtLeast(t, "snapshot index above the limit", index, 1)
		wantAtMost(t, "log bytes since the snapshot", n.Counters().LogBytesSinceSnapshot, 200<<10)

		time.Sleep(time.Minute)
		wantEqual(t, "snapshot index after an idle minute", n.Status().LastSnapshotIndex, index)
	})
}

// TestSnapshotPolicy_WaitsForHalfTheStateSize tests that the next snapshot is taken only when the log has grown by half
// the size of the last one.
func TestSnapshotPolicy_WaitsForHalfTheStateSize(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{tune: snapshotEveryMiB})
		snapshotIndexAfter := func(commands int) uint64 {
			proposeLarge(t, n, commands)
			time.Sleep(3 * time.Second)
			return n.Status().LastSnapshotIndex
		}
		first := snapshotIndexAfter(40)
		wantAtLeast(t, "snapshot index after 4 MB", first, 1)
		wantEqual(t, "snapshot index after 1.5 MB more", snapshotIndexAfter(15), first)
		wantAtLeast(t, "snapshot index after 2.5 MB more", snapshotIndexAfter(10), first+1)
	})
}

// TestSnapshotPolicy_BoundsWriteAmplification tests that snapshots write at most twice as many bytes as the log, and
// still compact it. It models 10 million keys and an hour of 500 small entries per second, at 1/64 scale.
//
//test:race nightly
func TestSnapshotPolicy_BoundsWriteAmplification(t *testing.T) {
	skipManyTimersUnderRace(t)
	inVirtualTime(t, func(t *testing.T) {
		const scale = 64
		defaults := Options{}.withDefaults()
		state := &fixedSizeFSM{size: 100_000_000 / scale}
		n := startSingleNode(t, simOptions{tune: func(o *Options) {
			o.SnapshotThreshold, o.TrailingLogs = defaults.SnapshotThreshold/scale, defaults.TrailingLogs/scale
			o.SnapshotBytes = defaults.SnapshotBytes / scale
			o.FSM = state
		}})
		testutil.Must(t, n.Snapshot(context.Background()))
		state.written.Store(0)
		entry := strings.Repeat("y", 72) // about the size of a batch with one or two chunks
		logBytes := 0
		for begin := time.Now(); time.Since(begin) < time.Hour; time.Sleep(time.Second) {
			for range 500 / scale {
				mustPropose(t, n, entry)
				logBytes += len(entry)
			}
		}
		wantAtLeast(t, "snapshot bytes", state.written.Load(), 1)
		wantAtMost(t, "snapshot bytes", state.written.Load(), 2*int64(logBytes))
		first, err := n.store.FirstIndex()
		testutil.Must(t, err)
		wantAtLeast(t, "first index", first, 2)
	})
}

// fixedSizeFSM writes snapshots of a fixed size, and counts their bytes.
type fixedSizeFSM struct {
	fakeFSM
	size    int
	written atomic.Int64
}

func (s *fixedSizeFSM) Snapshot() (raft.FSMSnapshot, error) { return fixedSizeSnapshot{s}, nil }

type fixedSizeSnapshot struct{ state *fixedSizeFSM }

func (s fixedSizeSnapshot) Persist(sink raft.SnapshotSink) error {
	n, err := sink.Write(make([]byte, s.state.size))
	s.state.written.Add(int64(n))
	return errors.Join(err, sink.Close())
}

func (fixedSizeSnapshot) Release() {}

// TestShouldSnapshot tests that a snapshot is due when the log has reached the threshold of entries or bytes, and also
// half the size of the state.
func TestShouldSnapshot(t *testing.T) {
	const kib, mib = 1 << 10, 1 << 20
	o := Options{}.withDefaults()
	for _, tt := range []struct {
		name         string
		entries      uint64
		bytes, state int64
		want         bool
	}{
		// The default thresholds are 65,536 entries and 64 MiB.
		{name: "a short log", entries: 65_535, bytes: 64*mib - 1, state: 0, want: false},
		{name: "many entries", entries: 65_536, bytes: 5 * mib, state: 10 * mib, want: true},
		{name: "many entries, below half the state", entries: 65_536, bytes: 5 * mib, state: 11 * mib, want: false},
		{name: "large entries", entries: 600, bytes: 64 * mib, state: 128 * mib, want: true},
		{name: "large entries, below half the state", entries: 600, bytes: 64 * mib, state: 129 * mib, want: false},
		{name: "almost empty log", entries: 3, bytes: 192, state: 4 * mib, want: false},
		{name: "a year of tiny entries", entries: 6_000_000, bytes: 200_000 * kib, state: 1000 * mib, want: false},
	} {
		if got := shouldSnapshot(o, tt.entries, tt.bytes, tt.state); got != tt.want {
			t.Errorf("%s: got %v, want %v", tt.name, got, tt.want)
		}
	}
}

// TestClose_DuringSnapshot tests that Close stops Raft before it waits for an automatic snapshot, so that a slow one
// does not hold up the shutdown.
func TestClose_DuringSnapshot(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{tune: snapshotEveryMiB})
		persisting := make(chan struct{})
		n.fake.onPersist = func() {
			close(persisting)
			<-n.abandoned.Done() // Close cancels this context when it stops Raft.
		}
		proposeLarge(t, n, 11)
		<-persisting
		start := time.Now()
		mustClose(t, n)
		wantAtMost(t, "duration of Close", time.Since(start), time.Second)
	})
}

// TestSnapshotPolicy_CountsLogFromBeforeRestart tests that the log size since the last snapshot includes the entries of
// earlier runs.
func TestSnapshotPolicy_CountsLogFromBeforeRestart(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		r := startSingleNode(t, simOptions{}).replica
		proposeLarge(t, r.node(), 1)
		r.stop()
		r.start()
		if got := r.node().Counters().LogBytesSinceSnapshot; got < 100<<10 || got > 110<<10 {
			t.Errorf("log bytes since the snapshot: got %d, want 100 to 110 KiB", got)
		}
	})
}
