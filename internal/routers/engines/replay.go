package engines

import (
	"context"
	"math"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// An engine keeps its latest batches in a ring buffer, and resends them on request through its replay socket.

const (
	// replayTimeout limits one call of replayUntil, including its retries. It allows for a busy machine. Live events
	// queue up at the engine in the meantime.
	replayTimeout = 2 * time.Minute
	// replayFirstMessageTimeout limits the wait for the first message of a replay response.
	replayFirstMessageTimeout = 20 * time.Second
	// replayIdleTimeout limits the wait for each further message of a replay response.
	replayIdleTimeout = time.Second
)

// endOfBuffer is the end sequence number that makes replayUntil apply all batches that the engine has buffered.
const endOfBuffer = math.MaxInt64

// replayUntil applies the missed batches from s.nextSeq up to, but not including, endSeq, as far as the engine still
// buffers them. It does nothing if the engine has no replay socket.
//
// vLLM up to 0.32 drops the messages that its replay socket cannot send at once, often including the end marker.
// replayUntil therefore repeats the request from the first missing batch, for as long as it makes progress.
func (s *stream) replayUntil(ctx context.Context, endSeq int64) {
	if s.replayAddress == "" {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, replayTimeout)
	defer cancel()
	for s.nextSeq < endSeq {
		startSeq := s.nextSeq
		complete, err := s.requestReplay(ctx, endSeq)
		if complete {
			return
		}
		if s.nextSeq == startSeq || ctx.Err() != nil {
			s.log.Warn("cannot replay missed KV events", "address", s.replayAddress, "error", err)
			return
		}
	}
}

// requestReplay sends one replay request, and applies the batches of the response that precede endSeq. complete is
// false if the response skips batches or ends early, so that another request may return more.
//
// A response that starts after s.nextSeq is accepted, because the engine no longer buffers the earlier batches.
func (s *stream) requestReplay(ctx context.Context, endSeq int64) (complete bool, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	conn, err := s.transport.Replay(ctx, s.replayAddress, s.nextSeq)
	if err != nil {
		return false, err
	}
	defer conn.Close()
	idleTimer := time.AfterFunc(replayFirstMessageTimeout, cancel)
	defer idleTimer.Stop()

	isFirstMessage := true
	for s.nextSeq < endSeq {
		frames, err := conn.Receive()
		if err != nil {
			return false, err
		}
		idleTimer.Reset(replayIdleTimeout)
		seq, payload, ok := kvevents.Split(frames)
		switch {
		case !ok:
			return false, errNotKVEvents
		case seq == kvevents.EndOfReplay:
			return endSeq == endOfBuffer, nil
		case seq > s.nextSeq && !isFirstMessage:
			// The engine has dropped messages in the middle of the response.
			return false, nil
		case seq >= endSeq:
			return true, nil
		case seq >= s.nextSeq:
			s.readModelFromTopic(frames)
			s.applyBatch(seq, payload)
		}
		isFirstMessage = false
	}
	return true, nil
}
