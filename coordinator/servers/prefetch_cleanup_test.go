package servers

import (
	"testing"
	"time"
)

// jobsToServer1 starts each kind of job, so that it copies prompt 1 from server 0 to server 1.
var jobsToServer1 = map[string]struct {
	start func(f *jobFleet) string
	want  string
}{
	"drain":   {func(f *jobFleet) string { return f.drain(0) }, "done, copied 400, saved 1.00"},
	"warm-up": {func(f *jobFleet) string { return f.warm(1) }, "done, copied 400"},
	"move":    {func(f *jobFleet) string { return f.move(0, 1, testPrompt(1)) }, "done, deleted 4, skipped 0"},
}

func TestJob_CleansUpAbandonedPrefetches(t *testing.T) {
	for name, job := range jobsToServer1 {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.Store(0, 1, 1)
				f.sim.Server(1).HangPrefetches(true)
				f.Await(job.start(f))
				f.sim.Server(1).HangPrefetches(false)
				time.Sleep(2 * cleanupInterval)
				if open := f.sim.Stats().OpenPrefetchJobs; open != 0 {
					t.Errorf("the servers keep %d prefetch records, want 0", open)
				}
			})
		})
	}
}
