package fence

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// slowCommit returns a commit function that takes one second, and a counter of its calls.
func slowCommit(result error) (func(context.Context) error, *atomic.Int64) {
	var calls atomic.Int64
	return func(ctx context.Context) error {
		calls.Add(1)
		select {
		case <-time.After(time.Second):
			return result
		case <-ctx.Done():
			return ctx.Err()
		}
	}, &calls
}

func TestBarrier_CallersShareOnlyACommitThatStartsAfterThem(t *testing.T) {
	for _, want := range []error{nil, errors.New("not the leader")} {
		synctest.Test(t, func(t *testing.T) {
			commit, commits := slowCommit(want)
			barrier := NewBarrier(commit)
			var callers sync.WaitGroup
			for i := range 500 {
				callers.Go(func() {
					time.Sleep(time.Duration(i) * time.Millisecond)
					start := time.Now()
					err := barrier.Wait(t.Context())
					if waited := time.Since(start); err != want || waited < time.Second {
						t.Errorf("caller %d: got %v after %v, want %v after a whole commit", i, err, waited, want)
					}
				})
			}
			callers.Wait()
			if got := commits.Load(); got != 2 {
				t.Errorf("got %d commits, want 2", got)
			}
		})
	}
}

func TestBarrier_CancelledCallerDoesNotFailOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		commit, _ := slowCommit(nil)
		barrier := NewBarrier(commit)
		var callers sync.WaitGroup
		// The second caller starts the commit that the third shares, and is cancelled halfway through it.
		for i, timeout := range []time.Duration{time.Hour, 1500 * time.Millisecond, time.Hour} {
			callers.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				if err := barrier.Wait(ctx); (err != nil) != (i == 1) {
					t.Errorf("caller %d: got %v, want an error only for caller 1", i, err)
				}
			})
			synctest.Wait()
		}
		callers.Wait()
	})
}

func TestPauseDetector_DistinguishesPauseFromWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var skipped atomic.Int64
		detector := DetectPauses(func() time.Time { return time.Now().Add(time.Duration(skipped.Load())) })
		defer detector.Stop()
		time.Sleep(time.Minute)
		if detector.Paused() {
			t.Error("got a pause after a minute of running, want none")
		}
		skipped.Add(int64(2 * MaxPause))
		time.Sleep(time.Minute)
		if !detector.Paused() {
			t.Error("got no pause a minute after the clock jumped, want one")
		}
		detector.Reset()
		if detector.Paused() {
			t.Error("got a pause after Reset, want none")
		}
	})
}
