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

// deliver sends what waits, one body after the other, until ctx ends. After stopping is
// closed, it ends when nothing waits.
func (r *Relay) deliver(ctx context.Context, stopping <-chan struct{}) {
	for {
		b, ok := r.spool.oldest()
		if ok {
			if !r.deliverOne(ctx, b) {
				return
			}
			continue
		}
		select {
		case <-r.spool.more:
		case <-stopping:
			if _, ok := r.spool.oldest(); !ok {
				return
			}
		case <-ctx.Done():
			return
		}
	}
}

// blamed is how often replicas may say that something is wrong with a body before that is
// believed: one of them may be of another version, or have a smaller limit.
const blamed = 10

// deliverOne sends a body to one replica after another until it is in the log, or refused for
// good. It returns false if ctx ended first.
func (r *Relay) deliverOne(ctx context.Context, b spooled) bool {
	limit, blames, waits := shortAttempt+time.Duration(b.bytes>>20)*time.Second, 0, false
	for range backoff.Between(ctx, shortPause, longPause) {
		var to int32
		var err error
		for range r.replicas.urls {
			to = r.replicas.best.Load()
			var status int
			status, err = r.attempt(ctx, to, b, limit)
			switch {
			case err == nil:
				if err := r.spool.delivered(b); err != nil {
					r.Logger.Warn("cannot delete delivered cache events from the disk buffer; "+
						"the events will be sent again",
						"error", err)
				}
				r.counts.delivered.Add(1)
				if waits {
					r.Logger.Info("event delivery resumed", "replica", r.replicas.urls[to])
				}
				return true
			case ctx.Err() != nil:
				return false
			case status == http.StatusBadRequest, status == http.StatusRequestEntityTooLarge,
				status == http.StatusInternalServerError:
				blames++
			}
			if status == http.StatusUnprocessableEntity || blames == blamed {
				where, asideErr := r.spool.refused(b)
				r.Logger.Error("coordinator permanently rejected cache events; moved the events to a dead-letter file",
					"replica", r.replicas.urls[to], "file", where, "error", errors.Join(err, asideErr))
				r.counts.refused.Add(1)
				return true
			}
			r.counts.attempts.Add(1)
			r.Logger.Debug("event delivery to a replica failed", "replica", r.replicas.urls[to], "error", err)
			r.replicas.best.CompareAndSwap(to, r.replicas.after(to, 1))
		}
		if !waits {
			waits = true
			r.Logger.Warn("event delivery failed on all replicas; buffering events on disk",
				"replica", r.replicas.urls[to], "error", err)
		}
		if errors.Is(err, context.DeadlineExceeded) {
			limit = max(limit, min(2*limit, longAttempt))
		}
	}
	return false
}

// attempt sends a body to one replica. It returns nil if the log has it, and else the answer's status, if there is one.
func (r *Relay) attempt(ctx context.Context, to int32, b spooled, limit time.Duration) (status int, err error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	body, err := r.spool.read(b)
	if err != nil {
		if status = http.StatusUnprocessableEntity; errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) {
			status = 0 // that passes; else no replica will ever take it
		}
		return status, fmt.Errorf("the file cannot be read: %w", err)
	}
	req := (&http.Request{
		Method: http.MethodPost, URL: &url.URL{Path: "/events"}, ContentLength: -1, Body: body,
		Header: http.Header{"Content-Type": {"application/json"}, rest.HeaderCommit: {"required"}},
	}).WithContext(ctx)
	r.replicas.keys.show(req.Header)
	resp, err := r.replicas.send(to, req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(io.LimitReader(resp.Body, 64<<10))
	if resp.StatusCode/100 == 2 {
		return resp.StatusCode, nil
	}
	refusal := fmt.Errorf("%d %s: %s", resp.StatusCode, http.StatusText(resp.StatusCode), explanation(text))
	return resp.StatusCode, errors.Join(refusal, err)
}

// explanation returns what the log may show of a refusal. Faults repeat the input, with tenants
// and token ids in it.
func explanation(answer []byte) string {
	var said struct{ Detail json.RawMessage }
	if json.Unmarshal(answer, &said) != nil {
		return "invalid response"
	}
	var faults []struct {
		Loc json.RawMessage `json:"loc"`
		Msg string          `json:"msg"`
	}
	text := []byte(said.Detail)
	if json.Unmarshal(text, &faults) == nil {
		text, _ = json.Marshal(faults[:min(len(faults), 10)])
	}
	return string(text[:min(len(text), 1<<10)])
}
