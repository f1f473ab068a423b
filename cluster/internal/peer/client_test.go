package peer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
)

func TestCall_AnswersAndSentinels(t *testing.T) {
	leader := Leader{NodeID: "n7", URL: "http://n7:9000"}
	fails := map[string]error{
		"/x/not-leader":  &NotLeaderError{leader},
		"/x/no-leader":   fmt.Errorf("held for 1s: %w", ErrNoLeader),
		"/x/unknown":     fmt.Errorf("%w: %w", ErrUnknownOutcome, ErrNoLeader),
		"/x/stopped":     ErrStopped,
		"/x/quorum":      fmt.Errorf("remove node %q: %w", "n2", ErrQuorum),
		"/x/unreachable": ErrUnreachable,
		"/x/deadline":    context.DeadlineExceeded,
		"/x/other":       errors.New("something else"),
	}
	answers := []func(*Port){
		at("/x/echo", func(_ context.Context, from Identity, body []byte) ([]byte, error) {
			return fmt.Appendf(nil, "%s of %s says %s", from.NodeID, from.ClusterID, body), nil
		}),
		func(p *Port) {
			p.Handle("/x/large", 1<<20,
				func(_ context.Context, _ Identity, body []byte) ([]byte, error) { return body, nil })
		},
	}
	for path, err := range fails {
		answers = append(answers, at(path, func(context.Context, Identity, []byte) ([]byte, error) { return nil, err }))
	}
	p, q := startPort(t, Config{}, "n1", "c", answers...), startPort(t, Config{}, "n2", "c")
	ctx := ctxFor(t, patience)

	if b, err := q.Call(ctx, p.target(), "/x/echo", []byte("hello")); err != nil || string(b) != "n2 of c says hello" {
		t.Errorf("echo: %q, %v", b, err)
	}
	large := bytes.Repeat([]byte("v"), 1<<20)
	if b, err := q.Call(ctx, p.target(), "/x/large", large); err != nil || !bytes.Equal(b, large) {
		t.Errorf("large: %d bytes, %v", len(b), err)
	}
	for _, c := range []struct {
		path, code string
		body       []byte
		is, not    error
	}{
		{path: "/x/not-leader", code: "not_leader", is: ErrNotLeader},
		{path: "/x/no-leader", code: "no_leader", is: ErrNoLeader},
		{path: "/x/unknown", code: "unknown_outcome", is: ErrUnknownOutcome, not: ErrNoLeader},
		{path: "/x/stopped", code: codeStopping, not: ErrStopped},
		{path: "/x/quorum", code: "quorum", is: ErrQuorum},
		{path: "/x/unreachable", code: "unreachable", is: ErrUnreachable},
		{path: "/x/deadline", code: codeDeadline},
		{path: "/x/other", code: codeError},
		{path: "/x/none", code: codeNoPath},
		{path: "/x/echo", body: make([]byte, MaxBody+1), code: codeBodyLimit},
		{path: "/x/large", body: append(large, 'v'), code: codeBodyLimit},
	} {
		_, err := q.Call(ctx, p.target(), c.path, c.body)
		var e *Error
		if !errors.As(err, &e) || e.Code != c.code || e.Status == http.StatusOK {
			t.Errorf("%s: %v, want code %q", c.path, err, c.code)
			continue
		}
		if c.is != nil && !errors.Is(err, c.is) || c.not != nil && errors.Is(err, c.not) {
			t.Errorf("%s: %v, want %v and not %v", c.path, err, c.is, c.not)
		}
		if want := fails[c.path]; want != nil && e.Detail != want.Error() {
			t.Errorf("%s: %q, want the words %q", c.path, e.Detail, want)
		}
	}
	_, err := q.Call(ctx, p.target(), "/x/not-leader", nil)
	var other *NotLeaderError
	if !errors.As(err, &other) || other.Leader != leader {
		t.Errorf("%v: want the leader named", err)
	}
}

func TestError_Encoding(t *testing.T) {
	// A third replica's answer goes on as it is.
	tea := decodeError(418, []byte(`{"code":"tea","detail":"pot"}`))
	if status, b := encodeError(fmt.Errorf("asked: %w", tea)); status != 418 || b.Code != "tea" {
		t.Errorf("handed on: %d %+v", status, b)
	}
	if e := decodeError(502, []byte("<html>")); e.Status != 502 || !strings.Contains(e.Detail, "<html>") ||
		e.Unwrap() != nil {
		t.Errorf("an answer of somebody else: %+v", e)
	}
	// Older releases know these, and so will newer ones.
	want := "500 unknown_outcome, 421 not_leader, 503 no_leader, 503 stopping, 503 busy, 503 forming, 413 too_large, " +
		"422 invalid, 503 stale, 409 not_voter, 404 unknown_node, 409 quorum, 409 conflict, 409 unreachable, 410 " +
		"removed"
	var got []string
	for _, e := range wireErrors {
		got = append(got, fmt.Sprint(e.status, " ", e.code))
	}
	if got := strings.Join(got, ", "); got != want {
		t.Errorf("errors on the wire: %s\nwant %s", got, want)
	}
}

func TestNotHandled(t *testing.T) {
	travelled := func(err error) error {
		status, b := encodeError(err)
		return decodeError(status, marshal(b))
	}
	for _, c := range []struct {
		err          error
		again, known bool
	}{
		{fmt.Errorf("%w: no route", ErrUnreachable), true, true},
		{errors.New("connection reset"), false, false},
		{travelled(fmt.Errorf("%w: %w", ErrUnknownOutcome, ErrStopped)), false, false},
		{travelled(&NotLeaderError{}), true, true},
		{travelled(ErrNoLeader), true, true},
		{travelled(ErrStopped), true, true},
		{travelled(context.Canceled), true, true},
		{travelled(ErrInvalid), false, true},
		{travelled(ErrTooLarge), false, true},
		{travelled(ErrBusy), false, true},
		{travelled(errors.New("something new")), false, false},
		{decodeError(500, []byte("?")), false, false},
		{&Error{Code: codeCluster}, true, true},
	} {
		if again, known := NotHandled(c.err); again != c.again || known != c.known {
			t.Errorf("%v: %v, %v, want %v, %v", c.err, again, known, c.again, c.known)
		}
	}
}

// What cannot be reached, or is somebody else, has not been told anything.
func TestCall_Unreachable(t *testing.T) {
	p, q := startPort(t, Config{}, "n1", "c"), startPort(t, Config{}, "n2", "c")
	other, gone := startPort(t, Config{}, "n3", "other"), startPort(t, Config{}, "n4", "c")
	gone.Close()
	for _, c := range []struct {
		name string
		to   Target
		code string
	}{
		{"gone", gone.target(), ""},
		{"another node at the address", Target{"n9", p.target().Addr}, wrongNode},
		{"another cluster", other.target(), WrongCluster},
		{"no address", Target{"n1", "nonsense"}, ""},
	} {
		_, err := q.Call(ctxFor(t, patience), c.to, "/x", nil)
		var refused *Refusal
		if !errors.Is(err, ErrUnreachable) || c.code != "" && (!errors.As(err, &refused) || refused.Code != c.code) {
			t.Errorf("%s: %v, want ErrUnreachable and code %q", c.name, err, c.code)
		}
	}
	// A wanted node and whoever is there do not share connections.
	_, err := q.Call(ctxFor(t, patience), Target{"", p.target().Addr}, "/x", nil)
	if err == nil || errors.Is(err, ErrUnreachable) {
		t.Errorf("whoever is there: %v, want that it has no such path", err)
	}
}

// What is dialled is the address as it was given. Otherwise a replica would answer a request to join at an address
// that raft cannot dial.
func TestTarget_Host(t *testing.T) {
	for _, to := range []Target{{"n1", "a:9400"}, {"", "[::1]:9400"}, {"n1", "a:9400\x00"}, {"n1", "a\x00b:9400"}} {
		for _, cluster := range []string{"", "c"} {
			if got := targetOf(to.host(cluster)); got != to {
				t.Errorf("%q in cluster %q is dialled as %q", to, cluster, got)
			}
		}
	}
}

// Programs get an Error as cluster.PeerError, and may write it down. What is sent has another form.
func TestError_JSONOfTheRelease(t *testing.T) {
	got := string(marshal(decodeError(421, []byte(`{"code":"not_leader","detail":"no","leader":{"node_id":"n1"}}`))))
	if want := `{"Status":421,"Code":"not_leader","Detail":"no"}`; got != want {
		t.Errorf("%s, want %s", got, want)
	}
}
