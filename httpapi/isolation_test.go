package httpapi

import (
	"context"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	clearHung  = `{"instance_id":"hung","location":"l"}`
	moveToHung = `{"old_position":["a","l"],"new_position":["hung","l"]}`
)

// postConcurrently sends n requests, and returns once each has a response or waits.
func postConcurrently(r *rig, n int, path, body string) chan *httptest.ResponseRecorder {
	responses := make(chan *httptest.ResponseRecorder, n)
	for range n {
		go func() { responses <- r.post(path, body) }()
	}
	synctest.Wait()
	return responses
}

func TestForward_HungEngineHasABoundedShare(t *testing.T) {
	for _, tt := range []struct {
		name, path, body   string
		level              int
		waiting, forwarded int
	}{
		{"clear", "/clear", clearHung, registry.Level9, 512, 32},
		{"older leader", "/clear", clearHung, registry.Level8, 512, 16},
		{"move", "/move", moveToHung, registry.Level9, 256, 16},
	} {
		runInVirtualTime(t, tt.name, func(t *testing.T) {
			c := newFakeCluster(t, 2)
			leader, follower := c.rigs[0], c.rigs[1]
			follower.state.Registry().RaiseLevel(tt.level)
			follower.state.Registry().CreateEvent(registry.EventCreate{ID: "running"})
			leader.exec.do = func(ctx context.Context, cmd executor.Command) (registry.Event, error) {
				if cmd.Source.Instance == "hung" || cmd.Dest.Instance == "hung" {
					defer time.Sleep(time.Minute)
				}
				return c.execute(ctx, cmd)
			}
			start := time.Now()
			responses := postConcurrently(follower, tt.waiting+1, tt.path, tt.body)
			wantResponse(t, <-responses, 503, `"busy"`, "waiting requests", "hung")
			wantEqual(t, "forwarded commands", len(c.attempts()), tt.forwarded)
			wantResponse(t, follower.post("/clear", clearE1), 200)
			retry := `{"event_id":"running",` + tt.body[1:]
			wantContains(t, "response to a retry", follower.post(tt.path, retry).Body.String(), `"unknown_outcome"`)
			wantElapsed(t, start, 0, 0)

			for range tt.waiting - tt.forwarded {
				wantResponse(t, <-responses, 503, `"busy"`, "connections to the leader", "hung")
			}
			for range tt.forwarded {
				wantResponse(t, <-responses, 200)
			}
		})
	}
}

// The wait for a connection must not use up the time that a command waits for an election.
func TestForward_QueuedCommandSurvivesAnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 3)
		c.firstLeaderHangs.Store(true)
		c.setLeaderAfter(20*time.Second, 2)
		ready := time.Now().Add(21 * time.Second)
		c.rigs[2].exec.do = func(ctx context.Context, cmd executor.Command) (registry.Event, error) {
			if time.Now().Before(ready) {
				return registry.Event{}, executor.ErrNotLeading
			}
			return c.execute(ctx, cmd)
		}
		responses := postConcurrently(c.rigs[1], 40, "/clear", clearWithoutID)
		for range cap(responses) {
			wantResponse(t, <-responses, 200)
		}
	})
}
