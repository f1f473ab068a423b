package httpapi

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	clearE1        = `{"instance_id":"a","location":"l","event_id":"e1"}`
	clearWithoutID = `{"instance_id":"a","location":"l"}`

	unknownOutcomeE1 = `"code":"unknown_outcome","event_id":"e1"`
	peerPortBusy     = `{"code":"busy","detail":"128 requests from other replicas are in progress"}`
)

// wantFromFollower checks that the headers identify n1, a follower of n0, as the responding replica.
func wantFromFollower(t *testing.T, w *httptest.ResponseRecorder) {
	t.Helper()
	wantHeader(t, w, rest.HeaderNode, "n1")
	wantHeader(t, w, rest.HeaderRole, "follower")
	wantHeader(t, w, rest.HeaderLeader, "http://n0:9000")
}

func TestForward_ReturnsLeadersResponse(t *testing.T) {
	partial := registry.Event{ID: "e1", Kind: registry.CommandClear, State: registry.EventPartial,
		Detail: "1 of 2 workers succeeded",
		Workers: []registry.WorkerOutcome{{Instance: "a", Worker: 1,
			State: registry.EventFailed, Error: "answered: \"nö\""}}}
	for _, tt := range []struct {
		name, target, body string
		executorErr        error
		wantStatus         int
	}{
		{"clear", "/clear", clearE1, nil, 200},
		{"asynchronous clear", "/clear?wait=false&timeout=2s", `{"instance_id":"a","location":"l","event_id":"é\n"}`,
			nil, 202},
		{"pin", "/pin", `{"instance_id":"a","location":"l","tokens":[1,2],"event_id":"e1"}`, nil, 200},
		{"compress", "/compress", `{"instance_id":"a","method":"m","location":"l","event_id":"e1"}`, nil, 200},
		{"decompress", "/decompress", `{"instance_id":"a","method":"m","location":"l","event_id":"e1"}`, nil, 200},
		{"move", "/move", `{"old_position":["a","l"],"new_position":["b","l"],"event_id":"e1"}`, nil, 200},
		{"partial failure", "/clear", clearE1,
			&executor.CommandError{Event: partial, Cause: executor.CausePartial}, 502},
		{"interrupted", "/clear", clearE1,
			&executor.CommandError{Event: partial, Cause: executor.CauseInterrupted}, 502},
		{"unknown instance", "/clear", clearE1, &executor.UnknownInstanceError{Instance: "a"}, 404},
		{"busy", "/clear", clearE1, fmt.Errorf("x: %w", lifecycle.ErrBusy), 503},
		{"internal error", "/clear", clearE1, errors.New("unexpected"), 500},
	} {
		runInVirtualTime(t, tt.name, func(t *testing.T) {
			c := newFakeCluster(t, 2)
			leader, follower := c.rigs[0], c.rigs[1]
			if tt.executorErr != nil {
				leader.exec.do = func(context.Context, executor.Command) (registry.Event, error) {
					return registry.Event{}, tt.executorErr
				}
			}
			w := follower.post(tt.target, tt.body)
			wantResponse(t, w, tt.wantStatus)
			wantFromFollower(t, w)
			wantSameResponse(t, w, leader.post(tt.target, tt.body))
		})
	}
}

func TestForward_RejectsInvalidRequests(t *testing.T) {
	for _, tt := range []struct {
		name, target, body string
		wantStatus         int
	}{
		{"truncated JSON", "/clear", `{"instance_id":"a"`, 422},
		{"empty body", "/clear", ``, 422},
		{"invalid timeout", "/clear?timeout=x", clearWithoutID, 422},
		{"token out of range", "/pin", `{"instance_id":"a","location":"l","tokens":[18446744073709551616]}`, 400},
		{"body too large", "/clear", strings.Repeat(" ", 3000) + `{}`, 413},
	} {
		runInVirtualTime(t, tt.name, func(t *testing.T) {
			c := newFakeCluster(t, 2, func(o *Options) { o.MaxBody = 2048 })
			w := c.rigs[1].post(tt.target, tt.body)
			wantResponse(t, w, tt.wantStatus)
			wantFromFollower(t, w)
		})
	}
}

func TestForward_ReadsAreServedLocally(t *testing.T) {
	r := newRig(t)
	r.node.follows, r.node.leader = true, cluster.Leader{NodeID: "n2"}
	r.node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
		t.Errorf("got a forwarded request for %s, want the follower to serve it", req.URL)
		return nil, cluster.ErrNoLeader
	})
	var forwarded []string
	for _, route := range r.s.Routes {
		switch {
		case route.Mutate != nil:
			forwarded = append(forwarded, route.Path)
		case route.Method == http.MethodGet:
			r.get(replica.PathVariable.ReplaceAllString(route.Path, "x"))
		default:
			r.post(route.Path, `{"tokens":[1],"instance_id":"a","event_id":"e","ip":"1.2.3.4"}`)
		}
	}
	slices.Sort(forwarded)
	wantEqual(t, "forwarded routes", strings.Join(forwarded, " "),
		"/admin/forget /admin/join /admin/leave /admin/transfer /clear /compress /decompress /move /pin /unpin")
}

// TestForward_RetriesOnNextLeader tests that a request without a response goes to the next leader under the same
// event ID.
func TestForward_RetriesOnNextLeader(t *testing.T) {
	const electionTime = 1500 * time.Millisecond
	for fault, inject := range map[string]func(*fakeCluster){
		"response lost": func(c *fakeCluster) { c.dropResponses.Store(true) },
		"leader hangs":  func(c *fakeCluster) { c.firstLeaderHangs.Store(true) },
		"no leader":     func(c *fakeCluster) { c.leader.Store(noLeader) },
	} {
		for name, body := range map[string]string{"given ID": clearE1, "generated ID": clearWithoutID} {
			runInVirtualTime(t, fault+"/"+name, func(t *testing.T) {
				c := newFakeCluster(t, 3)
				inject(c)
				time.AfterFunc(electionTime, func() {
					c.dropResponses.Store(false)
					c.leader.Store(2)
				})
				start := time.Now()
				w := c.rigs[1].post("/clear", body)
				wantResponse(t, w, 200)
				wantElapsed(t, start, electionTime, 200*time.Millisecond)
				wantHeader(t, w, rest.HeaderLeader, "http://n2:9000")
				wantHeader(t, w, rest.HeaderIndex, "300")
				c.wantOneCommand()
			})
		}
	}
}

// TestForward_DeposedLeader tests that a leader that steps down during a client's command gets the result from its
// successor.
func TestForward_DeposedLeader(t *testing.T) {
	for name, err := range map[string]error{
		"before the proposal": lifecycle.ErrNotLeading,
		"during the proposal": fmt.Errorf("event: %w: %w", lifecycle.ErrOutcomeUnknown, cluster.ErrUnknownOutcome),
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newFakeCluster(t, 2)
			deposed, successor := c.rigs[0], c.rigs[1]
			deposed.exec.do = func(context.Context, executor.Command) (registry.Event, error) {
				c.leader.Store(noLeader)
				c.setLeaderAfter(time.Second, 1)
				return registry.Event{ID: "e1"}, err
			}
			successor.exec.do = func(_ context.Context, cmd executor.Command) (registry.Event, error) {
				wantEqual(t, "event ID of the retry", cmd.EventID, "e1")
				event := registry.Event{ID: "e1", State: registry.EventInterrupted, Detail: "the leader was lost"}
				return event, &executor.CommandError{Event: event, Cause: executor.CauseInterrupted}
			}
			wantResponse(t, deposed.post("/clear", clearE1), 502, `"code":"interrupted","event_id":"e1"`)
		})
	}
}

// TestForward_NoLeader tests that a write waits for a leader until its timeout. The error then says whether the write
// may have been executed.
func TestForward_NoLeader(t *testing.T) {
	for _, tt := range []struct {
		name, target string
		timeout      time.Duration
	}{
		{"default timeout", "/clear", 5 * time.Second},
		{"short timeout", "/clear?timeout=700ms", 700 * time.Millisecond},
		{"long timeout", "/clear?timeout=9s", 9 * time.Second},
	} {
		runInVirtualTime(t, tt.name+"/never sent", func(t *testing.T) {
			c := newFakeCluster(t, 2)
			c.leader.Store(noLeader)
			start := time.Now()
			w := c.rigs[1].post(tt.target, clearE1)
			wantResponse(t, w, 503, `"code":"no_leader"`)
			wantHeader(t, w, "Retry-After", "1")
			wantElapsed(t, start, tt.timeout, 100*time.Millisecond)
		})
		runInVirtualTime(t, tt.name+"/response lost", func(t *testing.T) {
			c := newFakeCluster(t, 2)
			c.dropResponses.Store(true)
			c.setLeaderAfter(100*time.Millisecond, noLeader)
			start := time.Now()
			wantResponse(t, c.rigs[1].post(tt.target, clearE1), 503, unknownOutcomeE1, "same event_id")
			wantElapsed(t, start, tt.timeout, 200*time.Millisecond)
		})
		runInVirtualTime(t, tt.name+"/leader hangs", func(t *testing.T) {
			c := newFakeCluster(t, 2)
			c.firstLeaderHangs.Store(true)
			c.setLeaderAfter(100*time.Millisecond, noLeader)
			start := time.Now()
			wantResponse(t, c.rigs[1].post(tt.target, clearE1), 503, unknownOutcomeE1)
			wantElapsed(t, start, tt.timeout, 300*time.Millisecond)
		})
	}
}

// TestForward_OneHop tests that a follower rejects a forwarded request instead of forwarding it again. The sender
// retries until it finds the leader.
func TestForward_OneHop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 3)
		sender, otherFollower := c.rigs[1], c.rigs[2]
		requests := 0
		sender.node.place = func() (bool, cluster.Leader) { return false, cluster.Leader{NodeID: "n2"} }
		sender.node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
			requests++
			if requests <= 3 {
				return c.sendTo(2, req)
			}
			return c.sendTo(0, req)
		})
		otherFollower.node.toLeader = roundTripper(func(*http.Request) (*http.Response, error) {
			t.Error("got a second hop, want the follower to reject the forwarded request")
			return nil, cluster.ErrNoLeader
		})
		wantResponse(t, sender.post("/clear", clearE1), 200)
		wantEqual(t, "forwarded requests", requests, 4)
		wantEqual(t, "executed commands", len(c.attempts()), 1)
		wantMetrics(t, sender,
			`kvctrl_forward_requests_total{outcome="not_leader",route="/clear"} 3`,
			`kvctrl_forward_requests_total{outcome="answered",route="/clear"} 1`,
			`kvctrl_forward_requests_total{outcome="lost",route="/move"} 0`,
			`kvctrl_forward_seconds_count{route="/clear"} 1`)
		wantMetrics(t, otherFollower, `kvctrl_forwarded_requests_total{route="/clear",status="503"} 3`)
	})
}

// TestForward_EventID tests that the follower generates an event ID if the body has none, and sends it in a header
// with every attempt.
func TestForward_EventID(t *testing.T) {
	for name, body := range map[string]string{"given": clearE1, "generated": clearWithoutID} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newFakeCluster(t, 2)
			var headers []string
			c.rigs[1].node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
				headers = append(headers, req.Header.Get(replica.HeaderEventID))
				if len(headers) == 1 {
					return nil, io.ErrUnexpectedEOF
				}
				return c.sendTo(0, req)
			})
			w := c.rigs[1].post("/clear", body)
			id := c.wantOneCommand()
			wantResponse(t, w, 200, `"event_id":"`+id+`"`)
			wantHeaders := []string{id, id}
			if body == clearE1 {
				wantEqual(t, "event ID", id, "e1")
				wantHeaders = []string{"", ""}
			}
			if !slices.Equal(headers, wantHeaders) {
				t.Errorf("%s of each attempt: got %q, want %q", replica.HeaderEventID, headers, wantHeaders)
			}
		})
	}
}

func TestForward_StopsWhenClientDisconnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 2)
		c.firstLeaderHangs.Store(true)
		ctx, disconnect := context.WithCancel(t.Context())
		time.AfterFunc(200*time.Millisecond, disconnect)
		req := httptest.NewRequestWithContext(ctx, "POST", "/clear", strings.NewReader(clearE1))
		w, start := httptest.NewRecorder(), time.Now()
		c.rigs[1].s.Handler().ServeHTTP(w, req)
		wantResponse(t, w, rest.StatusClientGone)
		wantElapsed(t, start, 200*time.Millisecond, 0)
		wantMetrics(t, c.rigs[1], `kvctrl_forward_requests_total{outcome="cancelled",route="/clear"} 1`)
	})
}

// TestForward_LeaderTimesOutFirst tests that the follower waits long enough to relay the leader's own timeout error.
func TestForward_LeaderTimesOutFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 2)
		c.rigs[0].exec.do = func(ctx context.Context, cmd executor.Command) (registry.Event, error) {
			<-ctx.Done()
			return registry.Event{ID: cmd.EventID, State: registry.EventRunning}, ctx.Err()
		}
		start := time.Now()
		wantResponse(t, c.rigs[1].post("/clear?timeout=1s", clearE1), 504, "is still in progress after 22s")
		wantEqual(t, "elapsed time", time.Since(start).Round(10*time.Millisecond), 22*time.Second)
	})
}

// TestForward_HeldDuringTransfer tests that a command reaches the next leader, even if the previous one has held it for
// longer than its timeout.
func TestForward_HeldDuringTransfer(t *testing.T) {
	for receiver, name := range []string{"sent to the leader", "sent to a follower"} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newFakeCluster(t, 3)
			c.rigs[0].exec.do = func(context.Context, executor.Command) (registry.Event, error) {
				time.Sleep(3 * time.Second)
				c.leader.Store(2)
				return registry.Event{}, lifecycle.ErrNotLeading
			}
			wantResponse(t, c.rigs[receiver].post("/clear?timeout=1s", clearE1), 200)
			wantEqual(t, "executed commands", len(c.attempts()), 1)
		})
	}
}

// TestForward_ClosedLeader tests that a write waits for the next leader if the current one has closed its server.
func TestForward_ClosedLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 2)
		testutil.Must(t, c.rigs[0].s.Close(t.Context()))
		c.setLeaderAfter(time.Second, 1)
		wantResponse(t, c.rigs[1].post("/clear", clearE1), 200)
	})
}

// TestForward_CanceledByLeader tests that a client never gets the response to a request that the leader has canceled,
// as it does when its peer port closes.
func TestForward_CanceledByLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 3)
		port, closePort := context.WithCancel(t.Context())
		c.rigs[0].exec.do = func(ctx context.Context, cmd executor.Command) (registry.Event, error) {
			c.leader.Store(2)
			closePort()
			return registry.Event{ID: cmd.EventID, State: registry.EventRunning}, ctx.Err()
		}
		c.rigs[1].node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
			if port.Err() != nil {
				return c.sendToLeader(req)
			}
			w := httptest.NewRecorder()
			c.peers[0].ServeHTTP(w, req.WithContext(port))
			wantEqual(t, "the leader's status", w.Code, rest.StatusClientGone)
			return w.Result(), nil
		})
		wantResponse(t, c.rigs[1].post("/clear", clearE1), 200)
	})
}

// TestForward_BusyAfterLostResponse tests that a client never gets "busy" after an attempt that may have succeeded.
// It would conclude that the command had not run, and send it again under a new event ID.
func TestForward_BusyAfterLostResponse(t *testing.T) {
	fromHandler := http.Header{rest.HeaderNode: {"n0"}, rest.HeaderCode: {"busy"}}
	for _, tt := range []struct {
		name       string
		header     http.Header
		staysBusy  bool
		wantStatus int
		wantBody   string
	}{
		{"leader recovers", fromHandler, false, 200, `"num_tokens":5`},
		{"leader stays busy", fromHandler, true, 503, `"code":"unknown_outcome"`},
		{"peer port recovers", nil, false, 200, `"num_tokens":5`},
		{"peer port stays busy", nil, true, 503, `"code":"unknown_outcome"`},
	} {
		runInVirtualTime(t, tt.name, func(t *testing.T) {
			c := newFakeCluster(t, 2)
			attempt := 0
			c.rigs[1].node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
				attempt++
				c.dropResponses.Store(attempt == 1)
				hasRecovered := attempt >= 4 && !tt.staysBusy
				if attempt == 1 || hasRecovered {
					return c.sendTo(0, req)
				}
				return &http.Response{StatusCode: 503, Header: tt.header.Clone(),
					Body: io.NopCloser(strings.NewReader(peerPortBusy))}, nil
			})
			w := c.rigs[1].post("/clear", clearWithoutID)
			wantResponse(t, w, tt.wantStatus, tt.wantBody, `"event_id":"`+c.wantOneCommand()+`"`)
		})
	}
}

// TestForward_ReadsLostResultFromLocalState tests that a follower that loses both the response and the leader looks for
// the result in its own copy of the state.
func TestForward_ReadsLostResultFromLocalState(t *testing.T) {
	for _, tt := range []struct {
		name       string
		state      registry.EventState
		kind       registry.CommandKind
		wantStatus int
		wantBody   string
	}{
		{"done", registry.EventDone, registry.CommandClear, 200, `{"event_id":"e1","num_tokens":7}`},
		{"interrupted", registry.EventInterrupted, registry.CommandClear, 502, `"status":"interrupted"`},
		{"pending", registry.EventPending, registry.CommandClear, 503, unknownOutcomeE1},
		{"ID of another command", registry.EventDone, registry.CommandPin, 409, `"code":"conflict"`},
	} {
		runInVirtualTime(t, tt.name, func(t *testing.T) {
			c := newFakeCluster(t, 2)
			follower := c.rigs[1]
			follower.node.toLeader = roundTripper(func(*http.Request) (*http.Response, error) {
				c.leader.Store(noLeader)
				reg, source := follower.state.Registry(), registry.Target{Instance: "a", Location: "l"}
				reg.CreateEvent(registry.EventCreate{ID: "e1", Kind: tt.kind, Source: source, At: 10,
					Fingerprint: executor.Command{Kind: registry.CommandClear, Source: source}.Fingerprint()})
				if tt.state.Final() {
					err := reg.FinishEvent(registry.EventFinish{ID: "e1", State: tt.state, NumTokens: 7, At: 12,
						Cause: string(executor.CauseInterrupted)})
					wantEqual(t, "error of FinishEvent", err, nil)
				}
				return nil, io.ErrUnexpectedEOF
			})
			wantResponse(t, follower.post("/clear", clearE1), tt.wantStatus, tt.wantBody)
		})
	}
}

func TestForward_ReportsWhyLeaderIsUnreachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		follower := newFakeCluster(t, 2).rigs[1]
		follower.node.toLeader = roundTripper(func(*http.Request) (*http.Response, error) {
			return nil, fmt.Errorf(`%w: node "n0" at 10.0.0.1:9400: certificate has expired`, cluster.ErrUnreachable)
		})
		wantResponse(t, follower.post("/clear", clearE1), 503, "certificate has expired")
	})
}

// TestForward_NonIdempotentRequest tests that a leadership transfer without a target is retried only after errors that
// prove that it was not executed.
func TestForward_NonIdempotentRequest(t *testing.T) {
	for _, tt := range []struct {
		name      string
		err       error // of the transport; without one, the peer port responds with status and body
		status    int
		body      string
		wantBody  string
		wantRetry bool
	}{
		{name: "no leader", err: cluster.ErrNoLeader, wantBody: `"code":"no_leader"`, wantRetry: true},
		{name: "connection refused", err: fmt.Errorf("%w: n2: connection refused", cluster.ErrUnreachable),
			wantBody: `"code":"no_leader"`, wantRetry: true},
		{name: "connection lost", err: io.ErrUnexpectedEOF, wantBody: `"code":"unknown_outcome"`},
		{name: "peer port busy", status: 503, body: peerPortBusy,
			wantBody: `{"detail":"128 requests from other replicas are in progress","code":"busy"}`},
		{name: "peer port stopping", status: 503, body: `{"code":"stopping","detail":"this replica is stopping"}`,
			wantBody: `"code":"no_leader"`, wantRetry: true},
		{name: "not a replica", status: 200, body: `<html>`, wantBody: `"code":"no_leader"`, wantRetry: true},
	} {
		runInVirtualTime(t, tt.name, func(t *testing.T) {
			follower := newFakeCluster(t, 2).rigs[1]
			follower.node.toLeader = roundTripper(func(*http.Request) (*http.Response, error) {
				if tt.err != nil {
					return nil, tt.err
				}
				return &http.Response{StatusCode: tt.status, Header: http.Header{},
					Body: io.NopCloser(strings.NewReader(tt.body))}, nil
			})
			start := time.Now()
			wantResponse(t, follower.post("/admin/transfer?timeout=2s", ""), 503, tt.wantBody)
			wantEqual(t, "retried until the timeout", time.Since(start) >= 2*time.Second, tt.wantRetry)
		})
	}
}

// TestForward_ErrorStatesOnlyWhatHappened tests the message of a command that no leader has accepted. It neither denies
// that the cluster has a leader, nor repeats the advice that the other replica has appended.
func TestForward_ErrorStatesOnlyWhatHappened(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 2)
		c.rigs[0].node.place = func() (bool, cluster.Leader) { return false, cluster.Leader{} }
		var p struct{ Detail string }
		mustDecode(t, c.rigs[1].post("/clear", clearE1), 503, &p)
		wantContains(t, "detail", p.Detail, "it reached no leader within 5s")
		wantContains(t, "detail", p.Detail, "this replica is not the leader): try again")
	})
}

// The wait for a connection to the leader does not use up the time that a command may wait for an election.
//
//test:tier gate
func TestForward_QueuedCommandSurvivesAnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 3)
		c.firstLeaderHangs.Store(true)
		c.setLeaderAfter(20*time.Second, 2)
		ready := time.Now().Add(21 * time.Second)
		c.rigs[2].exec.do = func(ctx context.Context, cmd executor.Command) (registry.Event, error) {
			if time.Now().Before(ready) {
				return registry.Event{}, lifecycle.ErrNotLeading
			}
			return c.execute(ctx, cmd)
		}
		responses := postConcurrently(c.rigs[1], cluster.MaxForwardedRequests, "/clear", clearWithoutID)
		for range cap(responses) {
			wantResponse(t, <-responses, 200)
		}
	})
}

// A command that gets no connection to the leader in half of its time is refused, instead of expiring unsent.
//
//test:tier nightly
func TestForward_ConnectionsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(t, 2)
		c.firstLeaderHangs.Store(true)
		hung := postConcurrently(c.rigs[1], cluster.MaxForwardedRequests/2, "/clear", clearWithoutID)
		start := time.Now()
		wantResponse(t, c.rigs[1].post("/clear?timeout=10s", clearWithoutID), 503, `"code":"busy"`)
		wantElapsed(t, start, 20*time.Second, 0)
		for range cap(hung) {
			<-hung
		}
	})
}
