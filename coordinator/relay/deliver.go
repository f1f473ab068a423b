package relay

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"syscall"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// deliverLoop delivers the spooled bodies one at a time, oldest first. The loop returns when ctx is canceled, or
// when stopping is closed and the spool is empty.
func (r *Relay) deliverLoop(ctx context.Context, stopping <-chan struct{}) {
	for {
		b, ok := r.spool.oldest()
		if ok {
			if !r.deliverWithRetry(ctx, b) {
				return
			}
			continue
		}
		select {
		case <-r.spool.appended:
		case <-stopping:
			if _, ok := r.spool.oldest(); !ok {
				return
			}
		case <-ctx.Done():
			return
		}
	}
}

// maxRejections is the number of 400, 413 or 500 responses after which a body is dead-lettered. One rejection is
// not enough, because that replica may run another version or have a lower size limit.
const maxRejections = 10

// deliverWithRetry sends a spooled body to the replicas in turn, with backoff between rounds, until the body is
// committed or dead-lettered. The result is false if ctx was canceled first.
func (r *Relay) deliverWithRetry(ctx context.Context, entry spoolEntry) bool {
	timeout := minDeliveryTimeout + time.Duration(entry.bytes>>20)*time.Second
	rejections := 0
	outageLogged := false
	for range backoff.Attempts(ctx, minBackoff, maxBackoff) {
		var replica int32
		var err error
		for range r.replicas.urls {
			replica = r.replicas.preferred.Load()
			var status int
			status, err = r.deliverTo(ctx, replica, entry, timeout)
			switch {
			case err == nil:
				r.removeDelivered(entry)
				if outageLogged {
					r.Logger.Info("event delivery resumed", "replica", r.replicas.urls[replica])
				}
				return true
			case ctx.Err() != nil:
				return false
			case status == http.StatusBadRequest, status == http.StatusRequestEntityTooLarge,
				status == http.StatusInternalServerError:
				rejections++
			}
			if status == http.StatusUnprocessableEntity || rejections == maxRejections {
				r.deadLetter(entry, replica, err)
				return true
			}
			r.counters.failedAttempts.Add(1)
			r.Logger.Debug("event delivery to a replica failed", "replica", r.replicas.urls[replica], "error", err)
			r.replicas.preferred.CompareAndSwap(replica, r.replicas.indexAfter(replica, 1))
		}
		if !outageLogged {
			outageLogged = true
			r.Logger.Warn("event delivery failed on all replicas; buffering events on disk",
				"replica", r.replicas.urls[replica], "error", err)
		}
		if errors.Is(err, context.DeadlineExceeded) {
			timeout = max(timeout, min(2*timeout, maxDeliveryTimeout))
		}
	}
	return false
}

// removeDelivered removes a committed entry from the spool and counts the delivery.
func (r *Relay) removeDelivered(entry spoolEntry) {
	if err := r.spool.remove(entry); err != nil {
		r.Logger.Warn("cannot delete delivered cache events from the disk buffer; the events will be sent again",
			"error", err)
	}
	r.counters.delivered.Add(1)
}

// deadLetter moves a permanently rejected entry to the dead-letter directory, and logs and counts the rejection.
func (r *Relay) deadLetter(entry spoolEntry, replica int32, cause error) {
	path, err := r.spool.moveToDeadLetter(entry)
	r.Logger.Error("coordinator permanently rejected cache events; moved the events to a dead-letter file",
		"replica", r.replicas.urls[replica], "file", path, "error", errors.Join(cause, err))
	r.counters.deadLettered.Add(1)
}

// deliverTo sends a spooled body to one replica, and returns a nil error if the events are committed. status is the
// HTTP status, or 0 if there was no response. A corrupted spool file is reported as status 422.
func (r *Relay) deliverTo(
	ctx context.Context, replica int32, entry spoolEntry, timeout time.Duration,
) (status int, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	body, err := r.spool.open(entry)
	if err != nil {
		err = fmt.Errorf("the file cannot be read: %w", err)
		if errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) {
			return 0, err // A shortage of file descriptors is temporary.
		}
		return http.StatusUnprocessableEntity, err
	}
	req := (&http.Request{
		Method:        http.MethodPost,
		URL:           &url.URL{Path: "/events"},
		Header:        http.Header{"Content-Type": {"application/json"}, rest.HeaderCommit: {"required"}},
		ContentLength: -1,
		Body:          body,
	}).WithContext(ctx)
	r.replicas.apiKey.addTo(req.Header)
	resp, err := r.replicas.send(replica, req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(io.LimitReader(resp.Body, 64<<10))
	if resp.StatusCode/100 == 2 {
		return resp.StatusCode, nil
	}
	rejection := fmt.Errorf("%d %s: %s", resp.StatusCode, http.StatusText(resp.StatusCode), redactError(text))
	return resp.StatusCode, errors.Join(rejection, err)
}

// redactError returns the part of an error response that is safe to log, truncated to 1 KiB. Validation errors are
// reduced to their location and message, because they also echo the input, with its salts and token IDs.
func redactError(responseBody []byte) string {
	var response struct{ Detail json.RawMessage }
	if json.Unmarshal(responseBody, &response) != nil {
		return "invalid response"
	}
	var validationErrors []struct {
		Loc json.RawMessage `json:"loc"`
		Msg string          `json:"msg"`
	}
	text := []byte(response.Detail)
	if json.Unmarshal(text, &validationErrors) == nil {
		text, _ = json.Marshal(validationErrors[:min(len(validationErrors), 10)])
	}
	return string(text[:min(len(text), 1<<10)])
}
