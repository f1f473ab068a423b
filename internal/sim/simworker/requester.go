package simworker

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/lmcache"
)

var errEnded = errors.New("the worker has ended")

// requester has a DEALER socket, and sends one request at a time.
type requester struct {
	zctx    *zmq.Context
	url     string
	timeout time.Duration
	ended   atomic.Bool

	mu   sync.Mutex // held until the answer is there
	sock *zmq.Socket
}

// call sends m and waits for the response. It is safe for concurrent use.
func (r *requester) call(ctx context.Context, m lmcache.Message) (lmcache.Message, error) {
	return r.callWithin(ctx, m, r.timeout)
}

// callWithin is like call, with another timeout.
func (r *requester) callWithin(ctx context.Context, m lmcache.Message, timeout time.Duration) (lmcache.Message, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	answer, err := r.exchange(ctx, m, timeout)
	if err != nil {
		r.closeSocket()
		return nil, fmt.Errorf("ask %s for an answer to %s: %w", r.url, m.Type(), err)
	}
	return lmcache.Decode(answer)
}

func (r *requester) exchange(ctx context.Context, m lmcache.Message, timeout time.Duration) (answer []byte, err error) {
	if r.ended.Load() {
		return nil, errEnded
	}
	if r.sock == nil {
		if r.sock, err = dial(r.zctx, zmq.DEALER, r.url); err != nil {
			return nil, err
		}
	}
	if _, err := r.sock.SendMessage("", lmcache.AppendWith(nil, m, lmcache.Options{SignedKeys: true})); err != nil {
		return nil, err
	}
	for until := time.Now().Add(timeout); ; {
		frames, err := r.sock.RecvMessageBytes(0)
		switch {
		case err == nil:
			return frames[len(frames)-1], nil // LMCache's worker reads the last frame
		case !isRetryable(err):
			return nil, err
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case r.ended.Load():
			return nil, errEnded
		case time.Now().After(until):
			return nil, errors.New("no answer in time")
		}
	}
}

// closeSocket closes the socket, so that a late response is not mistaken for the response to the next request. The
// caller holds mu.
func (r *requester) closeSocket() {
	if r.sock != nil {
		r.sock.Close()
		r.sock = nil
	}
}

// close fails all current and future requests.
func (r *requester) close() {
	r.ended.Store(true)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closeSocket()
}
