package executor

import (
	"context"
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"

	zmq "github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/syncutil/warmpool"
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

// ask is like Dialer.Ask, but takes a function that appends the request to a buffer. With the default dialer, a long
// request then needs memory only while it is being sent, and not while the worker connects or executes it.
func (e *Executor) ask(ctx context.Context, addr string, appendRequest func(dst []byte) []byte) ([]byte, error) {
	if e.opts.Dialer != nil {
		return e.opts.Dialer.Ask(ctx, addr, appendRequest(nil))
	}
	return e.zmq.ask(ctx, addr, appendRequest)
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
	// contextPollInterval is how often a blocked Ask checks its context, because libzmq cannot wait for a socket and a
	// context together. Responses are received without that delay.
	contextPollInterval = 50 * time.Millisecond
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
	// sockets limits the number of simultaneous connections: a libzmq context holds 1 023
	// sockets, and each one that waits occupies an OS thread.
	sockets  chan struct{}
	requests warmpool.Pool[[]byte]
}

func newZMQDialer() *zmqDialer { return &zmqDialer{sockets: make(chan struct{}, 512)} }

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
	s, err := zmq.NewSocket(zmq.REQ)
	if err != nil {
		return nil, unreachable(err)
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	if err := configure(s); err != nil {
		return nil, unreachable(err)
	}
	if err := s.Connect(endpoint); err != nil {
		return nil, unreachable(fmt.Errorf("connect %s: %w", endpoint, err))
	}
	var deposed error
	err = poll(connecting, func() error {
		if err := awaitHandshake(s); err != nil {
			return err
		}
		request := d.requests.Get()
		*request = appendRequest((*request)[:0])
		defer d.requests.Put(request, cap(*request)) // libzmq makes a copy.
		if deposed = confirmLeadership(ctx); deposed != nil {
			return deposed
		}
		_, err := s.SendBytes(*request, 0)
		return err
	})
	if deposed != nil {
		return nil, unreachable(deposed)
	}
	if err != nil {
		return nil, unreachable(fmt.Errorf("the port accepts connections but does not speak ZeroMQ: %w", err))
	}
	var parts [][]byte
	err = poll(ctx, func() (err error) { parts, err = s.RecvMessageBytes(0); return err })
	if err != nil {
		return nil, err
	}
	return parts[0], nil // LMCache's answers have one part; further parts are ignored
}

// awaitHandshake waits until a socket can send. Like a send, it returns EAGAIN after contextPollInterval.
func awaitHandshake(s *zmq.Socket) error {
	poller := zmq.NewPoller()
	poller.Add(s, zmq.POLLOUT)
	ready, err := poller.Poll(contextPollInterval)
	if err == nil && len(ready) == 0 {
		return zmq.Errno(syscall.EAGAIN)
	}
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

func configure(s *zmq.Socket) error {
	return errors.Join(
		s.SetLinger(0),
		s.SetImmediate(true),
		s.SetSndtimeo(contextPollInterval),
		s.SetRcvtimeo(contextPollInterval),
		s.SetMaxmsgsize(maxReply),
		s.SetIpv6(true),
	)
}

// poll repeats a socket call that times out after contextPollInterval, until it succeeds or ctx
// ends. It compares the deadline with the clock, because in a process that was paused,
// the deadline's timer may not have fired yet.
func poll(ctx context.Context, call func() error) error {
	deadline, limited := ctx.Deadline()
	for {
		if err := ctx.Err(); err != nil {
			return err
		}
		if limited && !time.Now().Before(deadline) {
			return context.DeadlineExceeded
		}
		err := call()
		if n := zmq.AsErrno(err); n != zmq.Errno(syscall.EAGAIN) && n != zmq.Errno(syscall.EINTR) {
			return err
		}
	}
}
