package executor

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"time"

	zmq "github.com/pebbe/zmq4"
)

const (
	// dialTimeout limits a TCP connection. The kernel accepts one even for a frozen process, so only a lost machine or
	// a firewall takes longer. ZeroMQ's handshake needs the process, and may take the command's whole deadline.
	dialTimeout = 5 * time.Second
	// probeDelay is how long libzmq may take to connect before a plain TCP connection looks for the reason.
	probeDelay = 10 * time.Millisecond
	// maxReply limits a worker's answer, which is a few numbers or an error text.
	maxReply = 1 << 20
)

var errNoHandshake = errors.New("the port accepts connections but does not speak ZeroMQ")

// connection carries requests to a worker, one at a time. It connects when needed, and drops its socket after any
// error, or if other requests may need it. The owner must call close or release.
type connection struct {
	dialer     *zmqDialer
	addr       string
	ackTimeout time.Duration // see connect
	socket     *reqSocket    // holds one of dialer.sockets, or is nil
}

func (d *zmqDialer) connectionTo(addr string) *connection {
	return &connection{dialer: d, addr: addr, ackTimeout: dialTimeout}
}

// prepare returns a connection for a command. Unless the worker has an idle one, libzmq connects in the background, if
// it does not have to wait for a socket or a DNS lookup.
func (d *zmqDialer) prepare(w process, deadline time.Duration) *connection {
	c := d.connectionTo(w.addr)
	c.ackTimeout = min(c.ackTimeout, deadline)
	if idle := d.idle.take(w); idle != nil {
		if idle.ackTimeout == c.ackTimeout {
			return idle
		}
		idle.close()
	}
	if isLiteral(c.addr) && d.tryAcquire() {
		_ = c.open(context.Background()) // ask tries again, and reports the error.
	}
	return c
}

// release is like close, but leaves a socket on which the worker has responded to its next command.
func (c *connection) release(w process) {
	if c.socket != nil && c.socket.hasResponded() && !c.dialer.isScarce() {
		c.dialer.idle.put(w, c)
	} else {
		c.close()
	}
}

// reusableFor returns how much longer the socket's last response stands in for a handshake.
func (c *connection) reusableFor() time.Duration {
	return c.dialer.reuseTime - time.Since(c.socket.respondedAt)
}

// open creates the socket, for which the caller has taken one of dialer.sockets.
func (c *connection) open(ctx context.Context) (err error) {
	addr := c.addr
	if !isLiteral(addr) {
		addr, err = resolve(ctx, addr)
	}
	if err == nil {
		c.socket, err = connect("tcp://"+addr, c.ackTimeout)
	}
	if err != nil {
		<-c.dialer.sockets
	}
	return err
}

func (c *connection) close() {
	if c.socket != nil {
		_ = c.socket.close() // Nothing depends on it.
		c.socket = nil
		<-c.dialer.sockets
	}
}

// ask is like Dialer.Request.
func (c *connection) ask(ctx context.Context, request payload) (reply []byte, err error) {
	defer func() {
		if err != nil || c.dialer.isScarce() {
			c.close()
		}
	}()
	if err := c.connect(ctx); err != nil {
		return nil, unreachable(err)
	}
	done, err := c.dialer.pace(ctx, request.size)
	if err != nil {
		return nil, unreachable(err)
	}
	defer done()
	if err := c.send(ctx, request.appendTo); err != nil {
		return nil, unreachable(err)
	}
	if err := c.socket.await(ctx, zmq.POLLIN); err != nil {
		return nil, err
	}
	parts, err := c.socket.RecvMessageBytes(zmq.DONTWAIT)
	if err != nil {
		return nil, err
	}
	c.socket.respondedAt = time.Now()
	return parts[0], nil // LMCache's answers have one part; further parts are ignored
}

// connect returns once a request can be sent, and a handshake or a recent response has shown that the worker is alive.
func (c *connection) connect(ctx context.Context) error {
	if c.socket != nil && c.socket.hasResponded() {
		if c.reusableFor() > 0 && c.socket.isConnected() {
			return nil
		}
		c.close()
	}
	if c.socket == nil {
		if err := c.dialer.acquire(ctx); err != nil {
			return err
		}
		if err := c.open(ctx); err != nil {
			return err
		}
	}

	// libzmq does not report that a connection was refused, or that a frozen worker was killed during the handshake.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	probed := make(chan error, 1)
	probing := time.AfterFunc(probeDelay, func() {
		probed <- awaitHangup(ctx, c.addr)
		cancel()
	})
	err := c.awaitHandshake(ctx)
	cancel()
	if probing.Stop() {
		return err
	}
	dialErr := <-probed
	if err != nil {
		return cmp.Or(dialErr, errNoHandshake)
	}
	return nil
}

// awaitHandshake waits until the socket is connected. libzmq makes only one attempt, which may have failed before the
// probe began, so a socket that takes too long is replaced once.
func (c *connection) awaitHandshake(ctx context.Context) error {
	patience := dialTimeout // A handshake takes less, even on an overloaded machine.
	if deadline, ok := ctx.Deadline(); ok {
		patience = min(patience, time.Until(deadline)/2)
	}
	firstAttempt, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	if err := c.socket.await(firstAttempt, zmq.POLLOUT); err == nil || ctx.Err() != nil {
		return err
	}
	second, err := connect(c.socket.endpoint, c.ackTimeout)
	if err != nil {
		return err
	}
	_ = c.socket.close() // Nothing depends on it.
	c.socket = second
	return c.socket.await(ctx, zmq.POLLOUT)
}

// send sends a request if this replica still leads and ctx has not ended. It compares the deadline with the clock,
// because in a process that was paused, the deadline's timer may not have fired yet.
func (c *connection) send(ctx context.Context, appendRequest func([]byte) []byte) error {
	request := c.dialer.requests.Get()
	*request = appendRequest((*request)[:0])
	defer c.dialer.requests.Put(request, cap(*request)) // libzmq makes a copy.
	if err := cmp.Or(confirmLeadership(ctx), ctx.Err()); err != nil {
		return err
	}
	if deadline, ok := ctx.Deadline(); ok && !time.Now().Before(deadline) {
		return context.DeadlineExceeded
	}
	_, err := c.socket.SendBytes(*request, zmq.DONTWAIT)
	return err
}

// isLiteral reports whether libzmq can be given an address as it is. It would resolve a name in the single thread that
// serves all sockets, and take port 70000 for 4464.
func isLiteral(addr string) bool {
	a, err := netip.ParseAddrPort(addr)
	return err == nil && a.Port() != 0 && !a.Addr().IsUnspecified() && a.Addr().Zone() == ""
}

// resolve checks that something listens at host:port, and returns the resolved address.
func resolve(ctx context.Context, addr string) (resolved string, err error) {
	conn, err := dial(ctx, addr)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	return conn.RemoteAddr().String(), nil
}

// awaitHangup holds a connection to host:port until the other side closes it or ctx ends. It returns an error only if
// it cannot connect.
func awaitHangup(ctx context.Context, addr string) error {
	conn, err := dial(ctx, addr)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	_, _ = io.CopyN(io.Discard, conn, maxReply) // Every end means the same.
	return nil
}

func dial(ctx context.Context, addr string) (net.Conn, error) {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, err
	}
	if host == "" { // package net would use this machine
		return nil, errors.New("the address has no host")
	}
	dialer := net.Dialer{Timeout: dialTimeout}
	return dialer.DialContext(ctx, "tcp", addr)
}
