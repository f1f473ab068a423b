package ingest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
)

// TestCounters_Batches tests that the histograms record each acknowledged batch once, with its size and the duration of
// all its attempts.
func TestCounters_Batches(t *testing.T) {
	log := memlog.New()
	q := runBatcher(t, log, nil)
	addAndWait(t, q, registerRecord)
	attempts := 0
	log.SetFault(func(context.Context, []byte) (bool, error) {
		attempts++
		if attempts < 4 {
			return false, cluster.ErrNoLeader
		}
		return true, nil
	})
	addAndWait(t, q, admitRecord(0))
	log.SetFault(memlog.Refuse(cluster.ErrInvalid))
	if o := addAndWait(t, q, admitRecord(1)); o.Err == nil {
		t.Fatal("invalid entry: got no error, want one")
	}

	bytes := 0
	for _, e := range log.Entries() {
		bytes += len(e)
	}
	if s := q.stats.batchBytes.Snapshot(); s.Count != 2 || s.Sum != float64(bytes) || s.Buckets[256] != 2 {
		t.Errorf("got sizes %+v, want two with %d bytes together", s, bytes)
	}
	// The three retries wait at least 5, 10 and 20 ms.
	if s := q.stats.commitSeconds.Snapshot(); s.Count != 2 || s.Sum < .035 {
		t.Errorf("commit times = %+v, want two that total at least 35 ms", s)
	}
}

// TestCounters_Forwarding tests that the statistics count forwarded batches, retries by cause, and batches that span a
// leader change.
func TestCounters_Forwarding(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 1, noFaults)
		c.elect(0)
		n := c.nodes[1]
		q := newBatcher(Options{Submitter: n, State: n, Leader: n, Session: newSession()}.withDefaults(), newCounters())
		ctx, cancel := context.WithCancel(context.Background())
		var running sync.WaitGroup
		running.Go(func() { q.run(ctx) })
		addAndWait(t, q, registerRecord)

		// The second batch fails once with each of these errors.
		errs := []error{cluster.ErrNoLeader, &cluster.NotLeaderError{},
			fmt.Errorf("%w: %w", cluster.ErrUnknownOutcome, cluster.ErrStopped),
			cluster.ErrBusy, errors.New("something else"), context.DeadlineExceeded}
		c.pickFault = func(int) fault {
			if len(errs) == 0 {
				return faultNone
			}
			return faultCustom
		}
		c.customError = func() error { err := errs[0]; errs = errs[1:]; return err }
		addAndWait(t, q, admitRecord(0))

		// The third fails twice for lack of a leader, until this node is elected.
		c.elect(noLeader)
		time.AfterFunc(2500*time.Millisecond, func() { c.elect(1) })
		addAndWait(t, q, admitRecord(1))
		addAndWait(t, q, admitRecord(2)) // not forwarded
		cancel()
		running.Wait()

		stats := q.stats.get()
		want := map[RetryCause]uint64{RetryNoLeader: 3, RetryNotLeader: 1, RetryUnknown: 1, RetryBusy: 1, RetryOther: 2}
		if !maps.Equal(stats.Retries, want) {
			t.Errorf("got retries %v, want %v", stats.Retries, want)
		}
		if n := stats.LeaderChanges; n != 1 {
			t.Errorf("LeaderChanges = %d, want 1", n)
		}
		all, forwarded := q.stats.commitSeconds.Snapshot(), q.stats.forwardSeconds.Snapshot()
		if all.Count != 4 || forwarded.Count != 3 {
			t.Errorf("got %d batches, %d of them forwarded, want 4 and 3", all.Count, forwarded.Count)
		}
	})
}
