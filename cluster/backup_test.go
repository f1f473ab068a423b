package cluster

import (
	"bytes"
	"io"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// storeBatch returns a batch in which a worker stores count consecutive keys. If first is 0, it also registers the
// worker.
func storeBatch(instance string, number uint64, first, count int) []byte {
	b := fsm.NewBatch(registry.SessionID{1})
	ref := registry.WorkerRef{Instance: instance}
	if first == 0 {
		b.Register(registry.Registration{WorkerRef: ref, IP: "10.0.0.1", Port: 1, At: now()})
	}
	keys := make([]registry.Key, count)
	for i := range keys {
		keys[i] = registry.Key(first + i)
	}
	b.Ops(registry.Ops{Stream: registry.StreamRef{WorkerRef: ref, Location: registry.CPULocation},
		Keys: keys, At: now()})
	return b.Encode(number, now())
}

// stepReader returns the data of one ReplaceState entry per call, and calls beforeStep first.
type stepReader struct {
	io.Reader
	beforeStep func(step int)
	step       int
}

func (s *stepReader) Read(p []byte) (int, error) {
	s.beforeStep(s.step)
	s.step++
	return s.Reader.Read(p[:min(len(p), replaceStepBytes)])
}

const backupKeys = 100_000 // enough for a backup that takes several entries

// startWithBackup returns a cluster that has two instances, and a backup from when it had only one.
func startWithBackup(t *testing.T) (*simCluster, []byte) {
	t.Helper()
	c := startSim(t, simOptions{tune: func(o *Options) {
		noSnapshots(o)
		fewIdleMessages(o)
	}})
	c.waitFormatLevel(registry.BaseLevel)
	follower := c.followers()[0]
	for i := range 4 {
		mustSubmit(t, follower, storeBatch("old", uint64(i+1), i*backupKeys/4, backupKeys/4))
	}
	reader, err := follower.Backup(t.Context())
	testutil.Must(t, err)
	backup, err := io.ReadAll(reader)
	testutil.Must(t, err)
	wantEqual(t, "bytes read", int64(len(backup)), reader.Size)
	wantAtLeast(t, "backup size", reader.Size, 3*replaceStepBytes)
	mustSubmit(t, follower, storeBatch("new", 5, 0, 10))
	c.wantInstances(2)
	return c, backup
}

// wantInstances checks that all replicas have the same state, with this many instances and the backup's keys.
func (c *simCluster) wantInstances(want int) {
	c.t.Helper()
	c.waitConverged()
	for _, n := range c.nodes() {
		totals := n.state.Registry().Totals()
		wantEqual(c.t, "instances on "+n.id, totals.Instances, want)
		wantAtLeast(c.t, "keys on "+n.id, totals.Keys, backupKeys)
	}
}

// TestReplaceState_IsAtomic tests that a damaged backup changes nothing, and that an intact one replaces the state of
// every replica, even if a follower restarts and the leader crashes during the upload.
//
//test:race nightly
func TestReplaceState_IsAtomic(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, backup := startWithBackup(t)
		leader, uploader, other := c.waitLeader().replica, c.followers()[0], c.followers()[1].replica

		corrupt := bytes.Clone(backup)
		corrupt[len(corrupt)*2/3] ^= 1
		for name, damaged := range map[string][]byte{"truncated": backup[:len(backup)/2], "corrupt": corrupt} {
			_, err := uploader.ReplaceState(t.Context(), bytes.NewReader(damaged))
			wantError(t, name+" backup", err, ErrBackup)
		}
		c.wantInstances(2)

		upload := &stepReader{Reader: bytes.NewReader(backup), beforeStep: func(step int) {
			switch step {
			case 1:
				other.crash()
				other.start()
			case 2:
				time.Sleep(5 * time.Second)
				leader.crash()
			}
		}}
		_, err := uploader.ReplaceState(t.Context(), upload)
		testutil.Must(t, err)
		leader.start()
		c.wantInstances(1)
		mustSubmit(t, uploader, storeBatch("new", 6, 0, 10))
		c.wantInstances(2)
	})
}

// TestReplaceState_AbandonedUploadTimesOut tests that an upload blocks snapshots and other uploads only until the
// leader aborts it for lack of progress.
//
//test:race nightly
func TestReplaceState_AbandonedUploadTimesOut(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, backup := startWithBackup(t)
		leader, follower := c.waitLeader(), c.followers()[0]
		mustSubmit(t, follower, fsm.EncodeReplace(fsm.Replace{ID: [16]byte{7}, Step: fsm.ReplaceBegin, At: now()}))
		if err := leader.Snapshot(t.Context()); err == nil {
			t.Error("Snapshot during an upload: got success, want an error")
		}
		_, err := follower.ReplaceState(t.Context(), bytes.NewReader(backup))
		wantError(t, "second upload", err, ErrBackup)

		time.Sleep(replaceIdleTimeout + time.Second)
		_, _, inProgress := follower.state.Replacing()
		wantEqual(t, "upload in progress after the timeout", inProgress, false)
		testutil.Must(t, leader.Snapshot(t.Context()))
	})
}
