package cluster

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// Large entries bring a snapshot long before their number does.
func TestWatch_SnapshotByBytes(t *testing.T) {
	simulated(t, func(t *testing.T) {
		o := testOptions(t, "")
		o.SnapshotBytes = 1 << 20
		n := mustStart(t, o, newMemory(t, 1).parts(1))
		await(t, "ready", n.Ready)
		line := "x:" + strings.Repeat("v", 100<<10)
		for range 9 {
			mustPropose(t, n, line)
		}
		<-time.After(10 * time.Second)
		if s := n.Status(); s.LastSnapshotIndex != 0 {
			t.Errorf("snapshot at %d below the limit", s.LastSnapshotIndex)
		}
		for range 3 {
			mustPropose(t, n, line)
		}
		<-time.After(3 * time.Second)
		first := n.Status().LastSnapshotIndex
		if first == 0 || n.Counters().LogBytesSinceSnapshot > 200<<10 {
			t.Fatalf("snapshot at %d, %d bytes since", first, n.Counters().LogBytesSinceSnapshot)
		}
		<-time.After(time.Minute)
		if s := n.Status(); s.LastSnapshotIndex != first {
			t.Errorf("another snapshot at %d with nothing new", s.LastSnapshotIndex)
		}
		mustClose(t, n)
		<-time.After(time.Minute)
	})
}

// A large state is not written for a little log.
func TestWatch_SnapshotByItsOwnSize(t *testing.T) {
	simulated(t, func(t *testing.T) {
		o := testOptions(t, "")
		o.SnapshotBytes = 1 << 20
		n := mustStart(t, o, newMemory(t, 1).parts(1))
		await(t, "ready", n.Ready)
		line := "x:" + strings.Repeat("v", 100<<10)
		propose := func(lines int) (snapshot uint64) {
			t.Helper()
			for range lines {
				mustPropose(t, n, line)
			}
			<-time.After(3 * time.Second)
			return n.Status().LastSnapshotIndex
		}
		first := propose(40) // 4 MB
		if first == 0 {
			t.Fatal("no snapshot")
		}
		if now := propose(15); now != first {
			t.Errorf("snapshot at %d for less log than half of the last one, %d", now, first)
		}
		if now := propose(10); now == first {
			t.Errorf("no snapshot for %d bytes of log", n.Counters().LogBytesSinceSnapshot)
		}
		mustClose(t, n)
	})
}

// A state of 10 million keys, and an hour of 500 small entries a second, all in a sixty-fourth
// of the size: what is written for snapshots stays in proportion to the log, and the log is
// cut.
func TestWatch_SnapshotsInProportion(t *testing.T) {
	runsManyTimers(t)
	simulated(t, func(t *testing.T) {
		const scale = 64
		defaults := Options{}.withDefaults()
		o := testOptions(t, "")
		o.SnapshotThreshold, o.TrailingLogs = defaults.SnapshotThreshold/scale, defaults.TrailingLogs/scale
		o.SnapshotBytes = defaults.SnapshotBytes / scale
		state := &largeState{size: 100_000_000 / scale}
		o.FSM = state
		p := newMemory(t, 1).parts(1)
		n := mustStart(t, o, p)
		await(t, "ready", n.Ready)
		if err := n.Snapshot(context.Background()); err != nil {
			t.Fatal(err)
		}
		state.written.Store(0)
		const entry = "x:a lease, a command, or a worker's batch of one or two chunks, in bytes"
		written := 0
		for begin := time.Now(); time.Since(begin) < time.Hour; <-time.After(time.Second) {
			for range 500 / scale {
				mustPropose(t, n, entry)
				written += len(entry)
			}
		}
		snapshots := state.written.Load()
		t.Logf("%d bytes of log, %d bytes of snapshots", written, snapshots)
		if snapshots == 0 || snapshots > 2*int64(written) {
			t.Errorf("%d bytes of snapshots for %d bytes of log, want at most twice as many, and some",
				snapshots, written)
		}
		if first, err := p.store.FirstIndex(); err != nil || first < 2 {
			t.Errorf("the log still begins at %d (%v)", first, err)
		}
		mustClose(t, n)
	})
}

// largeState is a state whose snapshots have a size.
type largeState struct {
	ledger
	size    int
	written atomic.Int64
}

func (s *largeState) Snapshot() (raft.FSMSnapshot, error) { return largeSnapshot{s}, nil }

type largeSnapshot struct{ state *largeState }

func (s largeSnapshot) Persist(sink raft.SnapshotSink) error {
	n, err := sink.Write(make([]byte, s.state.size))
	s.state.written.Add(int64(n))
	return errors.Join(err, sink.Close())
}

func (largeSnapshot) Release() {}

func TestWorthSnapshot(t *testing.T) {
	const kib, mib = 1 << 10, 1 << 20
	o := Options{}.withDefaults()
	for _, c := range []struct {
		name         string
		entries      uint64
		bytes, state int64
		want         bool
	}{
		{"a short log", 65_535, 64*mib - 1, 0, false},
		{"many entries", 65_536, 5 * mib, 10 * mib, true},
		{"many entries, and a state that is worth more", 65_536, 5 * mib, 11 * mib, false},
		{"large entries", 600, 64 * mib, 128 * mib, true},
		{"large entries, and a state that is worth more", 600, 64 * mib, 129 * mib, false},
		{"next to nothing", 3, 192, 4 * mib, false},
		{"a quiet year", 6_000_000, 200_000 * kib, 1000 * mib, false},
	} {
		if got := shouldSnapshot(o, c.entries, c.bytes, c.state); got != c.want {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
}

// A snapshot that takes long does not hold up the rest of Close: raft is told to stop,
// and only then is it waited for.
func TestClose_WhileWatchTakesSnapshot(t *testing.T) {
	simulated(t, func(t *testing.T) {
		begun, told := make(chan struct{}), make(chan struct{})
		o := testOptions(t, "")
		o.SnapshotBytes = 1 << 20
		o.FSM = &ledger{persist: func() {
			close(begun)
			<-told
		}}
		n := mustStart(t, o, newMemory(t, 1).parts(1))
		await(t, "ready", n.Ready)
		line := "x:" + strings.Repeat("v", 100<<10)
		for range 11 {
			mustPropose(t, n, line)
		}
		<-begun
		go func() { // ends in Close
			<-n.abandoned.Done()
			close(told)
		}()
		start := time.Now()
		mustClose(t, n)
		if took := time.Since(start); took > time.Second {
			t.Errorf("Close took %v", took)
		}
		<-time.After(time.Minute)
	})
}

// What the log held before a restart counts, too: it is what the next restart reads.
func TestWatch_BytesOfEarlierRuns(t *testing.T) {
	simulated(t, func(t *testing.T) {
		o := testOptions(t, "")
		m := newMemory(t, 1)
		p := m.parts(1)
		n := mustStart(t, o, p)
		await(t, "ready", n.Ready)
		mustPropose(t, n, "x:"+strings.Repeat("v", 100<<10))
		mustClose(t, n)
		o.FSM = &ledger{}
		again := newMemory(t, 1).parts(1)
		again.store, again.snapshots = p.store, p.snapshots
		n = mustStart(t, o, again)
		if got := n.Counters().LogBytesSinceSnapshot; got < 100<<10 || got > 110<<10 {
			t.Errorf("%d bytes since the snapshot, want what the log holds", got)
		}
		mustClose(t, n)
		<-time.After(time.Minute)
	})
}

func TestDiskSpace_FloorAtStart(t *testing.T) {
	o := testOptions(t, t.TempDir())
	o.MinFreeBytes = 1 << 60
	_, err := Open(context.Background(), o)
	if !errors.Is(err, ErrDiskSpace) || !strings.Contains(err.Error(), "the minimum is") {
		t.Fatalf("got %v, want ErrDiskSpace", err)
	}
	o.MinFreeBytes = 1
	mustClose(t, mustOpen(t, o))
}

// fillingDir is a data directory whose free space a test sets.
type fillingDir struct {
	dataDir
	free *atomic.Int64
}

func (d fillingDir) FreeBytes() (int64, error) { return d.free.Load(), nil }

// The node steps aside while its disk still has room to do it in order.
func TestDiskSpace_WatchedFloor(t *testing.T) {
	simulated(t, func(t *testing.T) {
		told := make(fatals, 10)
		o := testOptions(t, "data")
		o.OnFatal, o.MinFreeBytes = told.tell, 1000
		var free atomic.Int64
		free.Store(2000)
		p := newMemory(t, 1).parts(1)
		p.dir = fillingDir{p.dir, &free}
		n := mustStart(t, o, p)
		await(t, "ready", n.Ready)
		<-time.After(time.Minute)
		if len(told) != 0 {
			t.Fatalf("told %v with room left", <-told)
		}
		if c := n.Counters(); c.FreeBytes != 2000 || c.MinFreeBytes != 1000 {
			t.Errorf("%d bytes free, minimum %d, want 2000 and 1000", c.FreeBytes, c.MinFreeBytes)
		}
		free.Store(999)
		err := <-told
		if !errors.Is(err, ErrDiskSpace) || !strings.Contains(err.Error(), "999 bytes are free, the minimum is 1000") {
			t.Errorf("told %v", err)
		}
		if err := n.Ready(); !errors.Is(err, ErrDiskSpace) {
			t.Errorf("ready: %v", err)
		}
		mustClose(t, n)
		<-time.After(time.Minute)
	})
}
