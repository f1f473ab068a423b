package servers

import (
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// commitTimedOutMove records a move from mp-0 to mp-1 whose delete got no response, as a leader whose clock is off by
// skew would.
func (f *jobFleet) commitTimedOutMove(skew time.Duration) {
	f.resign()
	move := f.newMove("timed-out", 0, 1, testPrompt(1))
	job, err := f.moveJob(&move)
	f.check(err)
	job.Created = registry.Micros(time.Now().Add(skew).UnixMicro())
	f.state.Commit(f.t, mpfsm.EncodeCreateJob(job))
	f.state.Commit(f.t, mpfsm.EncodeUpdateJob(job.ID, directory.JobStatus{
		Sequence:     1,
		MoveProgress: directory.MoveProgress{Accepted: true, DeleteStarted: true},
		Result:       directory.JobResult{State: registry.EventTimedOut, Cause: "timeout", Finished: job.Created},
	}))
	f.elect()
}

func TestMove_WaitsForUnansweredDeleteWhateverTheClocks(t *testing.T) {
	for _, skew := range []time.Duration{-24 * time.Hour, -3 * time.Minute, 0, 24 * time.Hour} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.onServer(0).store(onePrompt(1))
			f.onServer(1).store(promptRange(1, 2))
			f.commitTimedOutMove(skew)
			id := f.move(1, 0, testPrompt(1))
			f.WantRunning(id, 100*time.Second)
			f.elect() // The wait starts again.
			f.WantRunning(id, 115*time.Second)
			if took := f.WantResult(id, "done, deleted 4, skipped 0"); took > 15*time.Second {
				t.Errorf("skew %v: the move took another %v, want at most 15s", skew, took)
			}
			if took := f.Await(f.move(1, 0, testPrompt(2))); took > 5*time.Second {
				t.Errorf("skew %v: a later move took %v, want no further wait", skew, took)
			}
		})
	}
}

func TestMove_DoesNotRelyOnServerWithDeleteInFlight(t *testing.T) {
	for name, leaderChanges := range map[string]bool{"the request times out": false, "the leader changes": true} {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.onServer(0).store(onePrompt(1))
				sent := make(chan struct{})
				f.setIntercept(func(_ string, r *http.Request, _ *plan.Prompt) (*http.Response, error) {
					if r.Method != http.MethodDelete {
						return nil, nil
					}
					f.setIntercept(nil)
					close(sent)
					time.AfterFunc(100*time.Second, func() { f.sim.Server(0).Evict(testPrompt(1)) })
					<-r.Context().Done()
					return nil, io.EOF
				})
				first := f.move(0, 1, testPrompt(1))
				<-sent
				if leaderChanges {
					f.elect()
				}
				f.Await(first)
				f.WantResult(f.move(1, 0, testPrompt(1)), "done, deleted 4, skipped 0")
				time.Sleep(2 * time.Minute)
				f.WantHolders(testPrompt(1), 0)
			})
		})
	}
}

func TestMove_DoesNotWaitForDeleteOfEndedProcess(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.onServer(0).store(onePrompt(1))
		f.onServer(1).store(onePrompt(1))
		f.commitTimedOutMove(0)
		f.check(f.sim.Restart(f.t.Context(), 0))
		f.onServer(0).store(onePrompt(2))
		if took := f.WantResult(f.move(1, 0, testPrompt(1)), "done, deleted 4, skipped 0"); took > 30*time.Second {
			t.Errorf("the move took %v, want at most 30s", took)
		}
	})
}
