package replica

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// HeaderReplayed marks a response with the result of an earlier request that had the same operation ID.
const HeaderReplayed = "Idempotent-Replayed"

// ReplayWarning returns the warning in the response to a request that reuses an operation ID.
func ReplayWarning(id string) string {
	return fmt.Sprintf("operation %q was not run again, and this is its earlier result; to run it again, use a new "+
		"event ID", id)
}

// claimOperationID decides on the leader whether a request is a replay. Of concurrent requests with a new ID, one gets
// the claim. The others wait until the operation is recorded, which makes them replays, or until the claim is released.
func (s *Server) claimOperationID(ctx context.Context, m *Mutation) (release func(), err error) {
	id := m.operationID
	if id == "" || id == m.EventID { // A generated ID belongs to one request.
		return func() {}, nil
	}
	for range backoff.Attempts(ctx, minLeaderPoll, maxLeaderPoll) {
		_, isTaken := s.claims.LoadOrStore(id, nil)
		_, isRecorded := s.Operation(id)
		isFromOtherRequest := isRecorded && !m.retried
		m.replayed = m.replayed || isFromOtherRequest
		if !isTaken {
			return func() { s.claims.Delete(id) }, nil
		}
		if isRecorded {
			return func() {}, nil
		}
	}
	return nil, ctx.Err()
}

// markReplay marks the result of a replayed mutation, which is either response or err, and returns the marked error.
// A refusal is not a result, and the leader has already marked a forwarded error.
func (s *Server) markReplay(header http.Header, m *Mutation, response *bufferedResponse, err error) error {
	if err == nil {
		if response.status < http.StatusBadRequest {
			header.Set(HeaderReplayed, "true")
			response.body, err = withReplayFields(response.body, m.ReplayWarning)
		}
		return err
	}
	problem := *s.Explain(err)
	operation, isResult := problem.More.(FailedEvent)
	if !isResult {
		return err
	}
	header.Set(HeaderReplayed, "true")
	problem.More = replayedFailure{operation: operation, warning: m.ReplayWarning}
	return &problem
}

// replayedFailure is a FailedEvent with the fields of a replay.
type replayedFailure struct {
	operation FailedEvent
	warning   any
}

// MarshalJSON is part of json.Marshaler.
func (f replayedFailure) MarshalJSON() ([]byte, error) {
	object, err := f.operation.MarshalJSON()
	if err != nil {
		return nil, err
	}
	return withReplayFields(object, f.warning)
}

// withReplayFields adds "replayed": true and a first warning to a JSON object, unless it is already marked. The other
// fields keep their order.
func withReplayFields(object []byte, warning any) ([]byte, error) {
	decoder := json.NewDecoder(bytes.NewReader(object))
	if _, err := decoder.Token(); err != nil {
		return nil, err
	}
	marked := []byte("{")
	var earlier []json.RawMessage
	for decoder.More() {
		name, err := decoder.Token()
		if err != nil {
			return nil, err
		}
		switch name {
		case "replayed":
			return object, nil
		case "warnings":
			err = decoder.Decode(&earlier)
		default:
			var value json.RawMessage
			err = decoder.Decode(&value)
			marked = fmt.Appendf(marked, "%q:%s,", name, value)
		}
		if err != nil {
			return nil, err
		}
	}
	warnings := []any{warning}
	for _, w := range earlier {
		warnings = append(warnings, w)
	}
	list, err := rest.PlainJSON(warnings)
	return fmt.Appendf(marked, `"replayed":true,"warnings":%s}`, list), err
}
