package relay

import (
	"bufio"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/contentcoding"
)

const (
	// maxEventsBytes limits the body of POST /events, as the replicas do.
	maxEventsBytes = 256 << 20
	// bodyReadTimeout limits the time that a client may take to send that body.
	bodyReadTimeout = time.Minute
	// commitWait is how long the response waits for the delivery of events that are only in memory.
	commitWait = time.Second
)

// handleEvents handles POST /events, and responds with 200 once the body is in the spool. If the relay
// rejects a request, the MP server counts the lost events and reports the count with its next batch.
func (r *Relay) handleEvents(w http.ResponseWriter, req *http.Request) {
	// The error is ignored because not every ResponseWriter supports deadlines.
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(bodyReadTimeout))
	if r.Listener != nil {
		// A new connection waits for the next process, while a reused one could be closed just as the server writes.
		w.Header().Set("Connection", "close")
	}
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
	if req.ContentLength > maxEventsBytes {
		r.rejectOversizedEvents(w)
		return
	}
	body := bufio.NewReader(http.MaxBytesReader(w, req.Body, maxEventsBytes))
	if rejectCompressedEvents(w, req, body) {
		return
	}
	entry, err := r.spool.append(body, req.ContentLength, unverifiedSender)
	switch {
	case err == nil:
		if entry.memory != nil {
			r.awaitDelivery(entry.memory)
		}
		r.counters.spooled.Add(1)
		// The response has LMCache's format. The counts are 0 because no event has been applied yet.
		writeJSON(w, http.StatusOK, map[string]any{"applied": 0, "duplicates": 0, "stale": 0, "spooled": true})
	case errors.As(err, new(*http.MaxBytesError)):
		r.rejectOversizedEvents(w)
	case errors.Is(err, errBadBody):
		writeJSON(w, http.StatusBadRequest, errorResponse{Detail: err.Error(), Code: "bad_body"})
	case errors.Is(err, errFull):
		r.counters.rejectedFull.Add(1)
		r.rejectEvents(w, fmt.Errorf("%w: %d bytes (--max-bytes)", err, r.MaxBytes))
	default:
		r.counters.rejectedDiskError.Add(1)
		r.rejectEvents(w, fmt.Errorf("events cannot be written to %s: %w", r.DataDir, err))
	}
}

// rejectCompressedEvents responds with an error if the body is compressed, and reports whether it has. The relay would
// otherwise acknowledge events that no replica can read.
func rejectCompressedEvents(w http.ResponseWriter, req *http.Request, body *bufio.Reader) bool {
	if coding := contentcoding.Of(req); coding != "" {
		w.Header().Set("Accept-Encoding", "identity")
		writeJSON(w, http.StatusUnsupportedMediaType,
			errorResponse{Detail: contentcoding.Unsupported(coding).Error(), Code: "unsupported_encoding"})
		return true
	}
	start, _ := body.Peek(contentcoding.MagicBytes) // http.MaxBytesReader repeats an error on the next read.
	err := contentcoding.CheckPlain(start)
	if err != nil {
		writeJSON(w, http.StatusBadRequest, errorResponse{Detail: "invalid body: " + err.Error(), Code: "bad_body"})
	}
	return err != nil
}

// awaitDelivery waits briefly for the cluster to commit events that a crash would lose. It does not wait behind a
// backlog, because an MP server drops new events in the meantime.
func (r *Relay) awaitDelivery(entry *memoryEntry) {
	r.logLimit.Log(r.Logger.Warn, "disk", "cannot write cache events to disk; delivering them from memory",
		"error", entry.diskErr)
	age, _ := r.Backlog()
	select {
	case <-entry.dequeued:
	case <-time.After(commitWait - age):
	}
}

func (r *Relay) rejectOversizedEvents(w http.ResponseWriter) {
	detail := fmt.Sprintf("the body is larger than %d bytes", maxEventsBytes)
	r.logLimit.Log(r.Logger.Warn, "size", "rejected cache events", "error", detail)
	writeJSON(w, http.StatusRequestEntityTooLarge, errorResponse{Detail: detail, Code: "too_large"})
}

// rejectEvents logs that a request's events could not be spooled, and responds with 503.
func (r *Relay) rejectEvents(w http.ResponseWriter, err error) {
	r.counters.rejectedAt.Store(new(time.Now()))
	r.Logger.Error("cannot buffer cache events on disk; the events are lost unless the sender retries", "error", err)
	writeUnavailable(w, errorResponse{Detail: err.Error(), Code: "busy"})
}
