package jobs_test

import (
	"bytes"
	"runtime"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/registry"
)

// countTasks returns the number of goroutines that are waiting in a plan.Task.
func countTasks() int {
	stacks := make([]byte, 1<<20)
	return bytes.Count(stacks[:runtime.Stack(stacks, true)], []byte("plan.(*Task).suspend("))
}

// The target loses its reports, so each job gets as far as an index repair, which has the deepest tree of tasks.
func TestRun_LeavesNoGoroutines(t *testing.T) {
	endings := map[string]func(f *fleet, id string){
		"finished": func(f *fleet, id string) {
			f.Server(1).LoseReports(false)
			f.Await(id)
		},
		"cancelled": func(f *fleet, id string) {
			f.Commit(mpfsm.EncodeCancelJob(id, registry.Micros(f.Now().UnixMicro())))
		},
		"term ended": func(f *fleet, _ string) { f.Depose(time.Hour) },
	}
	for kind, job := range jobsToServer1 {
		for ending, end := range endings {
			t.Run(kind+"/"+ending, func(t *testing.T) {
				withFleet(t, 2, nil, func(f *fleet) {
					f.onServer(0).store(onePrompt(1))
					f.Server(1).LoseReports(true)
					idle := countTasks()
					id := job.start(f)
					f.RunUntil(time.Minute, func() bool { return f.prefetchesTo(1) > 1 })
					if running := countTasks() - idle; running < 3 {
						t.Fatalf("the job has %d tasks, want at least its own, a repair and a prefetch", running)
					}
					end(f, id)
					f.Run(time.Second)
					if left := countTasks() - idle; left > 0 {
						t.Errorf("%d tasks are left", left)
					}
				})
			})
		}
	}
}
