package plan

import (
	"errors"
	"strings"
)

// Failure classifies a failed request to an MP server.
type Failure uint8

const (
	// Unreachable means that the request was not sent.
	Unreachable Failure = iota + 1
	// NoResponse means that no response arrived. The server may have executed the request, or may still do so.
	NoResponse
	// Rejected means that the server responded that it did not execute the request, or only part of it.
	Rejected
	// BadResponse means that the response was invalid.
	BadResponse
)

// Error is a failed request to an MP server.
type Error struct {
	Failure Failure
	// Withheld is true if the delete gate did not send the request, which says nothing about the server's health.
	Withheld bool
	// Paused is true if the gate withheld it because the replicas' states differ.
	Paused  bool
	Message string
}

// Error returns the message.
func (e *Error) Error() string { return e.Message }

// IsPaused reports whether a delete was withheld because the replicas' states differ.
func IsPaused(err error) bool {
	requestErr, ok := errors.AsType[*Error](err)
	return ok && requestErr.Paused
}

// FailureOf returns the Failure of the *Error in err's chain, or 0 if there is none.
func FailureOf(err error) Failure {
	if requestErr, ok := errors.AsType[*Error](err); ok {
		return requestErr.Failure
	}
	return 0
}

// IsRejection reports whether err is a server's rejection of a request, and its message contains substring.
func IsRejection(err error, substring string) bool {
	return FailureOf(err) == Rejected && strings.Contains(err.Error(), substring)
}
