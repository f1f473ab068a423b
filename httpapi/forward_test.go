package httpapi

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// several are the replicas of a cluster, in one bubble of virtual time and without a
// network. Commands are recorded in one place (ran), because there is only one log.
type several struct {
	t     *testing.T
	rigs  []*rig
	peers []http.Handler
	lead  atomic.Int32 // who leads; -1: nobody
	// lose drops answers: the request arrives, but its answer does not. hang makes replica
	// 0 accept requests and never answer.
	lose, hang atomic.Bool

	mu  sync.Mutex
	ran map[string]bool // by event id
	ids []string        // of every attempt that reached an executor
}

func newSeveral(t *testing.T, n int, change ...func(*Options)) *several {
	c := &several{t: t, ran: map[string]bool{}}
	for i := range n {
		r := newRig(t, change...)
		r.node.id = fmt.Sprint("n", i)
		r.node.place = func() (bool, cluster.Leader) {
			l := int(c.lead.Load())
			if l < 0 {
				return false, cluster.Leader{}
			}
			return l == i, cluster.Leader{NodeID: fmt.Sprint("n", l), URL: fmt.Sprintf("http://n%d:9000", l)}
		}
		r.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
			return cluster.Freshness{Index: uint64(100 * (i + 1))}, nil
		}
		r.node.toLeader = roundTripper(c.roundTrip)
		r.exec.do = c.do
		c.rigs = append(c.rigs, r)
		c.peers = append(c.peers, r.s.PeerHandler())
	}
	return c
}

// do carries out each event once.
func (c *several) do(_ context.Context, cmd executor.Command) (registry.Event, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ids = append(c.ids, cmd.EventID)
	c.ran[cmd.EventID] = true
	return registry.Event{ID: cmd.EventID, State: registry.EventDone, NumTokens: 5}, nil
}

func (c *several) roundTrip(req *http.Request) (*http.Response, error) {
	l := c.lead.Load()
	if l < 0 {
		return nil, cluster.ErrNoLeader
	}
	return c.ask(int(l), req)
}

// ask sends a request to a replica's peer port.
func (c *several) ask(replica int, req *http.Request) (*http.Response, error) {
	if !strings.HasPrefix(req.URL.Path, "/rest/") {
		c.t.Errorf("asked for %s on the peer port", req.URL.Path)
	}
	if c.hang.Load() && replica == 0 {
		for tick := time.NewTicker(10 * time.Millisecond); ; {
			select {
			case <-tick.C:
			case <-req.Context().Done():
				return nil, context.Cause(req.Context())
			}
			if l := c.lead.Load(); l > 0 {
				return nil, errors.New("another replica is the leader now")
			}
		}
	}
	in := httptest.NewRequestWithContext(req.Context(), req.Method, req.URL.String(), req.Body)
	in.Header = req.Header.Clone()
	in.ContentLength = req.ContentLength
	w := httptest.NewRecorder()
	done := make(chan struct{})
	go func() { // ends with the handler, whose context is the caller's
		defer close(done)
		c.peers[replica].ServeHTTP(w, in)
	}()
	select {
	case <-done:
	case <-req.Context().Done():
		<-done
		return nil, req.Context().Err()
	}
	if c.lose.Load() {
		return nil, io.ErrUnexpectedEOF
	}
	return w.Result(), nil
}

// same checks that two answers are equal, except for the headers that name the replica that
// was asked.
func same(t *testing.T, what string, a, b *httptest.ResponseRecorder) {
	t.Helper()
	if a.Code != b.Code || a.Body.String() != b.Body.String() {
		t.Errorf("%s: by way of a follower %d %s\nat the leader %d %s", what, a.Code, a.Body, b.Code, b.Body)
	}
	for _, h := range []string{
		"Content-Type", "Content-Length", "Retry-After", "Allow", "X-Content-Type-Options", rest.HeaderIndex,
		rest.HeaderStaleness, rest.HeaderLeader,
	} {
		if a.Header().Get(h) != b.Header().Get(h) {
			t.Errorf("%s: %s is %q by way of a follower, %q at the leader", what, h, a.Header().Get(h),
				b.Header().Get(h))
		}
	}
	for h := range a.Header() {
		if strings.HasPrefix(h, "Kvctrl-") {
			t.Errorf("%s: %s is for replicas only", what, h)
		}
	}
}

// TestForward_AnswersAreTheLeaders: a follower returns the leader's answer, for every kind
// of request and outcome.
func TestForward_AnswersAreTheLeaders(t *testing.T) {
	partial := registry.Event{ID: "e1", Kind: registry.CommandClear, State: registry.EventPartial,
		Detail: "1 of 2 did it",
		Workers: []registry.WorkerOutcome{{WorkerRef: registry.WorkerRef{Instance: "a", Worker: 1},
			State: registry.EventFailed, Error: "answered: \"nö\""}}}
	for _, c := range []struct {
		target, body string
		err          error
		status       int
	}{
		{"/clear", `{"instance_id":"a","location":"l","event_id":"e1"}`, nil, 200},
		{"/clear?wait=false&timeout=2s", `{"instance_id":"a","location":"l","event_id":"é\n"}`, nil, 202},
		{"/pin", `{"instance_id":"a","location":"l","tokens":[1,2],"event_id":"e1"}`, nil, 200},
		{"/compress", `{"instance_id":"a","method":"m","location":"l","event_id":"e1"}`, nil, 200},
		{"/decompress", `{"instance_id":"a","method":"m","location":"l","event_id":"e1"}`, nil, 200},
		{"/move", `{"old_position":["a","l"],"new_position":["b","l"],"event_id":"e1"}`, nil, 200},
		{"/clear", `{"instance_id":"a"`, nil, 422},
		{"/clear", ``, nil, 422},
		{"/clear?timeout=x", `{"instance_id":"a","location":"l"}`, nil, 422},
		{"/pin", `{"instance_id":"a","location":"l","tokens":[18446744073709551616]}`, nil, 400},
		{"/clear", `{"instance_id":"a","location":"l","event_id":"e1"}`,
			&executor.CommandError{Event: partial, Cause: executor.CausePartial}, 502},
		{"/clear", `{"instance_id":"a","location":"l","event_id":"e1"}`,
			&executor.CommandError{Event: partial, Cause: executor.CauseInterrupted}, 502},
		{"/clear", `{"instance_id":"a","location":"l","event_id":"e1"}`,
			&executor.UnknownInstanceError{Instance: "a"}, 404},
		{"/clear", `{"instance_id":"a","location":"l","event_id":"e1"}`, fmt.Errorf("x: %w", executor.ErrBusy), 503},
		{"/clear", `{"instance_id":"a","location":"l","event_id":"e1"}`, errors.New("odd"), 500},
		{"/clear", strings.Repeat(" ", 3000) + `{}`, nil, 413},
	} {
		synctest.Test(t, func(t *testing.T) {
			two := newSeveral(t, 2, func(o *Options) { o.MaxBody = 2048 })
			if c.err != nil {
				for _, r := range two.rigs {
					r.exec.do = func(context.Context,
						executor.Command) (registry.Event, error) {
						return registry.Event{}, c.err
					}
				}
			}
			follower, leader := two.rigs[1].post(c.target, c.body), two.rigs[0].post(c.target, c.body)
			if follower.Code != c.status {
				t.Errorf("%s: %d %s, want %d", c.target, follower.Code, follower.Body, c.status)
			}
			if c.status < 400 || c.status > 422 || c.err != nil { // checked where it is asked
				same(t, c.target+" "+c.body, follower, leader)
			}
			h := follower.Header()
			if h.Get(rest.HeaderNode) != "n1" || h.Get(rest.HeaderRole) != "follower" ||
				h.Get(rest.HeaderLeader) != "http://n0:9000" {
				t.Errorf("headers %v are not of the replica asked", h)
			}
		})
	}
}

// TestForward_ReadsStayHere: only mutations are forwarded to the leader.
func TestForward_ReadsStayHere(t *testing.T) {
	r := newRig(t)
	r.node.follows, r.node.leader = true, cluster.Leader{NodeID: "n2"}
	r.node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
		t.Errorf("%s was forwarded", req.URL)
		return nil, cluster.ErrNoLeader
	})
	mutations := 0
	for _, rt := range r.s.Routes {
		switch {
		case rt.Mutate != nil:
			mutations++
		case rt.Method == http.MethodGet:
			r.get(replica.PathVariable.ReplaceAllString(rt.Path, "x"))
		default:
			r.post(rt.Path, `{"tokens":[1],"instance_id":"a","event_id":"e","ip":"1.2.3.4"}`)
		}
	}
	if mutations != 9 {
		t.Errorf("%d routes are forwarded, want the five commands, forget, join, leave and transfer", mutations)
	}
}

const clearE1 = `{"instance_id":"a","location":"l","event_id":"e1"}`

// TestForward_LeaderChangesMeanwhile: if an answer is lost or never arrives, the request is
// sent to the next leader with the same id.
func TestForward_LeaderChangesMeanwhile(t *testing.T) {
	for _, c := range []struct {
		name   string
		before func(*several)
	}{
		{"the answer is lost", func(c *several) { c.lose.Store(true) }},
		{"the leader stops without a word", func(c *several) { c.hang.Store(true) }},
		{"nobody leads for a while", func(c *several) { c.lead.Store(-1) }},
	} {
		for _, body := range []string{clearE1, `{"instance_id":"a","location":"l"}`} {
			synctest.Test(t, func(t *testing.T) {
				three := newSeveral(t, 3)
				c.before(three)
				began := time.Now()
				time.AfterFunc(1500*time.Millisecond, func() {
					three.lose.Store(false)
					three.lead.Store(2)
				})
				w := three.rigs[1].post("/clear", body)
				if w.Code != 200 || time.Since(began) < 1500*time.Millisecond ||
					time.Since(began) > 1700*time.Millisecond {
					t.Errorf("%s: %d %s after %v", c.name, w.Code, w.Body, time.Since(began))
				}
				if w.Header().Get(rest.HeaderLeader) != "http://n2:9000" || w.Header().Get(rest.HeaderIndex) != "300" {
					t.Errorf("%s: headers %v are not of now", c.name, w.Header())
				}
				three.mu.Lock()
				defer three.mu.Unlock()
				if len(three.ran) != 1 {
					t.Errorf("%s: attempts under the ids %v, want one", c.name, three.ids)
				}
			})
		}
	}
}

// TestForward_DeposedLeader: the replica that the client asked is itself the leader that
// loses leadership.
func TestForward_DeposedLeader(t *testing.T) {
	for _, lost := range []error{
		executor.ErrNotLeading, fmt.Errorf("event: %w: %w", executor.ErrOutcomeUnknown, cluster.ErrUnknownOutcome),
	} {
		synctest.Test(t, func(t *testing.T) {
			two := newSeveral(t, 2)
			two.rigs[0].exec.do = func(context.Context, executor.Command) (registry.Event, error) {
				time.AfterFunc(time.Second, func() { two.lead.Store(1) })
				two.lead.Store(-1)
				return registry.Event{ID: "e1"}, lost
			}
			interrupted := &executor.CommandError{Event: registry.Event{ID: "e1", State: registry.EventInterrupted,
				Detail: "the leader was lost"}, Cause: executor.CauseInterrupted}
			two.rigs[1].exec.do = func(_ context.Context, c executor.Command) (registry.Event, error) {
				if c.EventID != "e1" {
					t.Errorf("event %q", c.EventID)
				}
				return interrupted.Event, interrupted
			}
			w := two.rigs[0].post("/clear", clearE1)
			if w.Code != 502 || !strings.Contains(w.Body.String(), `"code":"interrupted","event_id":"e1"`) {
				t.Errorf("%v: %d %s", lost, w.Code, w.Body)
			}
		})
	}
}

// TestForward_NoLeader: a mutation waits for its timeout, or 5 s, and is then refused. If
// it may have been carried out, the answer says so.
func TestForward_NoLeader(t *testing.T) {
	for _, c := range []struct {
		query string
		held  time.Duration
	}{{"", 5 * time.Second}, {"?timeout=700ms", 700 * time.Millisecond}, {"?timeout=9s", 9 * time.Second}} {
		synctest.Test(t, func(t *testing.T) {
			two := newSeveral(t, 2)
			two.lead.Store(-1)
			began := time.Now()
			w := two.rigs[1].post("/clear"+c.query, clearE1)
			took := time.Since(began)
			if w.Code != 503 || !strings.Contains(w.Body.String(), `"code":"no_leader"`) ||
				w.Header().Get("Retry-After") != "1" || took < c.held || took > c.held+100*time.Millisecond {
				t.Errorf("%d %s after %v, Retry-After %q", w.Code, w.Body, took, w.Header().Get("Retry-After"))
			}
		})
		synctest.Test(t, func(t *testing.T) {
			two := newSeveral(t, 2)
			two.lose.Store(true)
			time.AfterFunc(100*time.Millisecond, func() { two.lead.Store(-1) })
			began := time.Now()
			w := two.rigs[1].post("/clear"+c.query, clearE1)
			took := time.Since(began)
			if w.Code != 503 || !strings.Contains(w.Body.String(), `"code":"unknown_outcome","event_id":"e1"`) ||
				!strings.Contains(w.Body.String(), "same event_id") || took < c.held ||
				took > c.held+200*time.Millisecond {
				t.Errorf("%d %s after %v", w.Code, w.Body, took)
			}
		})
		synctest.Test(t, func(t *testing.T) { // and when it is asked and gone, and nobody comes
			two := newSeveral(t, 2)
			two.hang.Store(true)
			time.AfterFunc(100*time.Millisecond, func() { two.lead.Store(-1) })
			began := time.Now()
			w := two.rigs[1].post("/clear"+c.query, clearE1)
			took := time.Since(began)
			if w.Code != 503 || !strings.Contains(w.Body.String(), `"code":"unknown_outcome","event_id":"e1"`) ||
				took < c.held || took > c.held+300*time.Millisecond {
				t.Errorf("%d %s after %v", w.Code, w.Body, took)
			}
		})
	}
}

// TestForward_OneHop: a replica that gets a forwarded request but does not lead does not
// forward it again. The replica that sent it looks for the leader again.
func TestForward_OneHop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		three := newSeveral(t, 3)
		// Replica 1 thinks that 2 leads, but 2 follows 0.
		asked := 0
		three.rigs[1].node.place = func() (bool, cluster.Leader) { return false, cluster.Leader{NodeID: "n2"} }
		three.rigs[1].node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
			if asked++; asked < 4 {
				return three.ask(2, req)
			}
			return three.ask(0, req)
		})
		three.rigs[2].node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
			t.Error("forwarded what was forwarded")
			return nil, cluster.ErrNoLeader
		})
		if w := three.rigs[1].post("/clear", clearE1); w.Code != 200 || asked != 4 || len(three.ids) != 1 {
			t.Errorf("%d %s after %d attempts, done %v", w.Code, w.Body, asked, three.ids)
		}
		body := three.rigs[1].get("/metrics").Body.String() + three.rigs[2].get("/metrics").Body.String()
		for _, line := range []string{
			`kvctrl_forward_requests_total{outcome="not_leader",route="/clear"} 3`,
			`kvctrl_forward_requests_total{outcome="answered",route="/clear"} 1`,
			`kvctrl_forward_seconds_count{route="/clear"} 1`,
			`kvctrl_forwarded_requests_total{route="/clear",status="503"} 3`,
			`kvctrl_forward_requests_total{outcome="lost",route="/move"} 0`,
		} {
			if !strings.Contains(body, line+"\n") {
				t.Errorf("no line %s", line)
			}
		}
	})
}

// TestForward_EventID: the replica that the client asks chooses the id, unless the body has
// one.
func TestForward_EventID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		two := newSeveral(t, 2)
		var named []string
		two.rigs[1].node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
			named = append(named, req.Header.Get(replica.HeaderEventID))
			if len(named) == 1 {
				return nil, io.ErrUnexpectedEOF
			}
			return two.ask(0, req)
		})
		w := two.rigs[1].post("/clear", `{"instance_id":"a","location":"l"}`)
		if len(named) != 2 || named[0] == "" || named[0] != named[1] || two.ids[0] != named[0] ||
			!strings.Contains(w.Body.String(), named[0]) {
			t.Errorf("named %q, done as %q, answered %s", named, two.ids, w.Body)
		}
		two.rigs[1].post("/clear", `{"instance_id":"a","location":"l","event_id":"mine"}`)
		if named[2] != "" || two.ids[1] != "mine" {
			t.Errorf("named %q, done as %q", named, two.ids)
		}
	})
}

// TestForward_ClientGoes: when the client disconnects, its request is no longer repeated.
func TestForward_ClientGoes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		two := newSeveral(t, 2)
		two.hang.Store(true)
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		ctx, gone := context.WithCancel(ctx)
		time.AfterFunc(200*time.Millisecond, gone)
		began := time.Now()
		w := httptest.NewRecorder()
		two.rigs[1].s.Handler().ServeHTTP(w,
			httptest.NewRequestWithContext(ctx, "POST", "/clear", strings.NewReader(clearE1)))
		if w.Code != rest.StatusClientGone || time.Since(began) != 200*time.Millisecond {
			t.Errorf("%d %s after %v", w.Code, w.Body, time.Since(began))
		}
		body := two.rigs[1].get("/metrics").Body.String()
		if !strings.Contains(body, `kvctrl_forward_requests_total{outcome="cancelled",route="/clear"} 1`+"\n") {
			t.Error("not counted as cancelled")
		}
	})
}

// TestForward_TimeIsOver: if a command takes too long, the leader's answer arrives before
// the follower gives up.
func TestForward_TimeIsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		two := newSeveral(t, 2)
		two.rigs[0].exec.do = func(ctx context.Context, c executor.Command) (registry.Event, error) {
			<-ctx.Done()
			return registry.Event{ID: c.EventID, State: registry.EventRunning}, ctx.Err()
		}
		began := time.Now()
		w := two.rigs[1].post("/clear?timeout=1s", clearE1)
		if w.Code != 504 || !strings.Contains(w.Body.String(), `is still in progress after 22s`) ||
			time.Since(began).Round(10*time.Millisecond) != 22*time.Second {
			t.Errorf("%d %s after %v", w.Code, w.Body, time.Since(began))
		}
	})
}

// TestForward_LeaderStops: commands that arrive while the leader stops are carried out by
// the next one.
func TestForward_LeaderStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		two := newSeveral(t, 2)
		if err := two.rigs[0].s.StopActing(t.Context(), time.Second, time.Second); err != nil {
			t.Fatal(err)
		}
		time.AfterFunc(500*time.Millisecond, func() { two.lead.Store(1) })
		answers := make(chan int, 2)
		for _, r := range two.rigs { // it holds its own clients' commands, and refuses those of others
			go func() { answers <- r.post("/clear", `{"instance_id":"a","location":"l"}`).Code }()
		}
		if a, b := <-answers, <-answers; a != 200 || b != 200 || len(two.ids) != 2 {
			t.Errorf("%d and %d, done %v", a, b, two.ids)
		}
	})
}

// TestStopActing_NobodyWaits: commands for which no client waits count as running, too.
func TestStopActing_NobodyWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		r.exec.stats.Open = 1
		began := time.Now()
		err := r.s.StopActing(t.Context(), time.Second, time.Second)
		if !errors.Is(err, replica.ErrActing) || time.Since(began) != 2*time.Second {
			t.Errorf("%v after %v", err, time.Since(began))
		}
	})
}

// TestStopActing_HangingCommand: StopActing waits for a command that hangs for as long as
// wait says, and other commands continue in the meantime.
func TestStopActing_HangingCommand(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		hung := make(chan struct{})
		r.exec.do = func(ctx context.Context, c executor.Command) (registry.Event, error) {
			if c.EventID == "e1" {
				<-hung
			}
			return registry.Event{ID: c.EventID}, nil
		}
		done := make(chan struct{})
		go func() { defer close(done); r.post("/clear", clearE1) }()
		synctest.Wait()
		began := time.Now()
		time.AfterFunc(time.Second, func() {
			want(t, r.post("/clear", `{"instance_id":"a","location":"l","event_id":"e2"}`), 200, "")
		})
		err := r.s.StopActing(t.Context(), 2*time.Second, 100*time.Millisecond)
		if !errors.Is(err, replica.ErrActing) || time.Since(began) != 2100*time.Millisecond {
			t.Errorf("%v after %v", err, time.Since(began))
		}
		close(hung)
		<-done
	})
}

// TestForward_LeaderIsClosed: if a leader accepts no more requests, the mutation waits for
// the next one.
func TestForward_LeaderIsClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		two := newSeveral(t, 2)
		if err := two.rigs[0].s.Close(t.Context()); err != nil {
			t.Fatal(err)
		}
		time.AfterFunc(time.Second, func() { two.lead.Store(1) })
		want(t, two.rigs[1].post("/clear", clearE1), 200, "")
	})
}

// TestForward_BusyAfterALostAnswer: if the leader is too busy for another attempt, an
// earlier one whose answer was lost may still have succeeded. The client must not be told
// that the command was not carried out, because it would send it again with another id.
func TestForward_BusyAfterALostAnswer(t *testing.T) {
	full := `{"code":"busy","detail":"128 requests from other replicas are in progress"}`
	for name, busy := range map[string]http.Header{
		"the leader is busy": {rest.HeaderNode: {"n0"}, rest.HeaderCode: {"busy"}}, "its peer port is": nil,
	} {
		for _, ends := range []bool{true, false} {
			synctest.Test(t, func(t *testing.T) {
				two := newSeveral(t, 2)
				asked, named := 0, ""
				two.rigs[1].node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
					asked++
					named = req.Header.Get(replica.HeaderEventID)
					switch {
					case asked == 1: // done, and not heard
						if _, err := two.ask(0, req); err != nil {
							t.Error(err)
						}
						return nil, io.ErrUnexpectedEOF
					case asked < 4 || !ends:
						return &http.Response{StatusCode: 503, Header: busy.Clone(),
							Body: io.NopCloser(strings.NewReader(full))}, nil
					}
					return two.ask(0, req)
				})
				w := two.rigs[1].post("/clear", `{"instance_id":"a","location":"l"}`)
				status, code := 200, ""
				if !ends {
					status, code = 503, `"code":"unknown_outcome"`
				}
				if w.Code != status || !strings.Contains(w.Body.String(), code) ||
					!strings.Contains(w.Body.String(), `"event_id":"`+named+`"`) || len(two.ran) != 1 {
					t.Errorf("%s: %d %s, done as %v", name, w.Code, w.Body, two.ran)
				}
			})
		}
	}
}

// TestForward_LostAnswerOnRecord: if an answer is lost and there is no leader to ask again,
// the outcome is read from this replica's state, if it is there.
func TestForward_LostAnswerOnRecord(t *testing.T) {
	for _, c := range []struct {
		name   string
		ends   registry.EventState // "": it runs on
		kind   registry.CommandKind
		status int
		words  string
	}{
		{"done", registry.EventDone, registry.CommandClear, 200, `{"event_id":"e1","num_tokens":7}`},
		{"interrupted", registry.EventInterrupted, registry.CommandClear, 502, `"status":"interrupted"`},
		{"not over", "", registry.CommandClear, 503, `"code":"unknown_outcome","event_id":"e1"`},
		{"of another command", registry.EventDone, registry.CommandPin, 409, `"code":"conflict"`},
	} {
		synctest.Test(t, func(t *testing.T) {
			two := newSeveral(t, 2)
			reg := two.rigs[1].state.Registry()
			two.rigs[1].node.toLeader = roundTripper(func(req *http.Request) (*http.Response, error) {
				two.lead.Store(-1)
				source := registry.Target{Instance: "a", Location: "l"}
				create := registry.EventCreate{ID: "e1", Kind: c.kind, Source: source, At: 10,
					Fingerprint: executor.Command{Kind: registry.CommandClear, Source: source}.Fingerprint()}
				reg.CreateEvent(create)
				if c.ends != "" {
					err := reg.FinishEvent(registry.EventFinish{ID: "e1", State: c.ends, NumTokens: 7, At: 12,
						Cause: string(executor.CauseInterrupted)})
					if err != nil {
						t.Error(err)
					}
				}
				return nil, io.ErrUnexpectedEOF
			})
			w := two.rigs[1].post("/clear", clearE1)
			if w.Code != c.status || !strings.Contains(w.Body.String(), c.words) {
				t.Errorf("%s: %d %s", c.name, w.Code, w.Body)
			}
		})
	}
}

// TestForward_WhyNobodyTookIt: the error distinguishes a leader that cannot be reached from
// a cluster without a leader.
func TestForward_WhyNobodyTookIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		two := newSeveral(t, 2)
		two.rigs[1].node.toLeader = roundTripper(func(*http.Request) (*http.Response, error) {
			return nil, fmt.Errorf(`%w: node "n0" at 10.0.0.1:9400: certificate has expired`, cluster.ErrUnreachable)
		})
		w := two.rigs[1].post("/clear", clearE1)
		if w.Code != 503 || !strings.Contains(w.Body.String(), "certificate has expired") {
			t.Errorf("%d %s", w.Code, w.Body)
		}
	})
}
