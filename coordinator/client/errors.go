package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// Error is a failed request to an MP server.
type Error struct {
	// Failure tells whether the server may have executed the request.
	plan.Failure
	Why string // the error message
}

// Error returns the error message, e.Why.
func (e *Error) Error() string { return e.Why }

// errorf returns an *Error of the given class with a message formatted as by fmt.Sprintf.
func errorf(failure plan.Failure, format string, args ...any) *Error {
	return &Error{Failure: failure, Why: fmt.Sprintf(format, args...)}
}

// IsRejection reports whether err is a server's rejection of a request, and its message contains substring.
func IsRejection(err error, substring string) bool {
	requestErr, ok := errors.AsType[*Error](err)
	return ok && requestErr.Failure == plan.Rejected && strings.Contains(requestErr.Why, substring)
}

// transportError converts the error of a request that got no complete response into an *Error. A failure to connect
// is Unreachable, because nothing was sent. Every other failure is NoResponse. ctx is the request's context.
func transportError(ctx context.Context, err error) error {
	if urlErr, ok := errors.AsType[*url.Error](err); ok {
		err = urlErr.Err // The caller already knows the URL.
	}
	opErr, isOpErr := errors.AsType[*net.OpError](err)
	switch {
	case isOpErr && opErr.Op == "dial":
		return errorf(plan.Unreachable, "no connection, so nothing was sent: %v", err)
	case errors.Is(ctx.Err(), context.Canceled):
		return errorf(plan.NoResponse, "the request was cancelled before the response; the server may still execute it")
	case errors.Is(err, context.DeadlineExceeded):
		return errorf(plan.NoResponse, "the request timed out; the server may still execute it")
	}
	return errorf(plan.NoResponse, "no response: %v; the server may have executed the request", err)
}
