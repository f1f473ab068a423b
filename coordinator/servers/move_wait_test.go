package servers

import (
	"context"
	"errors"
	"net/http"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

func TestMove_WaitsWithoutEncodingItsPrompt(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.onServer(0).store(onePrompt(1))
		f.setIntercept(func(_ string, r *http.Request, _ *plan.Prompt) (*http.Response, error) {
			if r.URL.Path == "/cache/prefetches" {
				<-r.Context().Done()
			}
			return nil, r.Context().Err()
		})
		move := f.newMove("move", 0, 1, testPrompt(1))
		move.Prompt.Salt = string(make([]byte, 100_000)) // Only the fingerprint reads it.
		ctx, cancel := context.WithTimeout(f.t.Context(), 500*acceptPollInterval)
		defer cancel()

		var err error
		allocated := testutil.Allocated(func() { err = f.Move(ctx, move) })
		if mib := allocated >> 20; !errors.Is(err, context.DeadlineExceeded) || mib > 50 {
			t.Errorf("got %v after allocating %d MiB, want a timeout and at most 50 MiB", err, mib)
		}
	})
}
