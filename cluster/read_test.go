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
)

// A linearizable read sees every entry that was acknowledged before it began.
func TestRead_LinearizableUnderLoad(t *testing.T) {
	state := &ledger{}
	o := testOptions(t, t.TempDir())
	o.FSM = state
	n := mustOpen(t, o)
	await(t, "ready", n.Ready)
	ctx, cancel := context.WithCancel(context.Background())
	var acked atomic.Uint64
	var wg sync.WaitGroup
	for g := range 4 {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for i := 0; ctx.Err() == nil; i++ {
				a, err := n.Propose(context.Background(), []byte(fmt.Sprintf("x:%d.%d", g, i)))
				if err != nil {
					t.Errorf("propose: %v", err)
					return
				}
				for old := acked.Load(); old < a.Index && !acked.CompareAndSwap(old, a.Index); old = acked.Load() {
				}
			}
		}()
	}
	var reads sync.WaitGroup
	for range 8 {
		reads.Add(1)
		go func() {
			defer reads.Done()
			for range 20 {
				before := acked.Load()
				f, err := n.Read(context.Background(), Read{Consistency: Linearizable})
				if err != nil || f.Index < before || f.Staleness != 0 {
					t.Errorf("read %+v, %v after index %d was acknowledged", f, err, before)
				}
			}
		}()
	}
	reads.Wait()
	cancel()
	wg.Wait()
	mustClose(t, n)
}

// The first reader starts a fetch. The 199 readers that arrive during that fetch share the second one.
func TestReadIndexBatcher_ConcurrentReadersShareOneFetch(t *testing.T) {
	simulated(t, func(t *testing.T) {
		var n Node
		var proposals, index uint64
		propose := func(context.Context) (uint64, error) { // takes a second
			proposals++
			time.Sleep(time.Second)
			index++
			return index, nil
		}
		batcher := readIndexBatcher{fetch: propose, goroutines: &n.futures}
		var wg sync.WaitGroup
		for i := range 200 {
			wg.Add(1)
			go func() {
				defer wg.Done()
				time.Sleep(time.Duration(i) * time.Millisecond)
				began := time.Now()
				if _, err := batcher.get(t.Context()); err != nil || time.Since(began) < time.Second {
					t.Errorf("reader %d: got an earlier fetch or error %v, want a new fetch", i, err)
				}
			}()
		}
		wg.Wait()
		synctest.Wait()
		if proposals != 2 {
			t.Errorf("%d entries for 200 readers, want 2", proposals)
		}
		if n.futures.Inside() > 0 {
			t.Error("still running with nobody waiting")
		}
		// An idle batcher starts a new fetch, and returns its error.
		batcher.fetch = func(context.Context) (uint64, error) { return 0, errDisk }
		if _, err := batcher.get(t.Context()); !errors.Is(err, errDisk) {
			t.Errorf("got error %v, want %v", err, errDisk)
		}
		synctest.Wait()
	})
}

func TestRead_MinIndex(t *testing.T) {
	simulated(t, func(t *testing.T) {
		c := startCluster(t, 1, nil)
		n := c.mustLead()
		a := mustPropose(t, n, "x:1")
		if f, err := n.Read(context.Background(), Read{MinIndex: a.Index}); err != nil || f.Index < a.Index ||
			f.Staleness != 0 {
			t.Errorf("own write: %+v, %v", f, err)
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		if _, err := n.Read(ctx, Read{MinIndex: a.Index + 1}); !errors.Is(err, ErrStale) ||
			!errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("index of the future: %v", err)
		}
		done := make(chan error, 1)
		go func() {
			_, err := n.Read(context.Background(), Read{MinIndex: a.Index + 1})
			done <- err
		}()
		synctest.Wait()
		mustPropose(t, n, "x:2")
		if err := <-done; err != nil {
			t.Errorf("waited for: %v", err)
		}
		// The sole voter knows what is committed.
		if f, err := n.Read(context.Background(), Read{Consistency: Bounded}); err != nil || f.Staleness != 0 {
			t.Errorf("bounded by nothing: %+v, %v", f, err)
		}
		// Except while the state is behind it, for however short a time.
		n.freshness.mu.Lock()
		n.freshness.currentAsOf = time.Now().Add(-time.Microsecond)
		n.freshness.pending = checkpoint{at: time.Now(), index: a.Index + 100}
		n.freshness.mu.Unlock()
		if f, err := n.Read(context.Background(), Read{}); err != nil || f.Staleness < time.Microsecond {
			t.Errorf("with a state that is behind: %+v, %v", f, err)
		}
		c.stop()
	})
}
