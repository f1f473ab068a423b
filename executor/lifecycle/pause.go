package lifecycle

import (
	"context"
	"maps"
	"slices"
)

// Pause holds back new commands until resume is called, and waits until the running ones have ended or ctx ends. It is
// the Pause of a cluster.LeaderTask.
func (r *Runner) Pause(ctx context.Context) (resume func()) {
	r.mu.Lock()
	if r.pauses == 0 {
		r.resumed = make(chan struct{})
	}
	r.pauses++
	running := slices.Collect(maps.Values(r.executions))
	r.mu.Unlock()

	for _, e := range running {
		select {
		case <-e.done:
		case <-ctx.Done():
		}
	}
	return r.resume
}

func (r *Runner) resume() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pauses--
	if r.pauses == 0 {
		close(r.resumed)
	}
}

// awaitResume waits while the runner is paused, and returns false if ctx ends first. The caller holds mu, which is
// released during the wait.
func (r *Runner) awaitResume(ctx context.Context) bool {
	for r.pauses > 0 && ctx.Err() == nil {
		resumed := r.resumed
		r.mu.Unlock()
		select {
		case <-resumed:
		case <-ctx.Done():
		}
		r.mu.Lock()
	}
	return r.pauses == 0
}
