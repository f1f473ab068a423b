package servers

import (
	"context"
	"errors"
	"net/http"
	"runtime"
	"testing"
)

func TestMove_WaitsWithoutEncodingItsPrompt(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.onServer(0).store(onePrompt(1))
		f.setIntercept(func(_ string, r *http.Request, _ *Prompt) (*http.Response, error) {
			if r.URL.Path == "/cache/prefetches" {
				<-r.Context().Done()
			}
			return nil, r.Context().Err()
		})
		move := f.newMove("move", 0, 1, testPrompt(1))
		move.Prompt.Salt = string(make([]byte, 100_000)) // Only the fingerprint reads it.
		ctx, cancel := context.WithTimeout(f.t.Context(), 500*acceptPollInterval)
		defer cancel()

		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		err := f.Move(ctx, move)
		runtime.ReadMemStats(&after)
		if mib := (after.TotalAlloc - before.TotalAlloc) >> 20; !errors.Is(err, context.DeadlineExceeded) || mib > 50 {
			t.Errorf("got %v after allocating %d MiB, want a timeout and at most 50 MiB", err, mib)
		}
	})
}
