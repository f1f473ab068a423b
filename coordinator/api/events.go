package api

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/encoding/contentcoding"
)

const (
	// maxEventsBodyBytes limits the body of POST /events. LMCache sends all events since its previous request without
	// any limit, and 20,000 chunks with their token IDs take 40 MB.
	maxEventsBodyBytes = 256 << 20

	// largeEventsBodyBytes is the body size from which decoding occupies a core for more than a few milliseconds.
	largeEventsBodyBytes = 1 << 20

	// eventsCommitTimeout is how long POST /events waits for its batches to be committed. After the timeout, the
	// response reports them as queued. LMCache's client gives up after 2 s and never retries.
	eventsCommitTimeout = 1500 * time.Millisecond

	// eventsApplyTimeout is how long POST /events waits for this replica to apply the committed batches, so that the
	// next read sees them. The timeout is short, because a lagging replica must not stall MP servers.
	eventsApplyTimeout = 100 * time.Millisecond
)

// eventRoutes returns the route to which MP servers report cache events.
func (s *Server) eventRoutes() []replica.Route {
	return []replica.Route{
		{
			Method:   "POST",
			Path:     "/events",
			Fleet:    true,
			Handle:   s.handleEvents,
			Body:     bodyEvents,
			Response: "Taken",
			Errors:   []int{400, 404, 413, 422, 503},
			Summary:  "Report cache events from MP servers",
		},
	}
}

// bodyEvents documents the body of POST /events. wire.ReadEvents parses and validates the body.
var bodyEvents = rest.Schema{
	{Name: "batches", Kind: rest.KindAny, Doc: "LMCache's CacheEventBatch objects, in order.",
		Shape: map[string]any{"type": "array", "items": replica.SchemaRef("EventBatch")}},
}

// eventsResponse is the response of POST /events. It counts the request's batches by result.
type eventsResponse struct {
	Applied    int `json:"applied"`
	Duplicates int `json:"duplicates"`
	Stale      int `json:"stale"`
	// Queued counts the batches that this replica's outbox has accepted but not committed yet.
	Queued int `json:"queued,omitempty"`
	// Rejected counts the batches that exceeded a limit of the state, and Limit describes the first such limit.
	Rejected int    `json:"refused,omitempty"`
	Limit    string `json:"limit,omitempty"`
}

// handleEvents handles POST /events. A 200 response means that each batch is committed or queued in the outbox. The
// handler accepts batches even without a leader, because LMCache does not retry and a rejection would lose them.
//
// A sender that retries, such as the relay, sets rest.HeaderCommit. It then gets 200 only for committed batches.
func (s *Server) handleEvents(w http.ResponseWriter, r *http.Request) error {
	if s.opts.Kafka != nil {
		return errEventsComeFromKafka
	}
	var batches []directory.Batch
	var receivedAt time.Time // The sender's timeout starts when it has sent the body.
	err := s.WithCompressibleBody(w, r, s.maxEventsBytes(), func(body []byte, isCompressed bool) (err error) {
		receivedAt = time.Now()
		batches, err = s.decodeEvents(r, body, isCompressed)
		return err
	})
	if err != nil {
		return err
	}
	s.recordArrivals(batches)

	mustCommit := r.Header.Get(rest.HeaderCommit) != ""
	deadline := receivedAt.Add(eventsCommitTimeout)
	enqueue := s.opts.Outbox.Put
	switch {
	case mustCommit:
		if err := s.CheckNotPartitioned(); err != nil {
			return err // The sender is a relay, which retries at another replica.
		}
		// Wait longer, because an early error would only make the sender repeat the whole request.
		deadline = time.Now().Add(replica.DefaultHold)
		enqueue = s.opts.Outbox.Try
	case s.opts.Outbox.Stats().Waiting >= eventsCommitTimeout:
		// The log is stalled. Respond at once, because LMCache drops new events while it waits for a response.
		deadline = receivedAt
	}
	ctx, cancel := context.WithDeadline(r.Context(), deadline)
	defer cancel()
	result, err := enqueue(ctx, batches)
	s.observeEventCommit(receivedAt, err)
	switch {
	case errors.Is(err, outbox.ErrFull):
		return &rest.Problem{Code: rest.CodeBusy, Detail: err.Error()}
	case errors.Is(err, outbox.ErrClosed):
		return &rest.Problem{Code: rest.CodeStopping, Detail: err.Error()}
	case errors.Is(err, outbox.ErrQueued) && mustCommit:
		return &rest.Problem{Code: rest.CodeUnknownOutcome, Plain: true,
			Detail: err.Error() + ": retry the request; it is idempotent"}
	case err != nil && !errors.Is(err, outbox.ErrQueued):
		return err
	}

	applyCtx, cancelApply := context.WithTimeout(ctx, eventsApplyTimeout)
	defer cancelApply()
	s.awaitApplied(applyCtx, w, result.Index)
	response := countBatchResults(result.Verdicts)
	response.Limit = s.firstExceededLimit(batches, result.Verdicts)
	return s.WriteJSON(w, http.StatusOK, response)
}

func (s *Server) maxEventsBytes() int64 { return max(maxEventsBodyBytes, s.MaxBody) }

// decodeEvents expands and parses the body of POST /events. A large body first waits for one of s.largeDecodeSlots, so
// that decoding never occupies all cores and delays heartbeats.
func (s *Server) decodeEvents(r *http.Request, body []byte, isCompressed bool) (batches []directory.Batch, err error) {
	size := int64(len(body))
	if isCompressed {
		size = contentcoding.DeclaredSize(body)
	}
	if size < 0 || size >= largeEventsBodyBytes {
		select {
		case s.largeDecodeSlots <- struct{}{}:
			defer func() { <-s.largeDecodeSlots }()
		case <-r.Context().Done():
			return nil, r.Context().Err()
		}
	}
	parse := func(body []byte) (err error) {
		if err = rest.ContentType(r, body); err == nil {
			batches, err = wire.ReadEvents(body, s.opts.Outbox.TokenIDFilter())
		}
		return err
	}
	if isCompressed {
		err = s.WithExpandedBody(body, s.maxEventsBytes(), parse)
	} else {
		err = parse(body)
	}
	return batches, err
}

// countBatchResults builds the response of POST /events from the result of each batch.
func countBatchResults(results []directory.Verdict) (response eventsResponse) {
	for _, result := range results {
		switch result {
		case directory.Applied:
			response.Applied++
		case directory.Duplicate, directory.Late, directory.Learned:
			response.Duplicates++
		case 0: // The batch has no result yet.
			response.Queued++
		case directory.Rejected:
			response.Rejected++
		default:
			response.Stale++
		}
	}
	return response
}

// recordArrivals records the arrival time of each MP server's last batch. If the server is registered, the batch also
// counts as a heartbeat.
func (s *Server) recordArrivals(batches []directory.Batch) {
	now := s.opts.Now()
	for i := range batches {
		batch := &batches[i]
		if i+1 < len(batches) && batches[i+1].Instance == batch.Instance {
			continue // A later batch of the same server follows.
		}
		s.arrivals.record(batch, now)
		if server, registered := s.opts.Directory.Server(batch.Instance); registered {
			s.opts.RecordHeartbeat(batch.Instance, server.RegistrationID)
		}
	}
}
