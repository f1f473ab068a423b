package cluster

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

var errDisk = errors.New("no space left on device")

// TestStore_FaultIsFatal tests that an append that fails, panics or hangs stops the node with exactly one call of
// OnFatal. Stale reads keep working, and Close does not wait for a hung disk.
func TestStore_FaultIsFatal(t *testing.T) {
	for _, tt := range []struct {
		name         string
		fault        func() error
		wantText     string
		wantCloseErr bool
	}{
		{"error", func() error { return errDisk }, errDisk.Error(), false},
		{"panic", func() error { panic("freelist: page 7 already freed") }, "page 7 already freed", false},
		{"hang", func() error { time.Sleep(30 * time.Second); return nil }, "has not returned for 10s", true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				fatals := make(chan error, 10)
				n := startSingleNode(t, simOptions{tune: func(o *Options) {
					o.OnFatal = func(err error) { fatals <- err }
				}})
				mustPropose(t, n, "cmd:1")
				synctest.Wait()

				n.replica.disk.injectFault("StoreLogs", tt.fault)
				start := time.Now()
				_, err := n.Propose(testContext(t), []byte("cmd:2"))
				wantError(t, "Propose", err, ErrUnknownOutcome)
				wantAtMost(t, "duration of Propose", time.Since(start), 11*time.Second)
				wantError(t, "fatal error", <-fatals, ErrStore, "memory", "append", tt.wantText, "restart this replica")
				wantErrors(t, "Ready", n.Ready(), ErrStopped, ErrStore)
				_, err = n.Propose(testContext(t), []byte("cmd:3"))
				wantError(t, "next Propose", err, ErrStore)
				wantAtLeast(t, "index of a stale read", mustRead(t, n, Read{}).Index, 1)

				start = time.Now()
				if err := n.replica.exitAfterFatal(); (err != nil) != tt.wantCloseErr {
					t.Errorf("Close: got %v, want an error: %t", err, tt.wantCloseErr)
				}
				wantAtMost(t, "duration of Close", time.Since(start), 10*time.Second)
				time.Sleep(time.Minute)
				wantEqual(t, "further calls of OnFatal", len(fatals), 0)
			})
		})
	}
}

// TestStore_TermWriteErrorIsFatal tests that a failure to persist the term goes to OnFatal. Raft itself would panic.
func TestStore_TermWriteErrorIsFatal(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		fatals := make(chan error, 10)
		c := startSim(t, simOptions{fakeFSM: true, tune: func(o *Options) {
			o.OnFatal = func(err error) { fatals <- err }
		}})
		leader := c.waitLeader()
		for _, r := range c.replicas() {
			r.disk.injectFault("SetUint64", func() error { return errDisk })
		}
		c.isolate(leader.id) // forces an election
		wantError(t, "fatal error", <-fatals, ErrStore, "write term")
	})
}

// TestStore_ReadErrorDuringReplayIsFatal tests that a read error goes to OnFatal if it occurs after Raft has started,
// while the node replays its committed entries.
func TestStore_ReadErrorDuringReplayIsFatal(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		mustPropose(t, c.waitLeader(), "cmd:1")
		c.waitMembers(n1, n2, n3)
		c.stopAll()

		// Count the reads of a start that replays nothing.
		committed := n1.disk.committed
		n1.disk.committed = disk.EntryID{}
		var reads atomic.Int64
		n1.disk.injectFault("GetLog", func() error { reads.Add(1); return nil })
		n1.start().stop()

		// With a commit index, the start reads one more entry to verify it. The next read belongs to the replay.
		n1.disk.committed = committed
		firstReplayRead := reads.Swap(0) + 2
		n1.disk.injectFault("GetLog", func() error {
			if reads.Add(1) == firstReplayRead {
				return errDisk
			}
			return nil
		})
		wantError(t, "fatal error", n1.start().waitFatal(time.Second), ErrStore, "read on memory")
	})
}

// TestDiskSpace_CheckedAtStart tests that a node does not start with less than MinFreeBytes available.
func TestDiskSpace_CheckedAtStart(t *testing.T) {
	o := testOptions(t, testutil.MemoryDir(t))
	o.MinFreeBytes = 1 << 60
	_, err := openNode(context.Background(), o)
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

// TestDiskSpace_CheckedWhileRunning tests that a node stops when its free space falls below MinFreeBytes, while it can
// still shut down cleanly.
func TestDiskSpace_CheckedWhileRunning(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		var free atomic.Int64
		free.Store(2000)
		n := startSingleNode(t, simOptions{
			tune:          func(o *Options) { o.MinFreeBytes = 1000 },
			tuneResources: func(r *resources) { r.dir = fillingDir{r.dir, &free} },
		})
		time.Sleep(time.Minute)
		n.replica.wantNoFatal()
		wantEqual(t, "FreeBytes", n.Counters().FreeBytes, 2000)
		wantEqual(t, "MinFreeBytes", n.Counters().MinFreeBytes, 1000)

		free.Store(999)
		err := n.replica.waitFatal(waitTimeout)
		wantError(t, "fatal error", err, ErrDiskSpace, "999 bytes are free, the minimum is 1000")
		wantError(t, "Ready", n.Ready(), ErrDiskSpace)
	})
}
