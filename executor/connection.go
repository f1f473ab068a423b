package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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
		addr, err = resolve(ctx, addr)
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
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if isNew {
		if err := c.open(ctx); err != nil {
			return err
		}
	}

	// libzmq keeps trying an address that refuses connections, and never reports the reason. If a frozen worker is
	// killed, it would even connect to the next process there.
	probed := make(chan error, 1)
	probing := time.AfterFunc(probeDelay, func() {
		probed <- awaitHangup(ctx, c.addr)
		cancel()
	})
	err := c.socket.await(ctx, zmq.POLLOUT)
	cancel()
	if probing.Stop() {
		return err
	}
	dialErr := <-probed
	if err != nil {
		return cmp.Or(dialErr, errors.New("the port accepts connections but does not speak ZeroMQ"))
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
