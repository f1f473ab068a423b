package client

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

const spacing = 300 * time.Millisecond

func TestSampler_ReadersShareRequestsAndNeverGetOlderValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSampler[string, int64](spacing, 2)
		var version, requests atomic.Int64
		fetch := func(context.Context) (int64, error) {
			requests.Add(1)
			value := version.Load()
			time.Sleep(40 * time.Millisecond)
			return value, nil
		}
		began := time.Now()
		var readers sync.WaitGroup
		for i := range 50 {
			readers.Go(func() {
				for range 20 {
					time.Sleep(time.Duration(i) * 7 * time.Millisecond)
					written := version.Add(1)
					if got := s.Sample(t.Context(), "a", fetch); got.Value < written {
						t.Errorf("got version %d, want at least %d", got.Value, written)
					}
				}
			})
		}
		readers.Wait()
		if got, most := requests.Load(), int64(time.Since(began)/spacing)+1; got > most {
			t.Errorf("got %d requests in %v, want at most %d", got, time.Since(began), most)
		}
	})
}

func TestSampler_HangingSourceCostsOneTimeoutAndDelaysNoOtherKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSampler[string, int](spacing, 2)
		hang := func(context.Context) (int, error) {
			time.Sleep(5 * time.Second)
			return 0, errors.New("timed out")
		}
		began := time.Now()
		go s.Sample(t.Context(), "a", hang)
		time.Sleep(time.Second)
		s.Sample(t.Context(), "b", func(context.Context) (int, error) { return 1, nil })
		if got := time.Since(began); got != time.Second {
			t.Errorf("the other key was sampled after %v, want 1s", got)
		}
		if got := s.Sample(t.Context(), "a", hang); got.Err == nil || time.Since(began) != 5*time.Second {
			t.Errorf("got error %v after %v, want the first request's error after 5s", got.Err, time.Since(began))
		}
	})
}

func TestSampler_CancelledReaderDoesNotFailOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSampler[string, int](spacing, 2)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		go s.Sample(ctx, "a", func(ctx context.Context) (int, error) {
			<-ctx.Done()
			return 0, ctx.Err()
		})
		synctest.Wait()
		got := s.Sample(t.Context(), "a", func(context.Context) (int, error) { return 7, nil })
		if got.Err != nil || got.Value != 7 {
			t.Errorf("got %d and error %v, want 7", got.Value, got.Err)
		}
	})
}

func TestSampler_LetsASlowSourceRest(t *testing.T) {
	for took, want := range map[time.Duration]time.Duration{
		time.Millisecond:       spacing,
		200 * time.Millisecond: time.Second,
		statusTimeout:          statusTimeout + maxRest,
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newSampler[string, int](spacing, 2)
			fetch := func(context.Context) (int, error) {
				time.Sleep(took)
				return 0, nil
			}
			first, second := s.Sample(t.Context(), "a", fetch), s.Sample(t.Context(), "a", fetch)
			if got := second.Requested.Sub(first.Requested); got != want {
				t.Errorf("requests that take %v are %v apart, want %v", took, got, want)
			}
		})
	}
}
