package admission

import (
	"context"
	"errors"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestDecoders_TakeHalfOfTheCores(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(runtime.NumCPU() + 2))
	if got, want := cap(NewDecoders().slots), max(runtime.NumCPU()/2, 1); got != want {
		t.Errorf("got %d decoders for %d cores, want %d", got, runtime.NumCPU(), want)
	}
}

func TestDecoders_BoundTheWorkAndHonorCancellation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := NewDecoders()
		var started atomic.Int64
		finish := make(chan struct{})
		decode := func(ctx context.Context) error {
			if err := d.Acquire(ctx); err != nil {
				return err
			}
			defer d.Release()
			started.Add(1)
			<-finish
			return nil
		}
		total := int64(cap(d.slots) + 10)
		for range total {
			go func() { _ = decode(t.Context()) }()
		}
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := decode(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want the end of the context", err)
		}
		if got := started.Load(); got != int64(cap(d.slots)) {
			t.Errorf("got %d bodies at a time, want %d", got, cap(d.slots))
		}
		close(finish)
		synctest.Wait()
		if got := started.Load(); got != total {
			t.Errorf("got %d bodies in the end, want %d", got, total)
		}
	})
}
