package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	zmq "github.com/pebbe/zmq4"
)

const (
	// connectTimeout limits the wait for a connection. A worker that is alive but busy still
	// accepts one, because libzmq handles its socket on a separate thread.
	connectTimeout = 5 * time.Second
	// probeDelay is how long libzmq may take to connect before a plain TCP connection looks for the reason.
	probeDelay = 10 * time.Millisecond
	// maxReply limits a worker's answer, which is a few numbers or an error text.
	maxReply = 1 << 20
)

// connection carries one command's requests to a worker, one at a time. It connects when needed, and drops its socket
// after any error, or if other requests may need it. The owner must call close.
type connection struct {
	dialer *zmqDialer
	addr   string
	socket *reqSocket // holds one of dialer.sockets, or is nil
}

func (d *zmqDialer) connectionTo(addr string) *connection { return &connection{dialer: d, addr: addr} }

// prepare lets libzmq connect in the background, unless it would have to wait for a socket or a DNS lookup.
func (c *connection) prepare() {
	if !isLiteral(c.addr) {
		return
	}
	select {
	case c.dialer.sockets <- struct{}{}:
		_ = c.open(context.Background()) // ask tries again, and reports the error.
	default:
	}
}

// open creates the socket, for which the caller has taken one of dialer.sockets.
func (c *connection) open(ctx context.Context) (err error) {
	addr := c.addr
	if !isLiteral(addr) {
		addr, err = probe(ctx, addr)
	}
	if err == nil {
		c.socket, err = connect("tcp://" + addr)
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

// ask is like Dialer.Ask.
func (c *connection) ask(ctx context.Context, request payload) (reply []byte, err error) {
	defer func() {
		if isScarce := len(c.dialer.sockets) > cap(c.dialer.sockets)/2; err != nil || isScarce {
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
	return parts[0], nil // LMCache's answers have one part; further parts are ignored
}

// connect returns once a request can be sent.
func (c *connection) connect(ctx context.Context) error {
	isNew := c.socket == nil
	if isNew {
		select {
		case c.dialer.sockets <- struct{}{}:
		case <-ctx.Done():
			return fmt.Errorf("%d other requests were in progress until the deadline", cap(c.dialer.sockets))
		}
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	if isNew {
		if err := c.open(ctx); err != nil {
			return err
		}
	}

	// libzmq keeps trying an address that refuses connections, and never reports the reason.
	probed := make(chan error, 1)
	probing := time.AfterFunc(probeDelay, func() {
		_, err := probe(ctx, c.addr)
		if probed <- err; err != nil {
			cancel()
		}
	})
	err := c.socket.await(ctx, zmq.POLLOUT)
	cancel()
	if probing.Stop() {
		return err
	}
	if probeErr := <-probed; err != nil {
		return cmp.Or(probeErr, fmt.Errorf("the port accepts connections but does not speak ZeroMQ: %w", err))
	}
	return nil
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

// probe checks that something listens at host:port, and returns the resolved address.
func probe(ctx context.Context, addr string) (resolved string, err error) {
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
	return conn.RemoteAddr().String(), nil
}
