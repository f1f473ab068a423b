package servers

import (
	"testing"
	"time"
)

func TestJob_CleansUpAbandonedPrefetches(t *testing.T) {
	for name, job := range jobsToServer1 {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.store(0, 1, 1)
				f.sim.Server(1).HangPrefetches(true)
				f.await(job.start(f))
				f.sim.Server(1).HangPrefetches(false)
				time.Sleep(2 * cleanupInterval)
				if open := f.sim.Stats().OpenPrefetchJobs; open != 0 {
					t.Errorf("the servers keep %d prefetch records, want 0", open)
				}
			})
		})
	}
}
