package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/syncutil/warmpool"
	"github.com/kvctrl/kvctrl/internal/telemetry/limits"
)

// Dialer sends requests to workers. LMCache's in-process workers answer on a ZMQ REP
// socket. Its next generation takes commands over HTTP, which can use the same interface.
type Dialer interface {
	// Ask sends one request to a worker and waits for the reply until ctx ends.
	//
	// At most once: Ask never sends a request twice, and a request that was not sent when
	// Ask returns is never sent later.
	//
	// Errors: errUnreachable proves that the worker did not get the request. After any
	// other error it may have.
	//
	// Concurrency: may be called from any number of goroutines.
	Ask(ctx context.Context, addr string, request []byte) ([]byte, error)
}

// restartPollInterval is how often a request checks whether its worker has restarted.
const restartPollInterval = 500 * time.Millisecond

var errRestarted = errors.New("the worker has restarted")

// ask is like Dialer.Ask, but takes a function that appends the request to a buffer. With the default dialer, a long
// request then needs memory only while it is being sent, and not while the worker connects or executes it.
//
// It returns errRestarted if another process replaces the worker, so that the queue does not wait for the old one.
func (e *Executor) ask(ctx context.Context, w process, appendRequest func([]byte) []byte) (reply []byte, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var watch func()
	watch = func() {
		if now, ok := e.opts.Registry().Worker(w.WorkerRef); ok && processOf(now) != w {
			cancel(errRestarted)
		} else if ctx.Err() == nil {
			time.AfterFunc(restartPollInterval, watch)
		}
	}
	defer time.AfterFunc(restartPollInterval, watch).Stop()

	if e.opts.Dialer != nil {
		reply, err = e.opts.Dialer.Ask(ctx, w.addr, appendRequest(nil))
	} else {
		reply, err = e.zmq.ask(ctx, w.addr, appendRequest)
	}
	if err != nil && !errors.Is(err, errUnreachable) && errors.Is(context.Cause(ctx), errRestarted) {
		return nil, errRestarted
	}
	return reply, err
}

// errUnreachable is returned by Dialer.Ask, together with the reason, if there was no
// connection on which to send.
var errUnreachable = errors.New("no connection")

func unreachable(cause error) error { return fmt.Errorf("%w: %w", errUnreachable, cause) }

const (
	// connectTimeout limits the wait for a connection. A worker that is alive but busy still
	// accepts one, because libzmq handles its socket on a separate thread.
	connectTimeout = 5 * time.Second
	// maxReply limits a worker's answer, which is a few numbers or an error text.
	maxReply = 1 << 20
)

// zmqDialer sends requests from a REQ socket to a worker's REP socket, with a new socket
// for each request. LMCache keeps one REQ socket for a worker's lifetime. One lost answer
// blocks that socket for good, and its unsent requests are delivered to whichever process
// appears at the address later. A new socket avoids both: it queues nothing without a
// connection (IMMEDIATE) and drops unsent requests when it closes (LINGER 0). It costs a
// local connection, about 0.2 ms.
//
// Before an address is given to libzmq, a plain TCP connection to it is opened and
// closed. By itself, libzmq resolves host names in the single thread that serves all
// sockets, keeps trying an address that refuses connections, never reports the reason,
// and takes port 70000 for 4464.
type zmqDialer struct {
	sockets  chan struct{} // a semaphore; see socketLimit
	requests warmpool.Pool[[]byte]
}

func newZMQDialer() *zmqDialer { return &zmqDialer{sockets: make(chan struct{}, socketLimit())} }

func (d *zmqDialer) limitUsage() limits.Usage {
	requests := limits.Group{Effect: "commands and health checks wait for a socket",
		Advice: "restart the engines that hang, or raise the limit on open files"}
	return requests.Usage("worker_sockets", "requests to workers", int64(len(d.sockets)), int64(cap(d.sockets)))
}

// Ask implements Dialer.
func (d *zmqDialer) Ask(ctx context.Context, addr string, request []byte) ([]byte, error) {
	return d.ask(ctx, addr, func(dst []byte) []byte { return append(dst, request...) })
}

func (d *zmqDialer) ask(ctx context.Context, addr string, appendRequest func([]byte) []byte) (reply []byte, err error) {
	select {
	case d.sockets <- struct{}{}:
		defer func() { <-d.sockets }()
	case <-ctx.Done():
		return nil, unreachable(fmt.Errorf("%d other requests were in progress until the deadline", cap(d.sockets)))
	}
	connecting, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	endpoint, err := probe(connecting, addr)
	if err != nil {
		return nil, unreachable(err)
	}
	s, err := connect(endpoint)
	if err != nil {
		return nil, unreachable(err)
	}
	defer func() { err = errors.Join(err, s.close()) }()
	if err := s.await(connecting, zmq.POLLOUT); err != nil {
		return nil, unreachable(fmt.Errorf("the port accepts connections but does not speak ZeroMQ: %w", err))
	}
	if err := d.send(ctx, s, appendRequest); err != nil {
		return nil, unreachable(err)
	}
	if err := s.await(ctx, zmq.POLLIN); err != nil {
		return nil, err
	}
	parts, err := s.RecvMessageBytes(zmq.DONTWAIT)
	if err != nil {
		return nil, err
	}
	return parts[0], nil // LMCache's answers have one part; further parts are ignored
}

// send sends a request if this replica still leads and ctx has not ended. It compares the deadline with the clock,
// because in a process that was paused, the deadline's timer may not have fired yet.
func (d *zmqDialer) send(ctx context.Context, s *reqSocket, appendRequest func([]byte) []byte) error {
	request := d.requests.Get()
	*request = appendRequest((*request)[:0])
	defer d.requests.Put(request, cap(*request)) // libzmq makes a copy.
	if err := cmp.Or(confirmLeadership(ctx), ctx.Err()); err != nil {
		return err
	}
	if deadline, ok := ctx.Deadline(); ok && !time.Now().Before(deadline) {
		return context.DeadlineExceeded
	}
	_, err := s.SendBytes(*request, zmq.DONTWAIT)
	return err
}

// probe checks that something listens at host:port, and returns the resolved endpoint for
// libzmq.
func probe(ctx context.Context, addr string) (endpoint string, err error) {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return "", err
	}
	if host == "" { // package net would use this machine
		return "", errors.New("the address has no host")
	}
	var dialer net.Dialer
	conn, err := dialer.DialContext(ctx, "tcp", addr)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	return "tcp://" + conn.RemoteAddr().String(), nil
}
