//test:tier gate
package httpapi

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
	"github.com/kvctrl/kvctrl/registry"
)

// commandShare is how many commands one engine of an idle fleet may have open.
const commandShare = 819

// atEveryReplica runs a test in virtual time at the leader and at a follower.
func atEveryReplica(t *testing.T, test func(t *testing.T, f *commandFleet, r *rig)) {
	for i, name := range []string{"leader", "follower"} {
		runInVirtualTime(t, name, func(t *testing.T) {
			f := newCommandFleet(t)
			test(t, f, f.rigs[i])
		})
	}
}

// undecodable returns the body of a pin that gets 422 if it is decoded.
func undecodable(instance, id string, tokens int) string {
	return strings.Replace(pinBody(instance, id, tokens), "1]", "0.5]", 1)
}

// fullQueue returns the leader's refusal of a command for a slow engine.
func fullQueue(isByLength bool) error {
	throttle := share.Throttle{Duration: share.MaxThrottle, Interval: time.Second, IsByLength: isByLength}
	return &share.FullError{Err: lifecycle.ErrBusy, Throttle: throttle}
}

// overfill fills the queue of an engine and waits for age. It then checks that r refuses one more pin, which makes r
// throttle that engine's commands. The older the queue, the longer the throttle lasts.
func (f *commandFleet) overfill(t *testing.T, r *rig, instance string, age time.Duration) {
	t.Helper()
	postConcurrently(f.rigs[0], commandShare, "/pin", pinBody(instance, "", 1))
	time.Sleep(age)
	wantResponse(t, r.post("/pin", pinBody(instance, "", 1)), 503, "the share of open commands")
}

func TestOverload_FullQueueRefusesWithoutDecoding(t *testing.T) {
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		f.addEngine("hung", hangs)
		f.addEngine("healthy", 0)
		f.overfill(t, r, "hung", 5*time.Second)

		for _, id := range []string{"", "new"} {
			w := r.post("/pin", undecodable("hung", id, 1))
			wantResponse(t, w, 503, `"code":"busy"`, `waiting for \"hung\"`)
			wantHeader(t, w, "Retry-After", "1")
		}
		wantResponse(t, r.post("/pin", pinBody("healthy", "", 1)), 200)
		wantResponse(t, r.post("/compress", `{"instance_id":"hung"}`), 422)

		// A client that honors Retry-After meets no throttle.
		time.Sleep(time.Second)
		for range 2 {
			wantResponse(t, r.post("/pin", undecodable("hung", "", 1)), 422)
		}
	})
}

// A throttled queue keeps getting commands as fast as it drains, and then faster, unless the leader refuses another.
func TestOverload_ThrottleLetsSomePass(t *testing.T) {
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		f.addEngine("hung", hangs)
		// The leader estimates that a queue of this age completes a command every 10 ms. The throttle halves that
		// interval every half second, so of 500 commands at 1 ms intervals, one in 10 passes, then one in 5, then
		// one in 3.
		f.overfill(t, r, "hung", 4*time.Second)
		for _, want := range []int{49, 100, 167} {
			decoded := 0
			for range 500 {
				if r.post("/pin", undecodable("hung", "", 1)).Code == http.StatusUnprocessableEntity {
					decoded++
				}
				time.Sleep(time.Millisecond)
			}
			wantEqual(t, "decoded commands", decoded, want)
		}
	})
}

// A queue that has only just filled up may drain as quickly.
func TestOverload_BurstIsNotThrottled(t *testing.T) {
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		f.addEngine("a", time.Millisecond)
		f.overfill(t, r, "a", 0)
		time.Sleep(2 * time.Millisecond)
		wantResponse(t, r.post("/pin", pinBody("a", "", 1)), 200)
	})
}

func TestOverload_SlowEngineNeverIdles(t *testing.T) {
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		const perCommand, duration = 4 * time.Millisecond, 3 * time.Second
		f.addEngine("a", perCommand)
		// Send commands three times as fast as the engine completes them.
		for range duration / (10 * perCommand) {
			postConcurrently(r, 30, "/pin", pinBody("a", "", 1))
			time.Sleep(10 * perCommand)
		}
		if got, want := f.requests.Load(), int64(duration/perCommand); got < want {
			t.Errorf("the engine got %d commands, want %d", got, want)
		}
	})
}

func TestOverload_RetryGetsItsResult(t *testing.T) {
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		f.addEngine("a", time.Second)
		wantResponse(t, r.post("/pin", pinBody("a", "e1", 1)), 200)
		f.setDelay("127.0.0.1:1", hangs) // the address of engine a
		f.overfill(t, r, "a", 5*time.Second)

		for _, body := range []string{
			pinBody("a", "e1", 1),
			`{"instance_id":"a","location":"l","tokens":[1],"event_id":"e1"}`,
			`{"event_id":"e2","instance_id":"a","location":"l","tokens":[1], "\u0065vent_id" : "e\u0031" }`,
		} {
			wantResponse(t, r.post("/pin", body), 200, `"replayed":true`)
		}
		wantEqual(t, "requests to the engine", f.requests.Load(), 2)
	})
}

// Slow uploads use up the budget for long bodies, and a flood fills the queue behind them.
func TestOverload_LongRetryPassesAFullQueueOfBodies(t *testing.T) {
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		const longPrompt, slowUploads, queuedBodies = 20_000, 4, 1024
		f.addEngine("a", 0)
		wantResponse(t, r.post("/pin", pinBody("a", "e1", longPrompt)), 200)
		for range slowUploads + queuedBodies {
			body, client := io.Pipe()
			defer client.Close()
			go r.s.Handler().ServeHTTP(httptest.NewRecorder(), httptest.NewRequest("POST", "/pin", body))
			_, _ = client.Write(make([]byte, 32<<10+1)) // With that much, a body needs the budget.
			synctest.Wait()
		}

		wantResponse(t, r.post("/pin", pinBody("a", "e2", longPrompt)), 503, "waiting to be read")
		wantResponse(t, r.post("/pin", pinBody("a", "e1", longPrompt)), 200, `"replayed":true`)
		wantEqual(t, "requests to the engine", f.requests.Load(), 1)
	})
}

// A follower that lags may not know the operation of a retry, so it leaves the decision to the leader.
func TestOverload_LaggingFollowerForwardsIDs(t *testing.T) {
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		c := newFakeCluster(t, 2)
		c.rigs[0].exec.do = func(context.Context, executor.Command) (registry.Event, error) {
			return registry.Event{}, fullQueue(false)
		}
		follower := c.rigs[1]
		follower.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
			return cluster.Freshness{Staleness: 2 * time.Second}, nil
		}
		wantResponse(t, follower.post("/pin", pinBody("a", "", 1)), http.StatusServiceUnavailable)
		c.rigs[0].exec.do = c.execute
		c.rigs[0].state.Registry().CreateEvent(registry.EventCreate{ID: "e1", Kind: registry.CommandPin})
		wantResponse(t, follower.post("/pin", pinBody("a", "e1", 1)), http.StatusOK)
		wantResponse(t, follower.post("/pin", pinBody("a", "e2", 1)), http.StatusServiceUnavailable)
	})
}

// After the leader has refused one command, a replica throttles only the commands that would be refused too.
func TestOverload_ThrottleIsNoWiderThanTheRefusal(t *testing.T) {
	const (
		toB = `{"old_position":["a","l"],"new_position":["b","l"],"tokens":[1]}`
		toC = `{"old_position":["a","l"],"new_position":["c","l"],"tokens":[1]}`
	)
	pinOf := func(tokens int) string { return pinBody("a", "", tokens) }
	full := fullQueue(false)
	tooLong := fullQueue(true)
	for name, tt := range map[string]struct {
		refusal     error // the leader's response to the first command
		path        string
		first, next string // the bodies of two commands
		isRefused   bool   // whether the next one is refused, although the leader would accept it
	}{
		"same move":           {refusal: full, path: "/move", first: toB, next: toB, isRefused: true},
		"another destination": {refusal: full, path: "/move", first: toB, next: toC},
		"too many commands":   {refusal: full, path: "/pin", first: pinOf(100), next: pinOf(1), isRefused: true},
		"longer prompt":       {refusal: tooLong, path: "/pin", first: pinOf(100), next: pinOf(200), isRefused: true},
		"shorter prompt":      {refusal: tooLong, path: "/pin", first: pinOf(100), next: pinOf(50)},
		"another cause":       {refusal: lifecycle.ErrBusy, path: "/pin", first: pinOf(1), next: pinOf(1)},
		"repeated field": {refusal: full, path: "/pin", first: pinOf(1),
			next: `{"instance_id":"a","location":"l","tokens":[1],"instance_id":"b"}`},
		"nested field": {refusal: full, path: "/pin", first: pinOf(1),
			next: `{"x":{"instance_id":"a"},"instance_id":"b","location":"l","tokens":[1]}`},
	} {
		for i, path := range []string{"leader", "follower"} {
			runInVirtualTime(t, name+" at the "+path, func(t *testing.T) {
				c := newFakeCluster(t, 2)
				c.rigs[0].exec.do = func(context.Context, executor.Command) (registry.Event, error) {
					return registry.Event{}, tt.refusal
				}
				wantResponse(t, c.rigs[i].post(tt.path, tt.first), http.StatusServiceUnavailable)
				c.rigs[0].exec.do = c.execute
				wantEqual(t, "refused", c.rigs[i].post(tt.path, tt.next).Code != http.StatusOK, tt.isRefused)
			})
		}
	}
}

// A flood that is spread over many engines fills no queue, so it waits for the leader instead.
func TestOverload_BacklogIsBoundedForEachRoute(t *testing.T) {
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		c := newFakeCluster(t, 2)
		follower := c.rigs[1]
		follower.state.Registry().CreateEvent(registry.EventCreate{ID: "recorded", Kind: registry.CommandPin})
		c.leader.Store(noLeader)
		c.setLeaderAfter(3*time.Second, 0)
		const burst = admission.MaxBacklog + 100
		waiting := postConcurrently(follower, burst, "/pin", pinBody("a", "", 1))
		time.Sleep(2 * time.Second)

		wantResponse(t, follower.post("/pin", undecodable("b", "", 1)), 503, `"code":"busy"`, "2048 other commands")
		retry := postConcurrently(follower, 1, "/pin", pinBody("b", "recorded", 1))
		wantResponse(t, follower.post("/clear", clearE1), 200)
		wantResponse(t, <-retry, 200)
		for range burst {
			wantResponse(t, <-waiting, 200)
		}
		wantResponse(t, follower.post("/pin", pinBody("b", "", 1)), 200)
	})
}
