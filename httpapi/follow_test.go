package httpapi

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// hangs is the response time of an engine that never responds during a test.
const hangs = time.Hour

// commandFleet is a leader and a follower with a real executor. They share one log.
type commandFleet struct {
	*fakeCluster
	log      *memlog.Log
	exec     *executor.Executor
	requests atomic.Int64 // received by engines
	stepDown context.CancelFunc

	mu       sync.Mutex
	delays   map[string]time.Duration // the response time of each address
	messages []string                 // the beginning of each request
}

// The ways in which a command reaches the leader.
var commandPaths = []string{"leader", "follower"}

// onEveryPath runs a test in virtual time for each of commandPaths. r is the replica that serves the client.
func onEveryPath(t *testing.T, test func(t *testing.T, f *commandFleet, r *rig)) {
	for _, path := range commandPaths {
		runInVirtualTime(t, path, func(t *testing.T) {
			f := newCommandFleet(t)
			if path == "leader" {
				test(t, f, f.rigs[0])
			} else {
				test(t, f, f.rigs[1])
			}
		})
	}
}

func newCommandFleet(t *testing.T) *commandFleet {
	f := &commandFleet{log: memlog.New(), delays: map[string]time.Duration{}}
	exec, err := executor.New(executor.Options{Log: f.log, Registry: f.log.Registry, Dialer: f})
	testutil.Must(t, err)
	f.exec = exec
	f.fakeCluster = newFakeCluster(t, 2, func(o *Options) { o.State, o.Executor = f.log, exec })
	f.log.Commit(t, fsm.EncodeTermBegin(registry.TermBegin{Term: 1, Node: "n0", At: 1}))
	ctx, stepDown := context.WithCancel(t.Context())
	f.stepDown = stepDown
	go func() { _ = exec.Lead(ctx, 1) }()
	synctest.Wait()
	t.Cleanup(func() {
		for _, r := range f.rigs { // This ends the requests that still wait.
			testutil.Must(t, r.s.Close(context.Background()))
		}
		time.Sleep(hangs)
	})
	return f
}

// addEngine registers an engine with one rank, which responds after the given time.
func (f *commandFleet) addEngine(instance string, delay time.Duration) {
	port := int64(len(f.delays) + 1)
	f.setDelay(fmt.Sprint("127.0.0.1:", port), delay)
	f.log.Registry().Register(registry.Registration{
		Instance: instance, IP: "127.0.0.1", Port: port, At: 1,
	})
}

func (f *commandFleet) setDelay(addr string, delay time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.delays[addr] = delay
}

// received returns the beginnings of the requests that the engines have received, in order.
func (f *commandFleet) received() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.messages)
}

// Request implements executor.Dialer. Only pins, unpins and clears succeed.
func (f *commandFleet) Request(ctx context.Context, addr string, request []byte) ([]byte, error) {
	f.requests.Add(1)
	message := string(request[:min(len(request), 256)])
	f.mu.Lock()
	f.messages = append(f.messages, message)
	delay := f.delays[addr]
	f.mu.Unlock()
	select {
	case <-time.After(delay):
		if strings.Contains(message, "ClearWorkerMsg") {
			return lmcache.Append(nil, &lmcache.ClearWorkerRetMsg{NumTokens: 5}), nil
		}
		return lmcache.Append(nil, &lmcache.PinWorkerRetMsg{NumTokens: 5}), nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// pinBody returns the body of a pin. An empty id is left out.
func pinBody(instance, id string, tokens int) string {
	if id != "" {
		id = fmt.Sprintf(`"event_id":%q,`, id)
	}
	return fmt.Sprintf(`{%s"instance_id":%q,"location":"l","tokens":[%s1]}`,
		id, instance, strings.Repeat("100000,", tokens-1))
}

// postConcurrently sends n requests, and returns once each has a response or waits.
func postConcurrently(r *rig, n int, path, body string) chan *httptest.ResponseRecorder {
	responses := make(chan *httptest.ResponseRecorder, n)
	for range n {
		go func() { responses <- r.post(path, body) }()
	}
	synctest.Wait()
	return responses
}

// A command that is pending only between two writes of the log is not queued, and gets the leader's response.
func TestFollow_BusyLogIsNoQueue(t *testing.T) {
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		f := newCommandFleet(t)
		f.addEngine("a", 0)
		f.log.SetFault(func(_ context.Context, entry []byte) (bool, error) {
			if fsm.Type(entry[0]) == fsm.TypeRunEvent {
				time.Sleep(30 * time.Millisecond)
			}
			return true, nil
		})
		wantResponse(t, f.rigs[1].post("/pin", pinBody("a", "", 1)), 200)
		wantMetrics(t, f.rigs[0], `kvctrl_forwarded_requests_total{route="/pin",status="200"} 1`)
	})
}

func TestFollow_SlowCommandGetsTheSameResponse(t *testing.T) {
	onEveryPath(t, func(t *testing.T, f *commandFleet, r *rig) {
		f.addEngine("fast", 0)
		f.addEngine("slow", 15*time.Second)
		start := time.Now()
		fast := r.post("/pin", pinBody("fast", "e1", 1))
		wantResponse(t, fast, 200, `"num_tokens":5`, `"warnings"`)
		wantElapsed(t, start, 0, 0)

		slow := r.post("/pin", pinBody("slow", "e2", 1))
		wantElapsed(t, start, 15*time.Second, 250*time.Millisecond)
		want(t, slow, 200, strings.NewReplacer("e1", "e2", "fast", "slow").Replace(fast.Body.String()))
		wantEqual(t, "requests to the engines", f.requests.Load(), 2)
	})
}

// A follower can hear from the leader before it has applied the command's first entry.
func TestFollow_WaitsForTheRecordToArrive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		follower := newFakeCluster(t, 2).rigs[1]
		follower.node.toLeader = roundTripper(func(*http.Request) (*http.Response, error) {
			header := http.Header{rest.HeaderNode: {"n0"}, "Kvctrl-Follow": {"true"}}
			return &http.Response{StatusCode: http.StatusAccepted, Header: header, Body: http.NoBody}, nil
		})
		time.AfterFunc(time.Second, func() {
			reg := follower.state.Registry()
			reg.CreateEvent(registry.EventCreate{ID: "e1", Kind: registry.CommandClear})
			_ = reg.FinishEvent(registry.EventFinish{ID: "e1", State: registry.EventDone, NumTokens: 7})
		})
		want(t, follower.post("/clear", clearE1), 200, `{"event_id":"e1","num_tokens":7}`)
	})
}

// A follower with a slow disk does not wait for its own log.
func TestFollow_LaggingFollowerAsksTheLeader(t *testing.T) {
	for name, tt := range map[string]struct {
		delay  time.Duration
		status int
	}{"success": {300 * time.Millisecond, 200}, "failure": {hangs, 504}} {
		runInVirtualTime(t, name, func(t *testing.T) {
			f := newCommandFleet(t)
			f.addEngine("a", tt.delay)
			follower := newFakeCluster(t, 2).rigs[1] // Its state stays empty.
			follower.node.toLeader = roundTripper(f.sendToLeader)
			follower.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
				return cluster.Freshness{Index: 1, Staleness: time.Second}, nil
			}
			start := time.Now()
			w := follower.post("/pin?timeout=1s", pinBody("a", "e1", 1))
			wantResponse(t, w, tt.status, `"event_id":"e1"`)
			wantHeader(t, w, rest.HeaderIndex, "100") // the leader's
			wantElapsed(t, start, min(tt.delay, time.Second), 300*time.Millisecond)
		})
	}
}

// The index of a response covers the whole batch that has finished the command.
func TestFollow_IndexCoversTheOutcome(t *testing.T) {
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		f := newCommandFleet(t)
		f.addEngine("a", time.Second)
		var applied atomic.Uint64
		f.rigs[1].node.read = func(_ context.Context, read cluster.Read) (cluster.Freshness, error) {
			if read.Consistency == cluster.Linearizable {
				applied.Store(f.log.Applied())
			}
			return cluster.Freshness{Index: applied.Load()}, nil
		}
		w := f.rigs[1].post("/pin", pinBody("a", "", 1))
		wantHeader(t, w, rest.HeaderIndex, fmt.Sprint(f.log.Applied()))
	})
}

func TestFollow_Failures(t *testing.T) {
	// One command is running on a hung engine, with the default timeout of 40 s, and another is queued behind it.
	for name, tt := range map[string]struct {
		queuedTimeout string
		fault         func(f *commandFleet)

		// The error codes of both commands, and of a replay of the queued one. An empty wantReplay skips the replay.
		wantRunning, wantQueued, wantReplay string
	}{
		"the engine hangs": {
			queuedTimeout: "10s",
			fault:         func(*commandFleet) {},
			wantRunning:   "timeout",
			wantQueued:    "busy",
			wantReplay:    "unsent",
		},
		"the engine leaves": {
			queuedTimeout: "60s",
			fault:         func(f *commandFleet) { f.log.Registry().Deregister(registry.WorkerRef{Instance: "a"}, 2) },
			wantRunning:   "timeout",
			wantQueued:    "unknown_instance",
			wantReplay:    "unknown_instance",
		},
		"another leader is elected": {
			queuedTimeout: "10s",
			fault: func(f *commandFleet) {
				f.stepDown()
				f.log.Commit(f.t, fsm.EncodeTermBegin(registry.TermBegin{Term: 2, Node: "n2", At: 2}))
			},
			wantRunning: "interrupted",
			wantQueued:  "interrupted",
		},
		"no leader is elected": {
			queuedTimeout: "10s",
			fault: func(f *commandFleet) {
				f.stepDown()
				f.leader.Store(noLeader)
			},
			wantRunning: "unknown_outcome",
			wantQueued:  "unknown_outcome",
		},
	} {
		t.Run(name, func(t *testing.T) {
			onEveryPath(t, func(t *testing.T, f *commandFleet, r *rig) {
				f.addEngine("a", hangs)
				running := postConcurrently(r, 1, "/pin", pinBody("a", "running", 1))
				queued := postConcurrently(r, 1, "/pin?timeout="+tt.queuedTimeout, pinBody("a", "queued", 1))
				time.Sleep(time.Second)
				tt.fault(f)
				wantContains(t, "queued command", (<-queued).Body.String(), `"code":"`+tt.wantQueued+`"`)
				wantContains(t, "running command", (<-running).Body.String(), `"code":"`+tt.wantRunning+`"`)
				if code := tt.wantReplay; code != "" {
					wantContains(t, "replay", r.post("/pin", pinBody("a", "queued", 1)).Body.String(),
						`"code":"`+code+`"`, `"replayed":true`)
				}
				wantEqual(t, "requests to the engine", f.requests.Load(), 1)
			})
		})
	}
}

func TestFollow_ConcurrentRequestsWithOneIDAreReplays(t *testing.T) {
	for _, delay := range []time.Duration{0, 50 * time.Millisecond, time.Second} {
		t.Run(delay.String(), func(t *testing.T) {
			onEveryPath(t, func(t *testing.T, f *commandFleet, r *rig) {
				f.addEngine("a", delay)
				_, commit := f.log.Hold() // All requests arrive before the operation is recorded.
				responses := postConcurrently(r, 8, "/pin", pinBody("a", "e", 1))
				commit()
				originals := 0
				for range cap(responses) {
					w := <-responses
					wantResponse(t, w, 200, `"num_tokens":5`)
					isReplay := w.Header().Get(replica.HeaderReplayed) != ""
					wantEqual(t, "the body is marked", strings.Contains(w.Body.String(), `"replayed":true`), isReplay)
					if !isReplay {
						originals++
					}
				}
				wantEqual(t, "responses that are not replays", originals, 1)
				wantEqual(t, "requests to the engine", f.requests.Load(), 1)
			})
		})
	}
}

func TestFollow_WaitingCommandHoldsOnlyItsCompactPrompt(t *testing.T) {
	const engines, commandsPerEngine, tokens = 64, 3, 32 << 10
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		f := newCommandFleet(t)
		follower := f.rigs[1]
		var bodies []string
		for i := range engines {
			f.addEngine(fmt.Sprint(i), hangs)
			bodies = append(bodies, pinBody(fmt.Sprint(i), "", tokens))
		}
		f.addEngine("healthy", 0)
		before := testutil.LiveHeap()
		for _, body := range bodies {
			postConcurrently(follower, commandsPerEngine, "/pin", body)
		}
		time.Sleep(time.Second)

		// A token takes five bytes in the compact prompt, and seven in the body.
		wantAtMost(t, "bytes per token", int(testutil.LiveHeap()-before)/(commandsPerEngine*engines*tokens), 6)
		runtime.KeepAlive(bodies)
		for _, r := range f.rigs {
			wantMetrics(t, r,
				`kvctrl_limit_usage{limit="command_body_bytes"} 0`,
				`kvctrl_limit_usage{limit="forwarded_requests"} 0`,
				fmt.Sprint(`kvctrl_limit_usage{limit="open_commands"} `, engines*commandsPerEngine),
				fmt.Sprint(`kvctrl_limit_usage{limit="open_commands_per_member"} `, commandsPerEngine))
		}
		start := time.Now()
		wantResponse(t, follower.post("/pin", pinBody("healthy", "", tokens)), 200)
		wantElapsed(t, start, 0, 0)
	})
}

func TestFollow_BurstForOneEngine(t *testing.T) {
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		f := newCommandFleet(t)
		f.addEngine("a", 10*time.Millisecond)
		responses := postConcurrently(f.rigs[1], 800, "/pin", pinBody("a", "", 1))
		for range cap(responses) {
			wantResponse(t, <-responses, 200)
		}
	})
}

// Two short elections do not add up to one long one.
func TestFollow_WaitForLeaderStartsAgain(t *testing.T) {
	runInVirtualTime(t, "through a follower", func(t *testing.T) {
		f := newCommandFleet(t)
		f.addEngine("a", 30*time.Second)
		for _, lostAt := range []time.Duration{5 * time.Second, 20 * time.Second} {
			f.setLeaderAfter(lostAt, noLeader)
			f.setLeaderAfter(lostAt+time.Second, 0)
		}
		wantResponse(t, f.rigs[1].post("/pin", pinBody("a", "", 1)), 200)
	})
}
