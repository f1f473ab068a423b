package servers

import (
	"errors"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

var errDialRefused = &net.OpError{Op: "dial", Err: errors.New("connection refused")}

// failRequests makes the first count requests with a method and a path fail. It returns the number of such requests.
func (f *jobFleet) failRequests(method, path string, count int64, failure error) *atomic.Int64 {
	var requests atomic.Int64
	f.setIntercept(func(_ string, r *http.Request, _ *plan.Prompt) (*http.Response, error) {
		if r.Method == method && r.URL.Path == path && requests.Add(1) <= count {
			return nil, failure
		}
		return nil, nil
	})
	return &requests
}

func TestMove_RetriesLostRequest(t *testing.T) {
	for name, c := range map[string]struct {
		method, path string
		failure      error
	}{
		"the status request is not sent": {http.MethodGet, "/status", errDialRefused},
		"the prefetch is not sent":       {http.MethodPost, "/cache/prefetches", errDialRefused},
		"the prefetch has no response":   {http.MethodPost, "/cache/prefetches", io.EOF},
		"the delete is not sent":         {http.MethodDelete, "/cache/objects", errDialRefused},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.onServer(0).store(promptRange(1, 2))
				// With a temporary copy on the target, the move depends on its first status request.
				defer f.sim.Server(1).Lookup(testPrompt(2)).Abort()
				f.failRequests(c.method, c.path, 1, c.failure)
				f.WantResult(f.move(0, 1, testPrompt(1)), "done, deleted 4, skipped 0")
				f.WantHolders(testPrompt(1), 1)
			})
		})
	}
}

func TestMove_LimitsRetries(t *testing.T) {
	for name, c := range map[string]struct {
		method, path string
		failure      error
		wantRequests int64
		want         string
	}{
		"the target is unreachable": {
			http.MethodPost, "/cache/prefetches", errDialRefused, 3, "failed unreachable"},
		"the source is unreachable": {
			http.MethodDelete, "/cache/objects", errDialRefused, 3, "failed unreachable"},
		"the delete has no response": {http.MethodDelete, "/cache/objects", io.EOF, 1, "timed_out timeout"},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.onServer(0).store(onePrompt(1))
				requests := f.failRequests(c.method, c.path, 100, c.failure)
				_ = f.Move(f.t.Context(), f.newMove("move", 0, 1, testPrompt(1))) // The job's result has the error.
				f.WantResult("move", c.want+", deleted 0, skipped 0")
				time.Sleep(time.Minute)
				if got := requests.Load(); got != c.wantRequests {
					t.Errorf("got %d requests, want %d", got, c.wantRequests)
				}
			})
		})
	}
}
