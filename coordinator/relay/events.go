package relay

import (
	"errors"
	"fmt"
	"net/http"
	"time"
)

// bodyReadTimeout limits the time that a client may take to send the body of POST /events.
const bodyReadTimeout = time.Minute

// handleEvents handles POST /events, and responds with 200 once the body is durable in the spool. If the relay
// rejects a request, the MP server counts the lost events and reports the count with its next batch.
func (r *Relay) handleEvents(w http.ResponseWriter, req *http.Request) {
	// The error is ignored because not every ResponseWriter supports deadlines.
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(bodyReadTimeout))
	unverifiedSender := ""
	switch sender, verdict := r.replicas.authorize(req); verdict {
	case unauthorized:
		w.Header().Set("WWW-Authenticate", "Bearer")
		writeJSON(w, http.StatusUnauthorized, errorResponse{Detail: "Invalid or missing API key", Code: "unauthorized"})
		return
	case forbidden:
		writeJSON(w, http.StatusForbidden,
			errorResponse{Detail: "this request requires the role operate", Code: "forbidden"})
		return
	case unverified:
		unverifiedSender = sender.fingerprint()
	}
	isReadError, err := r.spool.append(req.Body, unverifiedSender)
	switch {
	case err == nil:
		r.counters.spooled.Add(1)
		// The response has LMCache's format. The counts are 0 because no event has been applied yet.
		writeJSON(w, http.StatusOK, map[string]any{"applied": 0, "duplicates": 0, "stale": 0, "spooled": true})
	case isReadError:
		writeJSON(w, http.StatusBadRequest,
			errorResponse{Detail: fmt.Sprintf("incomplete request body: %v", err), Code: "bad_body"})
	case errors.Is(err, errFull):
		r.counters.rejectedFull.Add(1)
		r.rejectEvents(w, fmt.Errorf("%w: %d bytes (--max-bytes)", err, r.MaxBytes))
	default:
		r.counters.rejectedDiskError.Add(1)
		r.rejectEvents(w, fmt.Errorf("events cannot be written to %s: %w", r.DataDir, err))
	}
}

// rejectEvents logs that a request's events could not be spooled, and responds with 503.
func (r *Relay) rejectEvents(w http.ResponseWriter, err error) {
	r.counters.rejectedAt.Store(new(time.Now()))
	r.Logger.Error("cannot buffer cache events on disk; the events are lost unless the sender retries", "error", err)
	writeUnavailable(w, errorResponse{Detail: err.Error(), Code: "busy"})
}
