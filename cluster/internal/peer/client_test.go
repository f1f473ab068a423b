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

// TestCall_ResponsesAndErrors tests that Call returns the handler's response, and that sentinel errors keep their
// identity and message across the connection.
func TestCall_ResponsesAndErrors(t *testing.T) {
	leader := Leader{NodeID: "n7", URL: "http://n7:9000"}
	handlerErrors := map[string]error{
		"/x/not-leader":  &NotLeaderError{leader},
		"/x/no-leader":   fmt.Errorf("held for 1s: %w", ErrNoLeader),
		"/x/unknown":     fmt.Errorf("%w: %w", ErrUnknownOutcome, ErrNoLeader),
		"/x/stopped":     ErrStopped,
		"/x/quorum":      fmt.Errorf("remove node %q: %w", "n2", ErrQuorum),
		"/x/unreachable": ErrUnreachable,
		"/x/deadline":    context.DeadlineExceeded,
		"/x/other":       errors.New("something else"),
	}
	setup := []func(*Port){
		handle("/x/echo", func(_ context.Context, from Identity, body []byte) ([]byte, error) {
			return fmt.Appendf(nil, "%s of %s says %s", from.NodeID, from.ClusterID, body), nil
		}),
		func(p *Port) {
			p.Handle("/x/large", 1<<20,
				func(_ context.Context, _ Identity, body []byte) ([]byte, error) { return body, nil })
		},
	}
	for path, err := range handlerErrors {
		setup = append(setup, handle(path, func(context.Context, Identity, []byte) ([]byte, error) { return nil, err }))
	}
	server, client := startPort(t, Config{}, "n1", "c", setup...), startPort(t, Config{}, "n2", "c")
	ctx := testContext(t)

	if b, err := client.Call(ctx, server.target(), "/x/echo", []byte("hello")); err != nil ||
		string(b) != "n2 of c says hello" {
		t.Errorf("echo: got %q, %v, want the sender's identity and the body", b, err)
	}
	large := bytes.Repeat([]byte("v"), 1<<20)
	if b, err := client.Call(ctx, server.target(), "/x/large", large); err != nil || !bytes.Equal(b, large) {
		t.Errorf("large body: got %d bytes, %v, want it echoed", len(b), err)
	}
	for _, tt := range []struct {
		path, code      string
		body            []byte
		wantIs, wantNot error
	}{
		{path: "/x/not-leader", code: "not_leader", wantIs: ErrNotLeader},
		{path: "/x/no-leader", code: "no_leader", wantIs: ErrNoLeader},
		{path: "/x/unknown", code: "unknown_outcome", wantIs: ErrUnknownOutcome, wantNot: ErrNoLeader},
		{path: "/x/stopped", code: codeStopping, wantNot: ErrStopped},
		{path: "/x/quorum", code: "quorum", wantIs: ErrQuorum},
		{path: "/x/unreachable", code: "unreachable", wantIs: ErrUnreachable},
		{path: "/x/deadline", code: codeDeadline},
		{path: "/x/other", code: codeError},
		{path: "/x/none", code: codeNoPath},
		{path: "/x/echo", body: make([]byte, MaxBody+1), code: codeBodyLimit},
		{path: "/x/large", body: append(large, 'v'), code: codeBodyLimit},
	} {
		_, err := client.Call(ctx, server.target(), tt.path, tt.body)
		var e *Error
		if !errors.As(err, &e) || e.Code != tt.code || e.Status == http.StatusOK {
			t.Errorf("%s: got %v, want code %q", tt.path, err, tt.code)
			continue
		}
		lacksWanted := tt.wantIs != nil && !errors.Is(err, tt.wantIs)
		hasUnwanted := tt.wantNot != nil && errors.Is(err, tt.wantNot)
		if lacksWanted || hasUnwanted {
			t.Errorf("%s: got %v, want %v and not %v", tt.path, err, tt.wantIs, tt.wantNot)
		}
		if want := handlerErrors[tt.path]; want != nil && e.Detail != want.Error() {
			t.Errorf("%s: got detail %q, want %q", tt.path, e.Detail, want)
		}
	}
	_, err := client.Call(ctx, server.target(), "/x/not-leader", nil)
	var other *NotLeaderError
	if !errors.As(err, &other) || other.Leader != leader {
		t.Errorf("got %v, want a NotLeaderError that names n7", err)
	}
}

// TestError_Encoding tests that another replica's error is relayed unchanged, that a response without JSON is
// preserved, and that the codes on the wire stay compatible with earlier releases.
func TestError_Encoding(t *testing.T) {
	tea := decodeError(418, []byte(`{"code":"tea","detail":"pot"}`))
	if status, b := encodeError(fmt.Errorf("asked: %w", tea)); status != 418 || b.Code != "tea" {
		t.Errorf("relayed error: got %d %+v, want 418 with code tea", status, b)
	}
	if e := decodeError(502, []byte("<html>")); e.Status != 502 || !strings.Contains(e.Detail, "<html>") ||
		e.Unwrap() != nil {
		t.Errorf("HTML response: got %+v, want status 502, the body, and no sentinel", e)
	}
	want := "500 unknown_outcome, 421 not_leader, 503 no_leader, 503 stopping, 503 busy, 503 forming, 413 too_large, " +
		"422 invalid, 503 stale, 409 not_voter, 404 unknown_node, 409 quorum, 409 conflict, 409 unreachable, 410 " +
		"removed"
	var got []string
	for _, e := range wireErrors {
		got = append(got, fmt.Sprint(e.status, " ", e.code))
	}
	if got := strings.Join(got, ", "); got != want {
		t.Errorf("wire errors: got %s\nwant %s", got, want)
	}
}

// TestNotHandled tests that NotHandled reports whether a failed request should be retried at the next leader, and
// whether its outcome is known.
func TestNotHandled(t *testing.T) {
	roundTrip := func(err error) error {
		status, b := encodeError(err)
		return decodeError(status, marshal(b))
	}
	for _, tt := range []struct {
		err                  error
		wantRetry, wantKnown bool
	}{
		// The request was not executed, and another attempt may succeed.
		{err: fmt.Errorf("%w: no route", ErrUnreachable), wantRetry: true, wantKnown: true},
		{err: roundTrip(&NotLeaderError{}), wantRetry: true, wantKnown: true},
		{err: roundTrip(ErrNoLeader), wantRetry: true, wantKnown: true},
		{err: roundTrip(ErrStopped), wantRetry: true, wantKnown: true},
		{err: roundTrip(context.Canceled), wantRetry: true, wantKnown: true},
		{err: &Error{Code: codeCluster}, wantRetry: true, wantKnown: true},

		// The leader has rejected the request.
		{err: roundTrip(ErrInvalid), wantKnown: true},
		{err: roundTrip(ErrTooLarge), wantKnown: true},
		{err: roundTrip(ErrBusy), wantKnown: true},

		// The request may have been executed.
		{err: errors.New("connection reset")},
		{err: roundTrip(fmt.Errorf("%w: %w", ErrUnknownOutcome, ErrStopped))},
		{err: roundTrip(errors.New("something new"))},
		{err: decodeError(500, []byte("?"))},
	} {
		if retry, known := NotHandled(tt.err); retry != tt.wantRetry || known != tt.wantKnown {
			t.Errorf("NotHandled(%v): got %t, %t, want %t, %t", tt.err, retry, known, tt.wantRetry, tt.wantKnown)
		}
	}
}

// TestCall_Unreachable tests that Call returns ErrUnreachable, which means that nothing was sent, if the target is down
// or has another identity.
func TestCall_Unreachable(t *testing.T) {
	server, client := startPort(t, Config{}, "n1", "c"), startPort(t, Config{}, "n2", "c")
	other, closed := startPort(t, Config{}, "n3", "other"), startPort(t, Config{}, "n4", "c")
	closed.Close()
	for _, tt := range []struct {
		name string
		to   Target
		code string
	}{
		{"closed port", closed.target(), ""},
		{"another node at the address", Target{"n9", server.target().Addr}, WrongNode},
		{"another cluster", other.target(), WrongCluster},
		{"no address", Target{"n1", "nonsense"}, ""},
	} {
		_, err := client.Call(testContext(t), tt.to, "/x", nil)
		var refused *Rejection
		hasCode := errors.As(err, &refused) && refused.Code == tt.code
		lacksCode := tt.code != "" && !hasCode
		if !errors.Is(err, ErrUnreachable) || lacksCode {
			t.Errorf("%s: got %v, want ErrUnreachable and code %q", tt.name, err, tt.code)
		}
	}
	// A target without an ID accepts any node, despite the earlier refusal at the same address.
	_, err := client.Call(testContext(t), Target{"", server.target().Addr}, "/x", nil)
	if err == nil || errors.Is(err, ErrUnreachable) {
		t.Errorf("target without an ID: got %v, want an error for the unknown path", err)
	}
}

// TestTarget_Host tests that a target survives its encoding as an HTTP host name unchanged. Otherwise a join could
// succeed with an address that Raft cannot dial.
func TestTarget_Host(t *testing.T) {
	for _, to := range []Target{{"n1", "a:9400"}, {"", "[::1]:9400"}, {"n1", "a:9400\x00"}, {"n1", "a\x00b:9400"}} {
		for _, cluster := range []string{"", "c"} {
			if got := targetOf(to.host(cluster)); got != to {
				t.Errorf("%q in cluster %q: got %q, want it unchanged", to, cluster, got)
			}
		}
	}
}

// TestError_JSONIsStable tests that the JSON form of Error, which is public as cluster.PeerError, does not change with
// the wire format.
func TestError_JSONIsStable(t *testing.T) {
	got := string(marshal(decodeError(421, []byte(`{"code":"not_leader","detail":"no","leader":{"node_id":"n1"}}`))))
	if want := `{"Status":421,"Code":"not_leader","Detail":"no"}`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
