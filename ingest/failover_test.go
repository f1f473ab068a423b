package ingest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// TestBatcher_ExactlyOnceInOrderOverLeaderChanges tests that the batchers of three replicas apply every operation once
// and in order, while leaders change and proposals are lost, delayed or rejected. The registry would count a duplicate,
// a reordering or a loss as a gap.
//
//test:tier gate
func TestBatcher_ExactlyOnceInOrderOverLeaderChanges(t *testing.T) {
	for seed := range uint64(60) {
		synctest.Test(t, func(t *testing.T) { runLeaderChanges(t, seed) })
		if t.Failed() {
			return
		}
	}
}

const (
	opsPerStream = 300
	totalOps     = 3 * 2 * opsPerStream // Each of three replicas has one worker, which writes to two streams.
)

// faultForRoll maps a random number from 0 to 99 to the fault of a proposal.
func faultForRoll(roll int) fault {
	const percentEach = 6
	faults := []fault{
		faultRequestLost, faultResponseLost, faultUncommitted, faultDelayed, faultNotLeader,
		faultBusy, faultNotLeader, faultUncommitted, faultResponseLost, faultDelayed,
	}
	if i := roll / percentEach; i < len(faults) {
		return faults[i]
	}
	return faultNone
}

// runLeaderChanges writes to the batchers of all replicas while the leader changes, and checks the resulting state.
func runLeaderChanges(t *testing.T, seed uint64) {
	injectFaults := true // guarded by c.mu
	c := newFakeCluster(t, seed, func(roll int) fault {
		if !injectFaults {
			return faultNone
		}
		return faultForRoll(roll)
	})

	var acked atomic.Int64
	var adding, running sync.WaitGroup
	var queues []*batcher
	for _, n := range c.nodes {
		o := Options{Submitter: n, State: n, Session: newSession(), MaxBatch: 4 << 10, MaxQueue: 16 << 10}
		q := newBatcher(o.withDefaults(), newCounters())
		queues = append(queues, q)
		running.Go(func() { q.run(context.Background()) })
		w := registry.WorkerRef{Instance: fmt.Sprint(n.id), Worker: 1}
		testutil.Must(t, q.add(priorityRequest, 0, func(b *fsm.Batch) int {
			return b.Register(registry.Registration{WorkerRef: w, IP: "10.0.0.1", Port: 1, At: 1})
		}, nil))
		for _, location := range []string{"L", "M"} {
			adding.Go(func() { writeStream(t, q, registry.StreamRef{WorkerRef: w, Location: location}, &acked) })
		}
	}

	// Change the leader 20 times, then end the faults and drain the queues.
	rng := rand.New(rand.NewPCG(seed, 2))
	for range 20 {
		c.elect(rng.IntN(4) - 1) // -1 is noLeader
		time.Sleep(time.Duration(rng.IntN(400)) * time.Millisecond)
	}
	c.mu.Lock()
	injectFaults = false
	c.mu.Unlock()
	c.elect(0)
	adding.Wait()
	for _, q := range queues {
		q.close()
	}
	running.Wait()
	c.delayed.Wait()

	if acked.Load() != totalOps {
		t.Errorf("seed %d: got %d acknowledged operations, want %d", seed, acked.Load(), totalOps)
	}
	checkAppliedOnceInOrder(t, c, seed)
}

// writeStream adds opsPerStream numbered operations to q, in bursts, and counts their acknowledgements in acked.
func writeStream(t *testing.T, q *batcher, stream registry.StreamRef, acked *atomic.Int64) {
	const burst = 50
	countAck := func(o outcome) {
		if o.Err == nil {
			acked.Add(1)
		}
	}
	for seq := range int64(opsPerStream) {
		if (seq+1)%burst == 0 {
			time.Sleep(200 * time.Millisecond)
		}
		ops := registry.Ops{Stream: stream, Keys: []registry.Key{registry.Key(seq + 1)}, First: seq, Numbered: true,
			At: 1}
		if err := q.add(priorityEvent, 1, func(b *fsm.Batch) int { return b.Ops(ops) }, countAck); err != nil {
			t.Error(err)
		}
	}
}

// checkAppliedOnceInOrder checks that every stream is complete and has no gap, and that all replicas agree.
func checkAppliedOnceInOrder(t *testing.T, c *fakeCluster, seed uint64) {
	t.Helper()
	for _, w := range c.nodes[1].Registry().Workers("") {
		for _, l := range w.Locations {
			if l.Gaps != 0 || l.NextSeq != opsPerStream || l.Keys != opsPerStream {
				t.Errorf("seed %d: worker %s: got %+v, want %d operations without a gap",
					seed, w.Instance, l, opsPerStream)
			}
		}
	}
	if totals := c.nodes[1].Registry().Totals(); totals.Keys != totalOps {
		t.Errorf("seed %d: got %d keys, want %d", seed, totals.Keys, totalOps)
	}
	for _, n := range c.nodes[1:] {
		if got, want := n.Registry().Digest(), c.nodes[0].Registry().Digest(); got != want {
			t.Errorf("seed %d: digest of replica %d = %v, want %v", seed, n.id, got, want)
		}
	}
}

// maxRetryDelay is the longest backoff of cluster.Commit.
const maxRetryDelay = 150 * time.Millisecond

// TestBatcher_CommitsPromptlyAfterElection tests that a waiting batch is committed soon after an election, however long
// the cluster had no leader.
func TestBatcher_CommitsPromptlyAfterElection(t *testing.T) {
	for name, proposeErr := range map[string]error{
		"not leader":        &cluster.NotLeaderError{},
		"connection failed": cluster.ErrUnknownOutcome,
		"no leader":         cluster.ErrNoLeader,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				log := memlog.New()
				start := time.Now()
				const outage = 5 * time.Second
				log.SetFault(func(context.Context, []byte) (bool, error) {
					if time.Since(start) < outage {
						return false, proposeErr
					}
					return true, nil
				})
				if o := addAndWait(t, runBatcher(t, log, nil), registerRecord); o.Err != nil {
					t.Fatal(o.Err)
				}
				if took := time.Since(start); took > outage+maxRetryDelay {
					t.Errorf("committed %v after the election, want at most %v", took-outage, maxRetryDelay)
				}
			})
		})
	}
	t.Run("proposal blocks until the election", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := newFakeCluster(t, 1, noFaults)
			q := newBatcher(Options{Submitter: c.nodes[2], State: c.nodes[2], Session: newSession()}.withDefaults(),
				newCounters())
			ctx, cancel := context.WithCancel(context.Background())
			var running sync.WaitGroup
			running.Go(func() { q.run(ctx) })
			notified := make(chan time.Time, 1)
			testutil.Must(t, q.add(priorityRequest, 0, registerRecord, func(outcome) { notified <- time.Now() }))
			time.Sleep(3333 * time.Millisecond)
			electedAt := time.Now()
			c.elect(0)
			if at := <-notified; at.Sub(electedAt) > maxRetryDelay {
				t.Errorf("committed %v after the election, want at most %v", at.Sub(electedAt), maxRetryDelay)
			}
			cancel()
			running.Wait()
		})
	})
}

// TestBatcher_DoesNotRetryStoppedLog tests that a batch fails immediately if this replica's own log has stopped.
func TestBatcher_DoesNotRetryStoppedLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := memlog.New()
		log.SetFault(memlog.Refuse(cluster.ErrStopped))
		start := time.Now()
		o := addAndWait(t, runBatcher(t, log, nil), registerRecord)
		if !errors.Is(o.Err, cluster.ErrStopped) || time.Since(start) > time.Second {
			t.Errorf("got %+v after %v, want ErrStopped within 1s", o, time.Since(start))
		}
	})
}

// laggingState is a State whose WaitApplied blocks until caughtUp is closed.
type laggingState struct {
	*memlog.Log
	caughtUp chan struct{}
}

func (l *laggingState) WaitApplied(ctx context.Context, index uint64) error {
	select {
	case <-l.caughtUp:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// TestBatcher_NotifiesAfterLocalApply tests that a batch's waiters are notified once this replica has applied it, or
// after localApplyTimeout, because they may read the local state. Later batches are not delayed.
func TestBatcher_NotifiesAfterLocalApply(t *testing.T) {
	for name, tt := range map[string]struct {
		lag, want time.Duration // when the state catches up, and when the waiters are notified
	}{
		"short lag": {20 * time.Millisecond, 20 * time.Millisecond},
		"long lag":  {time.Hour, localApplyTimeout},
		"no lag":    {0, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				log := memlog.New()
				state := &laggingState{log, make(chan struct{})}
				q := runBatcher(t, log, func(o *Options) { o.State = state })
				start := time.Now()
				notified := make(chan time.Duration, 10)
				notify := func(o outcome) {
					if o.Err != nil {
						t.Error(o.Err)
					}
					notified <- time.Since(start)
				}
				testutil.Must(t, q.add(priorityRequest, 0, registerRecord, notify))
				synctest.Wait()
				testutil.Must(t, q.add(priorityEvent, 1, admitRecord(0), nil))
				synctest.Wait()
				testutil.Must(t, q.add(priorityEvent, 1, admitRecord(1), notify))
				synctest.Wait()
				if n := log.Len(); n != 3 {
					t.Errorf("got %d entries before the state caught up, want 3", n)
				}
				q.barrier(notify) // With an empty queue, a barrier waits only for the state.
				if tt.lag > 0 {
					synctest.Wait()
					if len(notified) > 0 {
						t.Errorf("got %d notifications before the state caught up, want 0", len(notified))
					}
				}
				time.Sleep(tt.lag)
				close(state.caughtUp)
				for range 3 {
					if got := <-notified; got != tt.want {
						t.Errorf("notified after %v, want %v", got, tt.want)
					}
				}
				synctest.Wait()
				if n, _, _ := q.queueStats(); n != 0 {
					t.Errorf("queued bytes = %d, want 0", n)
				}
			})
		})
	}
}
