package cli

import (
	"errors"
	"maps"
	"net/http"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file repeats the operations that a change of leader has cut off, if that is safe.

// maxRepeats is how often an operation is repeated under a new ID.
const maxRepeats = 3

// unlessInterrupted qualifies the statement that a repeated operation has done nothing.
const unlessInterrupted = ", unless an attempt that a change of leader interrupted has done so"

// repeatedPost is the outcome of the last attempt of postRepeatable.
type repeatedPost struct {
	operationID    string
	response       []byte
	err            error
	wasInterrupted bool // An earlier attempt may have had the effect, so that this one has found nothing to do.
}

// postRepeatable posts a pin on an engine, an unpin on an engine, or a delete. These are safe to repeat, so one that a
// change of leader has cut off is sent again under a new ID.
func postRepeatable(
	send sendFunc, plane replica.Plane, path string, body map[string]any, newID func() string,
) (result repeatedPost) {
	body = maps.Clone(body)
	for range 1 + maxRepeats {
		result.operationID = newID()
		body["event_id"] = result.operationID
		result.response, result.err = mutateWith(send, plane, http.MethodPost, path, body)
		respErr, _ := errors.AsType[*responseError](lastError(result.err))
		if respErr == nil || !oneOf(respErr.code, string(executor.CauseInterrupted), string(executor.CauseUnsent)) {
			break
		}
		result.wasInterrupted = result.wasInterrupted || respErr.code == string(executor.CauseInterrupted)
	}
	return result
}

// lastError returns the error of the last attempt, if err joins those of several replicas.
func lastError(err error) error {
	for {
		switch wrapper := err.(type) {
		case interface{ Unwrap() []error }:
			causes := wrapper.Unwrap()
			err = causes[len(causes)-1]
		case interface{ Unwrap() error }:
			err = wrapper.Unwrap()
		default:
			return err
		}
	}
}
