package replica

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Only the leader carries out requests that change something. Any replica accepts and
// validates them, and then has the leader carry them out: directly if this replica leads,
// otherwise over the peer port. This file is the only place that decides
// which, and when to try again. Changes that are nothing but an entry need no leader's hand: any
// replica submits them (coordinator/api/propose.go).

// Mutator makes a mutation from a validated body. It does not carry it out.
type Mutator func(t Terms, vs rest.Values) (*Mutation, error)

// Terms are the options of a request that are not in its body.
type Terms struct {
	Wait    bool          // whether to wait for the outcome
	Timeout time.Duration // 0 if not given
	EventID string        // the event id that the forwarding replica has chosen; "" if there is none yet
	vars    string        // those in the path, as headerVars has them
}

// Var returns what a variable in the route's path is.
func (t Terms) Var(name string) string {
	q, _ := url.ParseQuery(t.vars) // which a replica has written
	return q.Get(name)
}

// Mutation is something that only the leader can do.
type Mutation struct {
	What string // a description for messages: clear on instance "a"
	// EventID is sent with every attempt, so that all have the same one. It is empty if the
	// body has the id, or the mutation needs none.
	EventID string
	// Longest is the time limit for everything. A part of that, the hold, may pass without a
	// leader.
	Longest, hold time.Duration
	// Repeats: it may be sent again if the outcome is unknown, because carrying it out
	// twice has the same effect as once.
	Repeats bool
	// DoneIf is the code of a refusal which proves that an earlier attempt succeeded. Done
	// is the answer in that case.
	DoneIf rest.Code
	Done   any
	// Act carries out the mutation on this replica, and returns the answer's status and
	// body. After an error nothing has been done, unless the error's code leaves that open
	// (verdict).
	Act func(ctx context.Context) (status int, body any, err error)
	// Recorded returns the result of a mutation whose answer was lost, in the same form as
	// Act, if this replica knows it: for example, from the replicated state if a command
	// has ended. known is false as long as the result is unknown. Recorded is nil for
	// mutations that leave no trace.
	Recorded func() (status int, body any, known bool, err error)
	// Open returns an error which says that the outcome is open. running is true if the
	// mutation is certainly in progress. nil refers the client to /admin/status.
	Open func(c rest.Code, running bool, detail string) error
}

// DefaultHold is how long a mutation waits for a leader if the client gives no timeout:
// enough for two elections and for detecting the failure.
const DefaultHold = 5 * time.Second

// answer is what a mutation's client gets.
type answer struct {
	status int
	header http.Header
	body   []byte
}

func jsonAnswer(status int, body any) (*answer, error) {
	b, err := rest.PlainJSON(body)
	return &answer{status, http.Header{"Content-Type": {"application/json"}}, b}, err
}

// finish ends a request whose mutation has been carried out, or has failed. The leader and the applied index may have
// changed in the meantime. The index must be one at which the mutation is done, so that a read with this min_index
// sees it on any replica.
func (s *Server) finish(w http.ResponseWriter, a *answer, err error) error {
	s.SetPlace(w.Header())
	if err == nil {
		maps.Copy(w.Header(), a.header)
		s.Write(w, a.status, a.header.Get("Content-Type"), a.body)
	}
	return err
}

// mutating returns the handler for a route's requests from clients.
func (s *Server) mutating(rt Route) rest.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		return s.readMutation(w, r, rt, "", func(m *Mutation, body []byte) error {
			a, err := s.carryOut(r, rt, m, body)
			return s.finish(w, a, err)
		})
	}
}

// readMutation reads and validates a request, and calls f with the mutation.
func (s *Server) readMutation(w http.ResponseWriter, r *http.Request, rt Route,
	eventID string, f func(m *Mutation, body []byte) error) error {
	q := rest.QueryOf(r)
	t := Terms{Wait: true, EventID: eventID, vars: varsOf(r)}
	if slices.Contains(rt.Params, "wait") {
		t.Wait = q.Boolean("wait", true)
	}
	t.Timeout = q.Timeout()
	if err := q.Err(); err != nil {
		return err
	}
	return s.WithBody(w, r, func(body []byte) error {
		if err := rest.ContentType(r, body); err != nil {
			return err
		}
		m, err := rt.mutation(t, body)
		if err != nil {
			return err
		}
		return f(m, body)
	})
}

// mutation makes a route's mutation from a body.
func (rt Route) mutation(t Terms, body []byte) (*Mutation, error) {
	vs, err := rt.Body.Parse(body)
	if err != nil {
		return nil, err
	}
	m, err := rt.Mutate(t, vs)
	if err == nil {
		m.hold = cmp.Or(t.Timeout, DefaultHold)
	}
	return m, err
}

// Pauses between two looks for a leader.
const (
	lookFirst = 5 * time.Millisecond
	lookMost  = 50 * time.Millisecond
)

// carryOut has the leader carry out a mutation. It tries again after a change of leader if
// no leader has seen the mutation, or if its outcome is unknown and repeating it is safe.
// It ends when the client disconnects, when the mutation's time is over, or when there has
// been no leader for the length of the hold.
func (s *Server) carryOut(r *http.Request, rt Route, m *Mutation, body []byte) (*answer, error) {
	t := &attempts{server: s, request: r, route: rt, mutation: m, body: body, deadline: time.Now().Add(m.Longest)}
	leaderBy := time.Now().Add(m.hold)
	for range backoff.Between(r.Context(), lookFirst, lookMost) {
		answer, verdict, err := t.attempt(r.Context())
		if verdict == rest.Final {
			return answer, err
		}
		now := time.Now()
		if verdict == rest.MaybeDone {
			t.lost = err
			if leaderBy = now.Add(m.hold); errors.Is(err, errLeaderless) {
				leaderBy = now
			}
		}
		switch {
		case r.Context().Err() != nil:
		case t.lost != nil && !now.Before(t.deadline):
			return t.unclear(rest.CodeTimeout, fmt.Sprintf("has an unknown outcome after %s (%v)", m.Longest, t.lost))
		case t.lost != nil && (!m.Repeats || !now.Before(leaderBy)):
			return t.unclear(rest.CodeUnknownOutcome,
				fmt.Sprintf("may have completed, but the response was lost (%v)", t.lost))
		case errors.Is(err, cluster.ErrStopped) && !now.Before(leaderBy):
			return nil, err
		case !now.Before(leaderBy):
			return nil, rest.Problemf(rest.CodeNoLeader, "%s was not started: there was no leader for %s (%v)",
				m.What, m.hold, err)
		}
	}
	return t.cutShort(r.Context().Err())
}

// attempts is a mutation in progress, with all its attempts.
type attempts struct {
	server   *Server
	request  *http.Request
	route    Route
	mutation *Mutation
	body     []byte
	owned    bool // body is our own copy
	deadline time.Time
	lost     error // why the outcome of an earlier attempt is unknown; nil if nothing has been done
}

// verdict returns what an error means for the mutation. If the leader is too busy for
// another attempt, an earlier one whose answer was lost may still have succeeded.
func (t *attempts) verdict(err error) rest.Verdict {
	if err == nil {
		return rest.Final
	}
	c := t.server.Explain(err).Code
	if c == rest.CodeBusy && t.lost != nil {
		return rest.NotDone
	}
	return rest.Kinds[c].Verdict
}

// attempt carries out the mutation here or has the leader do it. With the verdict final,
// there is an answer or an error for the client.
func (t *attempts) attempt(ctx context.Context) (*answer, rest.Verdict, error) {
	s := t.server
	if s.opts.Node.IsLeader() && s.acts.Enter() {
		defer s.acts.Leave()
		answer, err := s.act(ctx, t.mutation, t.deadline)
		if err == nil {
			return answer, rest.Final, nil
		}
		if answer := t.doneAlready(s.Explain(err).Code); answer != nil {
			return answer, rest.Final, nil
		}
		return nil, t.verdict(err), err
	}
	return t.forward(ctx)
}

// doneAlready returns the answer if a refusal proves that an earlier attempt succeeded.
func (t *attempts) doneAlready(c rest.Code) *answer {
	if t.lost == nil || t.mutation.DoneIf == "" || c != t.mutation.DoneIf {
		return nil
	}
	a, _ := jsonAnswer(http.StatusOK, t.mutation.Done)
	return a
}

// act carries out a mutation on this replica, which leads as far as it knows.
func (s *Server) act(ctx context.Context, m *Mutation, deadline time.Time) (*answer, error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	status, body, err := m.Act(ctx)
	switch {
	case err == nil:
		return jsonAnswer(status, body)
	case ctx.Err() == nil:
		return nil, err
	case errors.Is(err, context.DeadlineExceeded):
		return nil, m.open(rest.CodeTimeout, true, fmt.Sprintf("%s is still in progress after %s", m.What, m.Longest))
	case errors.Is(err, context.Canceled) && s.Life.Err() != nil:
		return nil, m.open(rest.CodeUnknownOutcome, true,
			fmt.Sprintf("%s is still in progress and this replica is stopping", m.What))
	}
	return nil, err
}

// open returns an error that leaves the mutation's outcome open.
func (m *Mutation) open(c rest.Code, running bool, detail string) error {
	if m.Open != nil {
		return m.Open(c, running, detail)
	}
	return &rest.Problem{Code: c, Plain: true, Detail: detail + ": check GET /admin/status for the outcome"}
}

// unclear returns the answer if no attempt has produced one: the outcome, if this replica's
// state has it by now, or else an error which says that it is unknown.
func (t *attempts) unclear(c rest.Code, detail string) (*answer, error) {
	m := t.mutation
	if m.Recorded != nil {
		if status, body, known, err := m.Recorded(); known {
			if err != nil {
				return nil, err
			}
			return jsonAnswer(status, body)
		}
	}
	return nil, m.open(c, false, m.What+" "+detail)
}

// cutShort returns the answer if the request's context has ended, because the client has
// disconnected or this replica is stopping.
func (t *attempts) cutShort(err error) (*answer, error) {
	if t.server.Life.Err() != nil && t.lost != nil {
		return t.unclear(rest.CodeUnknownOutcome, "may have completed, but this replica is stopping")
	}
	return nil, err
}

// peerPrefix is the path prefix of mutations on the peer port.
const peerPrefix = "/rest"

// peerPath is where a route's mutations are on the peer port. What the variables are is in a header: names may contain
// anything.
func peerPath(rt Route) string { return peerPrefix + PathVariable.ReplaceAllString(rt.Path, "$1") }

// Headers between replicas.
const (
	// HeaderEventID is the event id of a command. Every attempt has the same one.
	HeaderEventID = "Kvctrl-Event-Id"
	// headerVars has the variables in the path, as the query of a URL.
	headerVars = "Kvctrl-Path-Vars"
	// headerLeft is how many milliseconds the forwarding replica will still wait.
	headerLeft = "Kvctrl-Left-Ms"
)

const (
	// maxAnswer is the largest answer that is read from a leader. It has room for a
	// command's outcome on thousands of workers, with their error messages.
	maxAnswer = 16 << 20
	// answerSlack is how much longer the forwarding replica waits. The leader times out
	// first, and reports what it knows.
	answerSlack = 2 * time.Second
)

// errLeaderless ends an attempt if no answer arrives and there is no leader any more. (If
// a leader is found anew, the transport ends the attempt.)
var errLeaderless = errors.New("the cluster lost its leader")

// forward sends a mutation to the leader and copies its answer, except for the headers that
// describe the replica that the client asked.
func (t *attempts) forward(ctx context.Context) (*answer, rest.Verdict, error) {
	s := t.server
	leader, known := s.opts.Node.Leader()
	if !known || leader.NodeID == s.opts.Node.NodeID() {
		if _, err := s.opts.Node.Read(ctx, cluster.Read{}); errors.Is(err, cluster.ErrStarting) {
			return nil, rest.NotDone, err
		}
		return nil, rest.NotDone, cluster.ErrNoLeader
	}
	count := func(outcome string) { s.forwards.attempts.WithLabelValues(t.route.Path, outcome).Inc() }
	began := time.Now()
	left := time.Until(t.deadline)
	if left <= 0 {
		return nil, rest.NotDone, context.DeadlineExceeded
	}
	ctx, cancel := context.WithDeadline(ctx, t.deadline.Add(answerSlack))
	defer cancel()
	ctx, end := s.whileLed(ctx, t.mutation.hold)
	defer end()
	resp, body, err := t.send(ctx, left)
	verdict := t.verdict(err)
	switch {
	case err == nil:
	case t.request.Context().Err() != nil:
		count("cancelled")
		return nil, rest.MaybeDone, context.Cause(ctx)
	case verdict == rest.NotDone:
		count("unsent")
		return nil, rest.NotDone, err
	default:
		if cause := context.Cause(ctx); cause != nil {
			err = cause
		}
		count("lost")
		return nil, rest.MaybeDone, fmt.Errorf("replica %q: %w", leader.NodeID, err)
	}
	refused, handled := refusalOf(resp, body)
	switch verdict = t.verdict(refused); {
	case !handled || refused.Code == rest.CodeBusy && verdict == rest.NotDone:
		count("unsent")
		return nil, verdict, refused
	case verdict == rest.NotDone:
		count("not_leader")
		return nil, rest.NotDone, fmt.Errorf("replica %q: %w", leader.NodeID, refused)
	case verdict == rest.MaybeDone:
		count("lost")
		return nil, rest.MaybeDone, fmt.Errorf("replica %q: %w", leader.NodeID, refused)
	}
	count("answered")
	s.forwards.seconds.WithLabelValues(t.route.Path).Observe(time.Since(began).Seconds())
	if done := t.doneAlready(refused.Code); done != nil {
		return done, rest.Final, nil
	}
	return copied(resp, body), rest.Final, nil
}

// refusalOf returns the problem in a leader's answer; its code is empty if there is none.
// handled is false if the answer comes from the peer port itself. Then no handler has seen
// the request, whatever the code says.
func refusalOf(resp *http.Response, answer []byte) (p *rest.Problem, handled bool) {
	p = &rest.Problem{Code: rest.Code(resp.Header.Get(rest.HeaderCode)), Detail: resp.Status}
	handled = resp.Header.Get(rest.HeaderNode) != ""
	if p.Code == "" && handled {
		return p, true
	}
	said := problemIn(answer)
	p.Detail = cmp.Or(said.Detail, p.Detail)
	if !handled {
		if p.Code = said.Code; p.Code != rest.CodeBusy {
			p.Code = rest.CodeNotLeader
		}
	}
	return p, handled
}

// problemIn returns what an answer says is wrong, as far as it does.
func problemIn(answer []byte) *rest.Problem {
	var said struct {
		Code   rest.Code
		Detail string
	}
	_ = json.Unmarshal(answer, &said)
	return &rest.Problem{Code: said.Code, Detail: said.Detail}
}

// send sends a mutation once and reads the whole answer.
func (t *attempts) send(ctx context.Context, left time.Duration) (*http.Response, []byte, error) {
	if !t.owned { // net/http may read the body after the call has returned, but the buffer goes back to its pool
		t.body, t.owned = bytes.Clone(t.body), true
	}
	target := "http://leader" + peerPath(t.route)
	if t.request.URL.RawQuery != "" {
		target += "?" + t.request.URL.RawQuery
	}
	req, err := http.NewRequestWithContext(ctx, t.route.Method, target, bytes.NewReader(t.body))
	if err != nil {
		return nil, nil, err
	}
	if typ := t.request.Header.Get("Content-Type"); typ != "" {
		req.Header.Set("Content-Type", typ)
	}
	if t.mutation.EventID != "" {
		req.Header.Set(HeaderEventID, t.mutation.EventID)
	}
	if vars := varsOf(t.request); vars != "" {
		req.Header.Set(headerVars, vars)
	}
	sendCaller(req.Header, t.request)
	req.Header.Set(headerLeft, strconv.FormatInt(max(left.Milliseconds(), 1), 10))
	resp, err := t.server.opts.Node.LeaderTransport().RoundTrip(req)
	switch {
	case errors.Is(err, cluster.ErrUnreachable): // the leader, so for now there is none
		return nil, nil, &rest.Problem{Code: rest.CodeNoLeader, Detail: err.Error()}
	case err != nil:
		return nil, nil, err
	}
	defer resp.Body.Close()
	answer, err := io.ReadAll(io.LimitReader(resp.Body, maxAnswer+1))
	if err == nil && len(answer) > maxAnswer {
		err = fmt.Errorf("the response is larger than %d bytes", maxAnswer)
	}
	return resp, answer, err
}

// copied returns the leader's answer to the client, including the index.
func copied(resp *http.Response, body []byte) *answer {
	header := http.Header{}
	for _, name := range []string{"Content-Type", "Retry-After", "Allow", rest.HeaderIndex, rest.HeaderStaleness} {
		if v := resp.Header.Values(name); len(v) > 0 {
			header[name] = v
		}
	}
	return &answer{resp.StatusCode, header, body}
}

// whileLed returns a context that ends when no leader has been known for the length of the
// hold. This is necessary because a leader that is paused sends nothing, but its
// connections stay open. The caller must call end.
func (s *Server) whileLed(ctx context.Context, hold time.Duration) (_ context.Context, end func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	ended := make(chan struct{})
	// Owner: the caller, through end. It waits for nothing but the clock.
	go func() {
		defer close(ended)
		led := time.Now()
		for range backoff.Between(ctx, lookMost, lookMost) {
			if _, known := s.opts.Node.Leader(); known {
				led = time.Now()
			} else if time.Since(led) > hold {
				cancel(errLeaderless)
			}
		}
	}()
	return ctx, func() { cancel(nil); <-ended }
}

// PeerHandler answers the mutations that other replicas of the cluster forward to this one
// over the peer port, under /rest and the route's path. It never forwards them again: a
// replica that does not lead says so, and the replica that asked looks for the leader
// again.
func (s *Server) PeerHandler() http.Handler {
	m := http.NewServeMux()
	for _, rt := range s.Routes {
		if rt.Mutate != nil {
			m.Handle(rt.Method+" "+peerPath(rt),
				s.Wrap(rest.Asked{Route: rt.Path, Peer: true}, s.forwards.ofPeers(rt.Path), s.forwarded(rt)))
		}
	}
	// Requests that only newer versions know.
	m.Handle("/", s.Wrap(rest.Asked{Route: "other", Peer: true}, s.forwards.ofPeers("other"),
		func(http.ResponseWriter, *http.Request) error {
			return &rest.Problem{Code: rest.CodeNotFound,
				Detail: "the leader runs an older version that does not support this request"}
		}))
	return m
}

// forwarded returns the handler for a route's requests from other replicas.
func (s *Server) forwarded(rt Route) rest.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		if err := permittedByPeer(rt, r); err != nil {
			return err
		}
		// The contexts of the peer port outlive this server.
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		defer context.AfterFunc(s.Life, cancel)()
		return s.readMutation(w, r, rt, r.Header.Get(HeaderEventID), func(m *Mutation, _ []byte) error {
			if !s.opts.Node.IsLeader() || !s.acts.Enter() {
				return cluster.ErrNotLeader
			}
			defer s.acts.Leave()
			a, err := s.act(ctx, m, time.Now().Add(leftOf(r, m.Longest)))
			return s.finish(w, a, err)
		})
	}
}

// varsOf returns the variables in the path of a request, or those that another replica has found there.
func varsOf(r *http.Request) string {
	vars := mux.Vars(r)
	if len(vars) == 0 {
		return r.Header.Get(headerVars)
	}
	q := url.Values{}
	for name, value := range vars {
		q.Set(name, value)
	}
	return q.Encode()
}

// leftOf returns how long the replica that forwarded a request will wait.
func leftOf(r *http.Request, def time.Duration) time.Duration {
	ms, err := strconv.ParseInt(r.Header.Get(headerLeft), 10, 64)
	if err != nil || ms <= 0 || ms > int64(def/time.Millisecond) {
		return def
	}
	return time.Duration(ms) * time.Millisecond
}

// Perform has the leader carry out another route's mutation, for a request that asks for that, too. The body is as the
// other route wants it. What it answers is dropped, unless that is an error.
func (s *Server) Perform(r *http.Request, path string, body []byte) error {
	r = r.Clone(r.Context())
	r.URL.RawQuery = "" // which is for the other request
	rt := s.Routes[slices.IndexFunc(s.Routes, func(rt Route) bool { return rt.Path == path && rt.Mutate != nil })]
	m, err := rt.mutation(Terms{Wait: true}, body)
	if err != nil {
		return err
	}
	a, err := s.carryOut(r, rt, m, body)
	if err != nil || a.status < http.StatusBadRequest {
		return err
	}
	p, more := problemIn(a.body), map[string]json.RawMessage{}
	p.Detail, p.Plain = cmp.Or(p.Detail, string(a.body)), true // the leader has added its advice
	if json.Unmarshal(a.body, &more) == nil {
		maps.DeleteFunc(more, func(name string, _ json.RawMessage) bool {
			return slices.Contains([]string{"detail", "code", "leader"}, name)
		})
		if rest, err := json.Marshal(more); err == nil && len(more) > 0 {
			p.More = json.RawMessage(rest)
		}
	}
	return p
}
