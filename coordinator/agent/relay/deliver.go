package relay

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"syscall"
	"time"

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

// maxRejections is the number of refusals with 400, 413 or 500 after which a body is dead-lettered. One is
// not enough, because that replica may run another version or have a lower size limit.
const maxRejections = 10

// rejectionGrace is how long status 500 and a proxy's 413 do not count as refusals, because their cause may pass.
const rejectionGrace = time.Minute

// deliverWithRetry sends a spooled body to the replicas in turn, with backoff between rounds, until the body is
// committed or dead-lettered. The result is false if ctx was canceled first.
func (r *Relay) deliverWithRetry(ctx context.Context, entry spoolEntry) bool {
	timeout := minDeliveryTimeout + time.Duration(entry.bytes>>20)*time.Second
	rejections := 0
	var graceEnd time.Time
	outageLogged := false
	for range backoff.Attempts(ctx, minBackoff, maxBackoff) {
		list := r.replicas.list.Load()
		var replica *url.URL
		var err error
		for range list.urls {
			index := list.preferred.Load()
			replica = list.urls[index]
			var isHopeless bool
			isHopeless, err = r.deliverTo(ctx, replica, entry, timeout)
			switch status := rejectionStatus(err); {
			case err == nil:
				r.removeDelivered(entry)
				if outageLogged {
					r.Logger.Info("event delivery resumed", "replica", replica.String())
				}
				return true
			case ctx.Err() != nil:
				return false
			case status == http.StatusBadRequest, status == http.StatusRequestEntityTooLarge:
				rejections++
			case status == http.StatusInternalServerError, errors.Is(err, errProxyLimit):
				if graceEnd.IsZero() {
					graceEnd = time.Now().Add(rejectionGrace)
				} else if time.Now().After(graceEnd) {
					rejections++
				}
			}
			if isHopeless || rejections == maxRejections {
				r.deadLetter(entry, replica, err)
				return true
			}
			r.counters.failedAttempts.Add(1)
			r.Logger.Debug("event delivery to a replica failed", "replica", replica.String(), "error", err)
			list.preferred.CompareAndSwap(index, list.indexAfter(index, 1))
		}
		if !outageLogged {
			outageLogged = true
			r.Logger.Warn("event delivery failed on all replicas; buffering events on disk",
				"replica", replica.String(), "error", err)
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
func (r *Relay) deadLetter(entry spoolEntry, replica *url.URL, cause error) {
	path, err := r.spool.moveToDeadLetter(entry)
	r.Logger.Error("coordinator permanently rejected cache events; moved the events to a dead-letter file",
		"replica", replica.String(), "file", path, "error", errors.Join(cause, err))
	r.counters.deadLettered.Add(1)
	r.counters.rejectedAt.Store(new(time.Now()))
}

// deliverTo sends a spooled body to one replica, and returns a nil error if the events are committed. isHopeless is
// true if no other attempt can succeed.
func (r *Relay) deliverTo(
	ctx context.Context, replica *url.URL, entry spoolEntry, timeout time.Duration,
) (isHopeless bool, err error) {
	body, err := entry.open(r.spool.dir)
	if err != nil {
		isTemporary := errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
		return !isTemporary, fmt.Errorf("%w: %w", errUnreadable, err)
	}
	defer body.Close()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, isFinal := r.credentialFor(body.unverifiedSender)
	err = r.post(ctx, replica, c, body)
	if verdictOf(err).isRejection() {
		return r.replicas.confirmRejection(ctx, c) && isFinal, err
	}
	return rejectionStatus(err) == http.StatusUnprocessableEntity || errors.Is(err, errUnreadable), err
}

var errUnreadable = errors.New("the file cannot be read")

// plainPeriod is how long the relay sends uncompressed events after a replica has accepted only those.
const plainPeriod = 30 * time.Second

// post sends a body as it is stored, and once more uncompressed if that is refused. A proxy in front of the
// replicas may reject a compressed body.
func (r *Relay) post(ctx context.Context, replica *url.URL, c credential, body *queuedBody) error {
	send := func(p payload, readErr error) error {
		if readErr != nil {
			return fmt.Errorf("%w: %w", errUnreadable, readErr)
		}
		return r.replicas.postEvents(ctx, replica, c, p)
	}
	if body.isGzip || time.Now().Before(r.plainUntil) {
		return send(r.spool.expand(body))
	}
	compressedErr := send(body.payload())
	if compressedErr == nil && !r.plainUntil.IsZero() {
		r.plainUntil = time.Time{}
		r.Logger.Info("sending compressed events again", "replica", replica.String())
	}
	if !errors.Is(compressedErr, errCompressedRejected) {
		return compressedErr
	}
	if err := send(r.spool.expand(body)); err != nil {
		return err
	}
	if r.plainUntil.IsZero() {
		r.Logger.Info("sending events uncompressed; a proxy may reject compressed requests",
			"replica", replica.String(), "reason", compressedErr)
	}
	r.plainUntil = time.Now().Add(plainPeriod)
	return nil
}
