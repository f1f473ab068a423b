package peer

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
)

// The errors that travel between replicas. If an error matches two of them, the first one is sent.
// Package cluster offers them under the same names, and describes them there.
var (
	ErrUnknownOutcome = wireError(500, "unknown_outcome", "the entry may or may not be committed")
	ErrNotLeader      = wireError(421, "not_leader", "this replica is not the leader")
	ErrNoLeader       = wireError(503, "no_leader", "this replica knows of no leader")
	ErrStopped        = wireError(503, codeStopping, "this replica is stopped")
	ErrBusy           = wireError(503, "busy", "the log is busy; the entry was not proposed")
	ErrForming        = wireError(503, "forming", "this node is not in a cluster yet")
	ErrTooLarge       = wireError(413, "too_large", "entry too large")
	ErrInvalid        = wireError(422, "invalid", "the entry cannot be applied and was not proposed")
	ErrStale          = wireError(503, "stale", "the replica's state is too stale")
	ErrNotVoter       = wireError(409, "not_voter", "not a voting member")
	ErrUnknownNode    = wireError(404, "unknown_node", "no such node in the cluster")
	ErrQuorum         = wireError(409, "quorum", "the cluster would lose its quorum")
	ErrConflict       = wireError(409, "conflict", "in use by another node")
	ErrUnreachable    = wireError(409, "unreachable", "replica cannot be reached")
	ErrRemoved        = wireError(410, "removed", "this node was removed from its cluster")
)

// ErrOptions marks an invalid option, such as an unusable TLS file.
var ErrOptions = errors.New("cluster options")

// codedError is an error that another replica recognizes by its code.
type codedError struct {
	error
	status int
	code   string
}

var wireErrors []codedError

func wireError(status int, code, text string) error {
	err := errors.New(text)
	wireErrors = append(wireErrors, codedError{err, status, code})
	return err
}

// Errorf returns an error that matches the sentinel is but has its own text, for cases
// in which the sentinel's general text would mislead.
func Errorf(is error, format string, args ...any) error {
	return &messageError{sentinel: is, message: fmt.Errorf(format, args...)}
}

// messageError is the error of Errorf. It has the text of message and matches sentinel.
type messageError struct{ sentinel, message error }

func (e *messageError) Error() string { return e.message.Error() }

func (e *messageError) Unwrap() []error { return []error{e.sentinel, e.message} }

// Unknown wraps cause in an ErrUnknownOutcome.
func Unknown(cause error) error {
	if errors.Is(cause, ErrUnknownOutcome) {
		return cause
	}
	return fmt.Errorf("%w: %w", ErrUnknownOutcome, cause)
}

// Error codes that the port itself sends, as opposed to its handlers.
const (
	codeStopping  = "stopping"
	codeDeadline  = "deadline"
	codeError     = "error"
	codeNoPath    = "no_such_path"
	codeCluster   = "other_cluster"
	codeBodyLimit = "body_too_large"
	codeBody      = "body_unreadable"
)

// Leader identifies the replica that leads.
type Leader struct {
	NodeID string `json:"node_id"`
	URL    string `json:"url"` // empty if unknown
}

// NotLeaderError names the replica that leads instead.
type NotLeaderError struct{ Leader Leader }

func (e *NotLeaderError) Error() string {
	if e.Leader.URL == "" {
		return fmt.Sprintf("%v; the leader is %q", ErrNotLeader, e.Leader.NodeID)
	}
	return fmt.Sprintf("%v; the leader is %q at %s", ErrNotLeader, e.Leader.NodeID, e.Leader.URL)
}

// Is makes errors.Is(err, ErrNotLeader) hold.
func (e *NotLeaderError) Is(target error) bool { return target == ErrNotLeader }

// Error is an error that another replica returned. errors.Is finds the sentinel that
// the other replica returned, except ErrStopped, because the other replica's stopping
// says nothing about this one.
type Error struct {
	Status int    // HTTP status
	Code   string // machine-readable error code
	Detail string // human-readable message

	cause error // the sentinel, or *NotLeaderError; nil if the code is unknown here
}

func (e *Error) Error() string { return e.Detail }

func (e *Error) Unwrap() error { return e.cause }

// errorBody is the JSON form of an error.
type errorBody struct {
	Code   string  `json:"code"`
	Detail string  `json:"detail"`
	Leader *Leader `json:"leader,omitempty"` // with not_leader
}

// encodeError returns the status and the JSON form of an error.
func encodeError(err error) (status int, b errorBody) {
	// The port's own, or from a third replica, to which the request was forwarded.
	if already, ok := errors.AsType[*Error](err); ok && already.cause == nil {
		return already.Status, errorBody{Code: already.Code, Detail: err.Error()}
	}
	b.Detail = err.Error()
	for _, e := range wireErrors {
		if errors.Is(err, e.error) {
			if other, ok := errors.AsType[*NotLeaderError](err); ok && e.error == ErrNotLeader {
				b.Leader = &other.Leader
			}
			b.Code = e.code
			return e.status, b
		}
	}
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled) {
		b.Code = codeDeadline
		return http.StatusGatewayTimeout, b
	}
	b.Code = codeError
	return http.StatusInternalServerError, b
}

// decodeError decodes a response other than 200. If it is not one of our errors (but
// a handler's own response), it keeps its status and text.
func decodeError(status int, body []byte) *Error {
	var b errorBody
	err := json.Unmarshal(body, &b)
	if err != nil || b.Detail == "" {
		const most = 512
		return &Error{Status: status, Code: codeError,
			Detail: fmt.Sprintf("response with status %d: %.*q", status, most, body)}
	}
	e := &Error{Status: status, Code: b.Code, Detail: b.Detail}
	for _, known := range wireErrors {
		switch {
		case known.code != b.Code || b.Code == codeStopping:
		case known.error == ErrNotLeader && b.Leader != nil:
			e.cause = &NotLeaderError{*b.Leader}
		default:
			e.cause = known.error
		}
	}
	return e
}

// NotHandled classifies the error of a call. known is true if the error proves that the other replica did not execute
// the request. retryable is true if, in addition, the cause was a leader change or a connection failure, so that
// another attempt may succeed.
func NotHandled(err error) (retryable, known bool) {
	if errors.Is(err, ErrUnknownOutcome) {
		return false, false
	}
	e, ok := errors.AsType[*Error](err)
	if !ok {
		unsent := errors.Is(err, ErrUnreachable)
		return unsent, unsent
	}
	switch e.Code {
	case codeStopping, codeDeadline: // a context's error that is not wrapped proves that nothing was proposed
		return true, true
	case codeCluster:
		// The connection is older than this node's membership, and is closed now; or the leader has
		// lost its disk, and another node will lead.
		return true, true
	case codeNoPath, codeBodyLimit, codeBody:
		return false, true
	}
	switch {
	case errors.Is(err, ErrNotLeader), errors.Is(err, ErrNoLeader):
		return true, true
	case errors.Is(err, ErrTooLarge), errors.Is(err, ErrInvalid), errors.Is(err, ErrBusy):
		return false, true
	}
	return false, false
}
