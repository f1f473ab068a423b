//test:tier gate
package httpapi

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// streamResult counts how the commands of a stream have ended.
type streamResult struct{ sent, succeeded, expired, refused int }

// stream posts a body at fixed intervals without waiting for the responses. wait waits for them.
func stream(r *rig, path, body string, interval, duration time.Duration) (wait func() streamResult) {
	var result streamResult
	var mu sync.Mutex
	var clients sync.WaitGroup
	for range duration / interval {
		result.sent++
		clients.Go(func() {
			w := r.post(path, body)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case w.Code == http.StatusOK:
				result.succeeded++
			case strings.Contains(w.Body.String(), "were busy with earlier commands"):
				result.expired++
			case strings.Contains(w.Body.String(), `"code":"busy"`):
				result.refused++
			}
		})
		time.Sleep(interval)
	}
	return func() streamResult {
		clients.Wait()
		return result
	}
}

// addPluginEngine registers the only engine of a fleet, with the current plugin.
func (f *commandFleet) addPluginEngine(instance string, delay time.Duration) {
	f.setDelay("127.0.0.1:1", delay)
	f.log.Registry().Register(registry.Registration{
		Instance: instance, IP: "127.0.0.1", Port: 1, PeerInitURL: new("127.0.0.1:2"),
		At: 1, Plugin: true, ReleasesPins: true, SeparatesScopes: true, PluginProtocol: pluginwire.Current,
	})
}

func wantAllSucceed(t *testing.T, n int, responses chan *httptest.ResponseRecorder) {
	t.Helper()
	for range n {
		wantResponse(t, <-responses, http.StatusOK)
	}
}

// floodedCommand is how long a command takes in a flood. A replica tolerates the expiries of a much slower engine.
const floodedCommand = 5 * time.Millisecond

//test:tier nightly
func TestOverload_LateCommandsAreRefusedEarly(t *testing.T) {
	const perCommand, duration = floodedCommand, 500 * time.Millisecond
	for _, timeout := range []time.Duration{250 * time.Millisecond, 500 * time.Millisecond} {
		for _, factor := range []time.Duration{2, 6} {
			t.Run(fmt.Sprintf("%s at %d times the capacity", timeout, factor), func(t *testing.T) {
				atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
					f.addEngine("a", perCommand)
					path, body := "/pin?timeout="+timeout.String(), pinBody("a", "", 1)
					defer stream(r, path, body, perCommand/factor, 4*timeout+3*time.Second/factor)()

					before := f.requests.Load()
					wait := stream(r, path, body, perCommand/factor, duration)
					executed := f.requests.Load() - before
					if got := wait(); got.expired > 0 || got.succeeded+got.refused != got.sent {
						t.Errorf("got %+v, want only successes and early refusals", got)
					}
					if want := int64(duration/perCommand) - 1; executed < want {
						t.Errorf("the engine got %d commands, want %d", executed, want)
					}
				})
			})
		}
	}
}

// The replica learns from the records what has become of the commands that no request waits for.
func TestOverload_DetachedCommandsAreRefusedEarly(t *testing.T) {
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		const path, perCommand, duration = "/pin?timeout=250ms&wait=false", floodedCommand, time.Second
		f.addEngine("a", perCommand)
		stream(r, path, pinBody("a", "", 1), perCommand/4, 1500*time.Millisecond)()
		before := f.requests.Load()
		got := stream(r, path, pinBody("a", "", 1), perCommand/4, duration)()
		executed := int(f.requests.Load() - before)
		if want := int(duration/perCommand) - 1; executed < want || got.sent-got.refused > executed*5/4 {
			t.Errorf("got %+v with %d executed, want %d executed and the rest refused", got, executed, want)
		}
	})
}

// The expiries behind an engine's slow commands cost the cluster little, so they are no reason to refuse the others.
func TestOverload_BacklogOfOneEngineRefusesNothing(t *testing.T) {
	for _, interval := range []time.Duration{50 * time.Millisecond, 10 * time.Millisecond} {
		t.Run("a pin every "+interval.String(), func(t *testing.T) {
			atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
				const address, slow, fast = "127.0.0.1:1", 800 * time.Millisecond, time.Millisecond
				f.addEngine("a", fast)
				var waits []func() streamResult
				for range 6 {
					f.setDelay(address, slow)
					postConcurrently(r, 1, "/pin", pinBody("a", "", 1))
					f.setDelay(address, fast)
					waits = append(waits, stream(r, "/pin?timeout=500ms", pinBody("a", "", 1), interval, time.Second))
				}
				for _, wait := range waits {
					if got := wait(); got.refused > 0 || got.expired == 0 || got.succeeded < got.sent/2 {
						t.Errorf("got %+v, want some expiries, no refusals, and successes for the rest", got)
					}
				}
			})
		})
	}
}

// The leader sees few expired commands and none of the refused ones, but must still report the engine.
func TestOverload_StatusNamesTheEngine(t *testing.T) {
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		f.addEngine("a", 200*time.Millisecond)
		defer stream(r, "/pin?timeout=1s", pinBody("a", "", 1), 12*time.Millisecond, 40*time.Second)()
		got := f.exec.Problems()
		if len(got) != 1 || got[0].Name != "a" || !strings.Contains(got[0].Detail, "refused as busy") {
			t.Errorf("got %+v, want a finding about the engine's refused commands", got)
		}
	})
}

// The leader accepts a command every 2 ms, and gets six times as many, for so many engines that none has a queue.
func TestOverload_FloodDoesNotPileUpForAWholeTimeout(t *testing.T) {
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		c := newSlowLeader(t, 2*time.Millisecond)
		var open, highest int
		var mu sync.Mutex
		var clients sync.WaitGroup
		count := func(n int) {
			mu.Lock()
			defer mu.Unlock()
			open += n
			highest = max(highest, open)
		}
		for i := range 4500 {
			clients.Go(func() {
				count(1)
				defer count(-1)
				c.rigs[1].post("/pin?timeout=2s", pinBody(fmt.Sprint("e", i), "", 1))
			})
			time.Sleep(time.Millisecond / 3)
		}
		clients.Wait()
		if highest > 1100 {
			t.Errorf("%d requests were open at once, want no more than the 1,000 that fit into the timeout", highest)
		}
	})
}

func TestOverload_BurstThatTheLeaderAcceptsInTimeSucceeds(t *testing.T) {
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		c := newSlowLeader(t, 2*time.Millisecond)
		got := stream(c.rigs[1], "/pin?timeout=2s", pinBody("a", "", 1), time.Millisecond/2, 500*time.Millisecond)()
		if got.succeeded != got.sent {
			t.Errorf("got %+v, want only successes", got)
		}
	})
}

// newSlowLeader returns a cluster whose leader completes one command at a time, whatever its engine.
func newSlowLeader(t *testing.T, perCommand time.Duration) *fakeCluster {
	c := newFakeCluster(t, 2)
	turn := make(chan struct{}, 1)
	c.rigs[0].exec.do = func(ctx context.Context, command executor.Command) (registry.Event, error) {
		turn <- struct{}{}
		time.Sleep(perCommand)
		<-turn
		return c.execute(ctx, command)
	}
	return c
}

func TestOverload_EveryKindIsRefusedEarly(t *testing.T) {
	for path, body := range map[string]string{
		"/clear":      `{"instance_id":"a","location":"l"}`,
		"/compress":   `{"instance_id":"a","location":"l","method":"cachegen","tokens":[1]}`,
		"/decompress": `{"instance_id":"a","location":"l","method":"cachegen","tokens":[1]}`,
		"/move":       `{"old_position":["a","disk"],"new_position":["a","cpu"],"tokens":[1]}`,
	} {
		runInVirtualTime(t, path[1:], func(t *testing.T) {
			f := newCommandFleet(t)
			const query, interval = "?timeout=250ms", 4 * time.Millisecond
			f.addPluginEngine("a", 25*time.Millisecond)
			defer stream(f.rigs[1], path+query, body, interval, 2*time.Second)()
			got := stream(f.rigs[1], path+query, body, interval, 500*time.Millisecond)()
			if got.expired > 0 || got.refused < got.sent/2 {
				t.Errorf("got %+v, want the excess to be refused early", got)
			}
		})
	}
}

// floodFor floods engine a, which takes 50 ms, until r refuses the pins that have a timeout of a second.
func (f *commandFleet) floodFor(t *testing.T, r *rig) (wait func() streamResult) {
	t.Helper()
	wait = stream(r, "/pin?timeout=1s", pinBody("a", "", 1), 6*time.Millisecond, 5*time.Second)
	postConcurrently(r, 3, "/pin?timeout=1s", pinBody("a", "", 1))
	wantResponse(t, r.post("/pin?timeout=1s", undecodable("a", "", 1)), 503, `waiting for \"a\"`)
	return wait
}

//test:tier nightly
func TestOverload_ShortTimeoutsAffectNoOtherCommand(t *testing.T) {
	for name, tt := range map[string]struct{ path, body string }{
		"longer timeout":  {"/pin?timeout=2s", pinBody("a", "", 1)},
		"default timeout": {"/pin", pinBody("a", "", 1)},
		"fast engine":     {"/pin?timeout=1s", pinBody("fast", "", 1)},
		"retry":           {"/pin?timeout=1s", pinBody("a", "e1", 1)},
	} {
		t.Run(name, func(t *testing.T) {
			atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
				f.addEngine("a", 50*time.Millisecond)
				f.addEngine("fast", time.Millisecond)
				wantResponse(t, r.post("/pin", pinBody("a", "e1", 1)), 200)
				defer f.floodFor(t, r)()
				wantAllSucceed(t, 20, postConcurrently(r, 20, tt.path, tt.body))
			})
		})
	}
}

func TestOverload_BurstThatFitsItsTimeoutSucceeds(t *testing.T) {
	const path, fits = "/pin?timeout=1s", 19
	for name, before := range map[string]func(t *testing.T, f *commandFleet, r *rig){
		"idle engine": func(*testing.T, *commandFleet, *rig) {},
		"after a burst that did not fit": func(t *testing.T, f *commandFleet, r *rig) {
			responses := postConcurrently(r, 100, path, pinBody("a", "", 1))
			for range 100 {
				<-responses
			}
		},
		"after a flood": func(t *testing.T, f *commandFleet, r *rig) {
			f.floodFor(t, r)()
			time.Sleep(time.Second) // Retry-After
		},
	} {
		t.Run(name, func(t *testing.T) {
			atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
				f.addEngine("a", 50*time.Millisecond)
				before(t, f, r)
				wantAllSucceed(t, fits, postConcurrently(r, fits, path, pinBody("a", "", 1)))
			})
		})
	}
}

// After a flood, bursts that fit their timeout follow each other so closely that the engine is never idle for long.
func TestOverload_RefusalsDoNotSustainThemselves(t *testing.T) {
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		const path, fits = "/pin?timeout=1s", 16
		f.addEngine("a", 50*time.Millisecond)
		defer f.floodFor(t, r)()
		for range 3 { // Each idle period doubles the window.
			time.Sleep(900 * time.Millisecond)
			postConcurrently(r, fits, path, pinBody("a", "", 1))
		}
		time.Sleep(900 * time.Millisecond)
		wantAllSucceed(t, fits, postConcurrently(r, fits, path, pinBody("a", "", 1)))
	})
}

// A leaderless replica ends its commands as slowly as they time out, which is not the pace of the next leader.
func TestOverload_ElectionRefusesNothing(t *testing.T) {
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		c := newFakeCluster(t, 2)
		pins := func(d time.Duration) func() streamResult {
			return stream(c.rigs[1], "/pin?timeout=1s", pinBody("a", "", 1), 4*time.Millisecond, d)
		}
		c.leader.Store(noLeader)
		during := pins(2500 * time.Millisecond)
		c.leader.Store(0)
		if got := pins(time.Second)(); got.succeeded != got.sent {
			t.Errorf("after the election: got %+v, want only successes", got)
		}
		if got := during(); got.refused > 0 {
			t.Errorf("during the election: got %+v, want no refusals", got)
		}
	})
}

func TestOverload_StallRefusesNothing(t *testing.T) {
	for _, stall := range []time.Duration{1200 * time.Millisecond, 2100 * time.Millisecond, 5 * time.Second} {
		t.Run(stall.String(), func(t *testing.T) { testStall(t, stall) })
	}
}

// testStall has a router use 80% of an engine's capacity, while one command stalls the engine.
func testStall(t *testing.T, stall time.Duration) {
	const perCommand, interval, address = 40 * time.Millisecond, 50 * time.Millisecond, "127.0.0.1:1"
	atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
		f.addEngine("a", perCommand)
		pins := func(d time.Duration) func() streamResult {
			return stream(r, "/pin?timeout=1s", pinBody("a", "", 1), interval, d)
		}
		before := pins(time.Second)
		f.setDelay(address, stall)
		postConcurrently(r, 1, "/pin", pinBody("a", "", 1))
		f.setDelay(address, perCommand)
		during := pins(stall - 500*time.Millisecond)
		after := pins(3 * time.Second) // The first of them wait for the end of the stall.

		if got := during(); got.expired == 0 || got.refused > 0 {
			t.Errorf("during the stall: got %+v, want expired commands and no refusals", got)
		}
		for _, got := range []streamResult{before(), after()} {
			if got.succeeded != got.sent {
				t.Errorf("got %+v, want only successes", got)
			}
		}
	})
}

// The flood fills the engine's share, and most of its commands expire.
//
//test:tier nightly
func TestOverload_OperatorPassesAFlood(t *testing.T) {
	for name, tt := range map[string]struct{ floodPath, path, body, message string }{
		"clear beside pins":       {"/pin", "/clear", `{"instance_id":"a","location":"cpu"}`, "ClearWorkerMsg"},
		"clear of a prompt":       {"/pin", "/clear", `{"instance_id":"a","location":"cpu","tokens":[2]}`, ";clear"},
		"clear beside clears":     {"/clear", "/clear", `{"instance_id":"a","location":"cpu"}`, "ClearWorkerMsg"},
		"unpin all beside pins":   {"/pin", "/unpin", `{"instance_id":"a","all":true}`, ";unpin-all"},
		"unpin all beside unpins": {"/unpin", "/unpin", `{"instance_id":"a","all":"true"}`, ";unpin-all"},
	} {
		t.Run(name, func(t *testing.T) {
			atEveryReplica(t, func(t *testing.T, f *commandFleet, r *rig) {
				const perCommand, attempts = 300 * time.Millisecond, 3
				const flood = `{"instance_id":"a","location":"cpu","tokens":[1]}`
				f.addPluginEngine("a", perCommand)
				postConcurrently(f.rigs[0], commandShare+40, tt.floodPath+"?timeout=5s", flood)
				stream(r, tt.floodPath+"?timeout=5s", flood, 10*time.Millisecond, 200*time.Millisecond)
				wantResponse(t, r.post(tt.floodPath+"?timeout=5s", flood), 503, `"code":"busy"`)

				responses := postConcurrently(r, attempts, tt.path+"?timeout=5s", tt.body)
				wantAllSucceed(t, attempts, responses)
				isOperator := func(message string) bool { return strings.Contains(message, tt.message) }
				received := f.received()
				first := slices.IndexFunc(received, isOperator)
				if first < 10 || first != len(received)-attempts {
					t.Errorf("got the first at position %d of %d, want it after the flood", first, len(received))
				}
			})
		})
	}
}
