package cluster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
)

// Snapshots count with the time that they take, whoever wanted them.
func TestSnapshots_AskedForAndDue(t *testing.T) {
	simulated(t, func(t *testing.T) {
		o := testOptions(t, "")
		o.SnapshotThreshold, o.TrailingLogs, o.SnapshotInterval = 16, 64, time.Second
		o.FSM = &ledger{persist: func() { <-time.After(3 * time.Second) }}
		n := mustStart(t, o, newMemory(t, 1).parts(1))
		await(t, "ready", n.Ready)
		mustPropose(t, n, "x:1")
		if err := n.Snapshot(context.Background()); err != nil {
			t.Fatal(err)
		}
		if c := n.Counters(); c.SnapshotSeconds.Count != 1 || c.SnapshotSeconds.Sum != 3 ||
			c.SnapshotSeconds.Buckets[2.5] != 0 || c.SnapshotSeconds.Buckets[5] != 1 || c.SnapshotFailures != 0 {
			t.Errorf("after one of 3 s: %+v", c)
		}
		for range 16 {
			mustPropose(t, n, "x:2, and enough to be worth a snapshot")
		}
		<-time.After(10 * time.Second)
		if c := n.Counters(); c.SnapshotSeconds.Count != 2 || c.SnapshotSeconds.Sum != 6 || c.SnapshotFailures != 0 {
			t.Errorf("after one that was due: %+v", c)
		}
		mustClose(t, n)
		<-time.After(time.Minute)
	})
}

var errNoRoom = errors.New("no room")

// brokenSnapshots is a store that cannot begin snapshots, or cannot take their bytes.
type brokenSnapshots struct {
	disk.SnapshotStore
	create bool
}

func (s brokenSnapshots) Create(version raft.SnapshotVersion, index, term uint64, conf raft.Configuration,
	confIndex uint64, t raft.Transport) (raft.SnapshotSink, error) {
	if s.create {
		return nil, errNoRoom
	}
	sink, err := s.SnapshotStore.Create(version, index, term, conf, confIndex, t)
	return brokenSink{sink}, err
}

type brokenSink struct{ raft.SnapshotSink }

func (brokenSink) Write([]byte) (int, error) { return 0, errNoRoom }

// stoppedLedger gives no snapshots.
type stoppedLedger struct{ ledger }

func (*stoppedLedger) Snapshot() (raft.FSMSnapshot, error) { return nil, errNoRoom }

func TestSnapshots_Failures(t *testing.T) {
	for _, tt := range []struct {
		name string
		fsm  StateMachine
		wrap func(disk.SnapshotStore) disk.SnapshotStore
	}{
		{"the state gives none", &stoppedLedger{}, func(s disk.SnapshotStore) disk.SnapshotStore { return s }},
		{"it cannot be begun", &ledger{},
			func(s disk.SnapshotStore) disk.SnapshotStore { return brokenSnapshots{s, true} }},
		{"it cannot be written", &ledger{},
			func(s disk.SnapshotStore) disk.SnapshotStore { return brokenSnapshots{s, false} }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			simulated(t, func(t *testing.T) {
				o := testOptions(t, "")
				o.FSM = tt.fsm
				p := newMemory(t, 1).parts(1)
				p.snapshots = tt.wrap(p.snapshots)
				n := mustStart(t, o, p)
				await(t, "ready", n.Ready)
				mustPropose(t, n, "x:1")
				err := n.Snapshot(context.Background())
				if err == nil || !strings.Contains(err.Error(), errNoRoom.Error()) {
					t.Fatalf("error %v, want %v", err, errNoRoom)
				}
				if c := n.Counters(); c.SnapshotFailures != 1 || c.SnapshotSeconds.Count != 0 {
					t.Errorf("%+v, want one failure and none taken", c)
				}
				mustClose(t, n)
				<-time.After(time.Minute)
			})
		})
	}
}

// A replica that is restarted more often than its log grows by half a state still takes
// snapshots: the size of its log since the last one is not forgotten.
func TestSnapshots_DueAfterSeveralRestarts(t *testing.T) {
	virtually(t, func(t *testing.T, w *virtualCluster) {
		n1, n2, n3 := w.three()
		for _, h := range []*virtualReplica{n1, n2, n3} {
			h.tweak = func(o *Options) { o.SnapshotThreshold = 1 }
			h.start()
		}
		w.together(n1, n2, n3)
		mustPropose(t, w.leader().node, "x:"+strings.Repeat("a state that is large ", 10_000))
		restarted := without(w.all, w.leader())[0]
		if err := restarted.node.Snapshot(t.Context()); err != nil {
			t.Fatal(err)
		}
		first := restarted.node.snapshotIndex()
		for i := range 4 { // each time, the log grows by a sixth of the state
			change := "x:" + strings.Repeat(fmt.Sprintf("change %d of it ", i), 2400)
			mustPropose(t, w.leader().node, change)
			await(t, "the change", isTrue("it has not arrived", func() bool { return restarted.state.has(change) }))
			restarted.stop()
			restarted.start()
			store := restarted.node.store
			snapshot, entries := restarted.node.snapshotIndex(), store.Entries.Load()
			if snapshot == first && entries != restarted.node.raft().LastIndex()-snapshot {
				t.Errorf("%d entries of %d bytes are counted, and the log has %d to %d", entries, store.Bytes.Load(),
					snapshot+1, restarted.node.raft().LastIndex())
			}
			w.together(n1, n2, n3)
			wait(10 * time.Second)
		}
		if now := restarted.node.snapshotIndex(); now == first {
			t.Errorf("no snapshot since the one of entry %d", first)
		}
	})
}

func TestTrailing(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		name          string
		limit         uint64
		snapshotBytes int64
		entries       uint64 // since the last snapshot
		size          int64  // of each
		want          uint64
	}{
		{"nothing new", 4096, 256 * mib, 0, 0, 4096},
		{"small entries: the limit", 4096, 256 * mib, 2048, 8 << 10, 4096},
		{"64 KiB: the limit is 256 MiB", 4096, 256 * mib, 2048, 64 << 10, 4096},
		{"256 KiB: 448 MiB", 4096, 256 * mib, 1024, 256 << 10, 1792},
		{"512 KiB: 448 MiB", 4096, 256 * mib, 512, 512 << 10, 896},
		{"512 KiB, and 1000 since the last snapshot: these", 4096, 256 * mib, 1000, 512 << 10, 1500},
		{"more since the last snapshot than the limit", 4096, 256 * mib, 5000, 100, 7500},
		{"an odd number is rounded up", 64, 256 * mib, 101, 100, 152},
		{"huge entries: a few stay", 4096, mib, 1, 16 * mib, minTrailing},
		{"huge entries, and a limit below a few", 24, mib, 1, 16 * mib, 24},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := Options{TrailingLogs: c.limit, SnapshotBytes: c.snapshotBytes}
			if got := trailingEntries(o, c.entries, int64(c.entries)*c.size); got != c.want {
				t.Errorf("keeps %d, want %d", got, c.want)
			}
		})
	}
}

// A log of large entries is bounded in bytes: by what stays behind a snapshot. The way
// from the snapshot before the last is always there.
func TestNode_LogIsBoundedInBytes(t *testing.T) {
	virtually(t, func(t *testing.T, w *virtualCluster) {
		const size = 32 << 10
		n1 := w.virtualReplica("n1", 1)
		n1.tweak = func(o *Options) { o.SnapshotBytes = 2 << 20 }
		n1.start()
		await(t, "ready", n1.node.Ready)
		line := strings.Repeat("y", size) // which the ledger forgets: the state stays small
		var most, left, snapshot, before uint64
		for i := range 600 {
			mustPropose(t, n1.node, fmt.Sprint(line, i))
			if i%10 != 9 {
				continue
			}
			wait(2 * diskCheckInterval)
			if s := n1.node.snapshotIndex(); s != snapshot {
				snapshot, before = s, snapshot
			}
			first, err1 := n1.disk.store.FirstIndex()
			last, err2 := n1.disk.store.LastIndex()
			if err1 != nil || err2 != nil {
				t.Fatal(err1, err2)
			}
			if first > before+1 {
				t.Fatalf("the log begins at %d, the snapshot before the last is of %d", first, before)
			}
			left = last - first + 1
			most = max(most, left)
		}
		if before == 0 {
			t.Fatal("no two snapshots")
		}
		// 3.5 MiB stay, and 2 MiB more come before the next snapshot.
		if bytes := most * size; bytes > 7<<20 {
			t.Errorf("%d entries, %d KiB, were in the log", most, bytes>>10)
		}
		if bytes := left * size; bytes < 3<<20 {
			t.Errorf("%d entries, %d KiB, are left", left, bytes>>10)
		}
	})
}
