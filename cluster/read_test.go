package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

func mustRead(t *testing.T, n *simNode, read Read) Freshness {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	freshness, err := n.Read(ctx, read)
	if err != nil {
		t.Fatalf("Read(%+v) on %s: got %v, want success", read, n.id, err)
	}
	return freshness
}

// storeMax raises v to value, unless it is already higher.
func storeMax(v *atomic.Uint64, value uint64) {
	for old := v.Load(); old < value && !v.CompareAndSwap(old, value); {
		old = v.Load()
	}
}

// TestRead_LinearizableUnderLoad tests that a linearizable read sees every entry that was acknowledged before it began.
func TestRead_LinearizableUnderLoad(t *testing.T) {
	n := mustOpen(t, testOptions(t, testutil.MemoryDir(t)))
	waitFor(t, "ready", n.Ready)
	ctx, cancel := context.WithCancel(context.Background())
	var acked atomic.Uint64
	var wg sync.WaitGroup
	for g := range 4 {
		wg.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				a, err := n.Propose(context.Background(), []byte(fmt.Sprintf("cmd:%d.%d", g, i)))
				if err != nil {
					t.Errorf("Propose: got %v, want success", err)
					return
				}
				storeMax(&acked, a.Index)
			}
		})
	}
	var reads sync.WaitGroup
	for range 8 {
		reads.Go(func() {
			for range 20 {
				before := acked.Load()
				f, err := n.Read(context.Background(), Read{Consistency: Linearizable})
				if err != nil || f.Index < before || f.Staleness != 0 {
					t.Errorf("got %+v, %v, want staleness 0 and an index of at least %d", f, err, before)
				}
			}
		})
	}
	reads.Wait()
	cancel()
	wg.Wait()
	mustClose(t, n)
}

// TestReadIndexBatcher_ConcurrentReadersShareOneFetch tests that readers that arrive during a fetch of the read index
// do not use its result, but share the next fetch.
func TestReadIndexBatcher_ConcurrentReadersShareOneFetch(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		var n Node
		var fetches, index uint64
		fetch := func(context.Context) (uint64, error) { // takes a second
			fetches++
			time.Sleep(time.Second)
			index++
			return index, nil
		}
		batcher := readIndexBatcher{fetch: fetch, goroutines: &n.futures}
		var wg sync.WaitGroup
		for i := range 200 {
			wg.Go(func() {
				time.Sleep(time.Duration(i) * time.Millisecond)
				began := time.Now()
				if _, err := batcher.get(t.Context()); err != nil || time.Since(began) < time.Second {
					t.Errorf("reader %d: got an earlier fetch or error %v, want a new fetch", i, err)
				}
			})
		}
		wg.Wait()
		synctest.Wait()
		wantEqual(t, "fetches", fetches, 2)
		wantEqual(t, "goroutines still running", n.futures.Inside(), 0)
		// An idle batcher starts a new fetch, and returns its error.
		batcher.fetch = func(context.Context) (uint64, error) { return 0, errDisk }
		if _, err := batcher.get(t.Context()); !errors.Is(err, errDisk) {
			t.Errorf("got error %v, want %v", err, errDisk)
		}
		synctest.Wait()
	})
}

// TestRead_MinIndex tests that a read with MinIndex waits until that index is applied.
func TestRead_MinIndex(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{})
		time.Sleep(time.Second) // The node appends its own entries first.
		a := mustPropose(t, n, "cmd:1")
		got := mustRead(t, n, Read{MinIndex: a.Index})
		wantAtLeast(t, "index", got.Index, a.Index)
		wantEqual(t, "staleness", got.Staleness, 0)

		_, err := n.Read(timeoutContext(t, time.Second), Read{MinIndex: a.Index + 1})
		wantErrors(t, "index that is not reached in time", err, ErrStale, context.DeadlineExceeded)

		done := make(chan error, 1)
		go func() {
			_, err := n.Read(context.Background(), Read{MinIndex: a.Index + 1})
			done <- err
		}()
		synctest.Wait()
		mustPropose(t, n, "cmd:2")
		wantError(t, "index that is reached later", <-done, nil)
	})
}

// TestRead_SoleVoterStaleness tests that the only voter reports no staleness, unless its state machine is behind the
// commit index.
func TestRead_SoleVoterStaleness(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{})
		a := mustPropose(t, n, "cmd:1")
		wantEqual(t, "staleness", mustRead(t, n, Read{Consistency: Bounded}).Staleness, 0)

		// Pretend that 100 more entries were committed a microsecond ago.
		n.freshness.mu.Lock()
		n.freshness.currentAsOf = time.Now().Add(-time.Microsecond)
		n.freshness.pending = checkpoint{at: time.Now(), index: a.Index + 100}
		n.freshness.mu.Unlock()
		wantAtLeast(t, "staleness while behind", mustRead(t, n, Read{}).Staleness, time.Microsecond)
	})
}
