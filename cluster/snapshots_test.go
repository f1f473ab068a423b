package cluster

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestSnapshots_DurationIsRecorded tests that the metrics cover both requested and automatic snapshots.
func TestSnapshots_DurationIsRecorded(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{tune: func(o *Options) {
			o.SnapshotThreshold, o.TrailingLogs, o.SnapshotInterval = 16, 64, time.Second
			o.FSM.(*fakeFSM).onPersist = func() { time.Sleep(3 * time.Second) }
		}})
		mustPropose(t, n, "cmd:1")
		testutil.Must(t, n.Snapshot(context.Background()))
		if c := n.Counters(); c.SnapshotSeconds.Count != 1 || c.SnapshotSeconds.Sum != 3 ||
			c.SnapshotSeconds.Buckets[2.5] != 0 || c.SnapshotSeconds.Buckets[5] != 1 || c.SnapshotFailures != 0 {
			t.Errorf("after a requested snapshot: got %+v, want one of 3s and no failure", c)
		}
		for range 16 {
			mustPropose(t, n, "cmd:long enough for the log to outgrow the snapshot")
		}
		time.Sleep(10 * time.Second)
		if c := n.Counters(); c.SnapshotSeconds.Count != 2 || c.SnapshotSeconds.Sum != 6 || c.SnapshotFailures != 0 {
			t.Errorf("after an automatic snapshot: got %+v, want two of 3s and no failure", c)
		}
	})
}

// failingSnapshotStore fails either to create a snapshot or to write it.
type failingSnapshotStore struct {
	disk.SnapshotStore
	failCreate bool
}

func (s failingSnapshotStore) Create(version raft.SnapshotVersion, index, term uint64, conf raft.Configuration,
	confIndex uint64, t raft.Transport) (raft.SnapshotSink, error) {
	if s.failCreate {
		return nil, errDisk
	}
	sink, err := s.SnapshotStore.Create(version, index, term, conf, confIndex, t)
	return failingSink{sink}, err
}

type failingSink struct{ raft.SnapshotSink }

func (failingSink) Write([]byte) (int, error) { return 0, errDisk }

// failingSnapshotFSM fails to capture its state.
type failingSnapshotFSM struct{ StateMachine }

func (*failingSnapshotFSM) Snapshot() (raft.FSMSnapshot, error) { return nil, errDisk }

// TestSnapshots_Failures tests that a snapshot that fails at any step returns the cause, and is counted as a failure.
func TestSnapshots_Failures(t *testing.T) {
	for name, opts := range map[string]simOptions{
		"capture": {tune: func(o *Options) { o.FSM = &failingSnapshotFSM{o.FSM} }},
		"create":  {tuneResources: func(r *resources) { r.snapshots = failingSnapshotStore{r.snapshots, true} }},
		"write":   {tuneResources: func(r *resources) { r.snapshots = failingSnapshotStore{r.snapshots, false} }},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				n := startSingleNode(t, opts)
				mustPropose(t, n, "cmd:1")
				wantContains(t, "error", fmt.Sprint(n.Snapshot(t.Context())), errDisk.Error())
				wantEqual(t, "failed snapshots", n.Counters().SnapshotFailures, 1)
				wantEqual(t, "completed snapshots", n.Counters().SnapshotSeconds.Count, 0)
			})
		})
	}
}

// TestSnapshots_DueSnapshotFails tests that the counters give the cause while the log cannot be shortened.
func TestSnapshots_DueSnapshotFails(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{
			tune:          func(o *Options) { o.SnapshotThreshold = 10 },
			tuneResources: func(r *resources) { r.snapshots = failingSnapshotStore{r.snapshots, true} },
		})
		time.Sleep(2 * diskCheckInterval)
		wantEqual(t, "error before a snapshot is due", n.Counters().SnapshotError, "")
		for i := range 10 {
			mustPropose(t, n, fmt.Sprint("cmd:", i))
		}
		time.Sleep(2 * diskCheckInterval)
		wantContains(t, "error", n.Counters().SnapshotError, errDisk.Error())
	})
}

// TestSnapshots_DueAfterSeveralRestarts tests that log growth accumulates across restarts, so that a replica that
// restarts often still takes snapshots.
func TestSnapshots_DueAfterSeveralRestarts(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.addThreeEmpty()
		for _, r := range []*simReplica{n1, n2, n3} {
			r.tune = func(o *Options) { o.SnapshotThreshold = 1 }
			r.start()
		}
		c.waitMembers(n1, n2, n3)
		mustPropose(t, c.waitLeader(), "cmd:"+strings.Repeat("a state that is large ", 10_000))
		restarted := except(c.replicas(), c.waitLeader().replica)[0]
		testutil.Must(t, restarted.node().Snapshot(t.Context()))
		first := restarted.node().snapshotIndex()
		for i := range 4 { // each time, the log grows by a sixth of the state
			change := "cmd:" + strings.Repeat(fmt.Sprintf("change %d of it ", i), 2400)
			mustPropose(t, c.waitLeader(), change)
			waitCommand(t, restarted.node().fake, change)
			restarted.stop()
			restarted.start()
			if n := restarted.node(); n.snapshotIndex() == first {
				wantEqual(t, "entries since the snapshot", n.store.Entries.Load(), n.raft().LastIndex()-first)
			}
			c.waitMembers(n1, n2, n3)
			time.Sleep(10 * time.Second)
		}
		wantAtLeast(t, "snapshot index", restarted.node().snapshotIndex(), first+1)
	})
}

// TestTrailingEntries tests that compaction retains at most TrailingLogs entries and 1.75 times SnapshotBytes, but at
// least 1.5 times the entries since the previous snapshot.
func TestTrailingEntries(t *testing.T) {
	const kib, mib = 1 << 10, 1 << 20
	usual := Options{TrailingLogs: 4096, SnapshotBytes: 256 * mib}
	const sizeLimit = 448 * mib // 1.75 times the usual SnapshotBytes
	for _, tt := range []struct {
		name      string
		options   Options
		entries   uint64 // since the last snapshot
		entrySize int64
		want      uint64
	}{
		{name: "nothing new", options: usual, want: 4096},
		{name: "8 KiB entries, limited by count", options: usual, entries: 2048, entrySize: 8 * kib, want: 4096},
		{name: "64 KiB entries, limited by count", options: usual, entries: 2048, entrySize: 64 * kib, want: 4096},
		{
			name: "256 KiB entries, limited by size", options: usual,
			entries: 1024, entrySize: 256 * kib, want: sizeLimit / (256 * kib),
		},
		{
			name: "512 KiB entries, limited by size", options: usual,
			entries: 512, entrySize: 512 * kib, want: sizeLimit / (512 * kib),
		},
		{
			name: "previous snapshot overrides the size limit", options: usual,
			entries: 1000, entrySize: 512 * kib, want: 1500,
		},
		{
			name: "previous snapshot overrides the count limit", options: usual,
			entries: 5000, entrySize: 100, want: 7500,
		},
		{
			name: "an odd number is rounded up", options: Options{TrailingLogs: 64, SnapshotBytes: 256 * mib},
			entries: 101, entrySize: 100, want: 152,
		},
		{
			name: "huge entries keep the minimum", options: Options{TrailingLogs: 4096, SnapshotBytes: mib},
			entries: 1, entrySize: 16 * mib, want: minTrailing,
		},
		{
			name: "count limit below the minimum", options: Options{TrailingLogs: 24, SnapshotBytes: mib},
			entries: 1, entrySize: 16 * mib, want: 24,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if got := trailingEntries(tt.options, tt.entries, int64(tt.entries)*tt.entrySize); got != tt.want {
				t.Errorf("got %d entries, want %d", got, tt.want)
			}
		})
	}
}

// TestNode_LogIsBoundedInBytes tests that compaction bounds the size of a log of large entries, while the log always
// reaches back to the previous snapshot.
func TestNode_LogIsBoundedInBytes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const entrySize = 32 << 10
		n := startSingleNode(t, simOptions{tune: func(o *Options) { o.SnapshotBytes = 2 << 20 }})
		entry := strings.Repeat("y", entrySize) // The fakeFSM ignores it, so the state stays small.
		var logBytes, newest, previous uint64
		for range 60 {
			for range 10 {
				mustPropose(t, n, entry)
			}
			time.Sleep(2 * diskCheckInterval)
			if index := n.snapshotIndex(); index != newest {
				newest, previous = index, newest
			}
			first, err := n.store.FirstIndex()
			testutil.Must(t, err)
			wantAtMost(t, "first index", first, previous+1)
			// Compaction retains 3.5 MiB, and 2 MiB more arrive before the next snapshot.
			logBytes = (n.raft().LastIndex() - first + 1) * entrySize
			wantAtMost(t, "log size", logBytes, 7<<20)
		}
		wantAtLeast(t, "index of the previous snapshot", previous, 1)
		wantAtLeast(t, "final log size", logBytes, 3<<20)
	})
}
