package memnet

import (
	"bytes"
	"io"
	"net"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
)

// Window is how many bytes can be in flight in one direction of a connection, from the
// write to the read; then the writer blocks.
const Window = 256 << 10

// conn is one end of a connection, with the bytes that are in flight to it or have arrived.
// net.mu protects its fields.
type conn struct {
	net           *Network
	local, remote address
	peer          *conn
	inbound       *link     // carries data from the peer to this end; peer.inbound carries the acknowledgements
	changed       sync.Cond // signals a change that a Read on this end or a Write on the peer may be waiting for

	segments     []segment
	unacked      int  // bytes in the window: written by the peer and not yet acknowledged
	pendingAcks  int  // how many of these have been read while the link back to the peer was cut
	resetPending bool // this end will learn of a reset once the inbound link is healed

	closed                      bool // closed by its owner
	broken                      bool // broken by the network
	jammed                      bool // nothing more arrives; see Network.LimitWrites
	readDeadline, writeDeadline time.Time
}

// segment is the data of one write. An empty segment marks the end of the stream.
type segment struct {
	data    []byte
	arrives time.Time // zero if it was sent while the link was cut
}

// connect creates both ends. The caller holds mu.
func (n *Network) connect(from, to address) (a, b *conn) {
	newEnd := func(local, remote address) *conn {
		return &conn{
			net: n, local: local, remote: remote,
			inbound: n.link(remote.host, local.host), changed: sync.Cond{L: &n.mu},
		}
	}
	a = newEnd(from, to)
	b = newEnd(to, from)
	a.peer = b
	b.peer = a
	n.conns = append(n.conns, a, b)
	return a, b
}

func (c *conn) LocalAddr() net.Addr  { return c.local }
func (c *conn) RemoteAddr() net.Addr { return c.remote }

// Read waits for bytes.
func (c *conn) Read(b []byte) (int, error) {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	for len(b) > 0 {
		now := time.Now()
		if err := c.usable(now, c.readDeadline); err != nil {
			return 0, c.opError("read", err)
		}
		until := c.readDeadline
		if len(c.segments) > 0 && !c.held(c.segments[0]) {
			s := &c.segments[0]
			switch arrived := !now.Before(s.arrives); {
			case arrived && len(s.data) == 0:
				return 0, io.EOF
			case arrived:
				k := copy(b, s.data)
				s.data = s.data[k:]
				if len(s.data) == 0 {
					c.segments = slices.Delete(c.segments, 0, 1)
				}
				c.pendingAcks += k
				c.acknowledge()
				c.changed.Broadcast() // there is room in the window
				return k, nil
			case until.IsZero() || s.arrives.Before(until):
				until = s.arrives
			}
		}
		wait(&c.changed, until)
	}
	return 0, nil
}

// Write sends b, and blocks while the window is full. One goroutine at a time may call it.
func (c *conn) Write(b []byte) (done int, err error) {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	for {
		if err := c.usable(time.Now(), c.writeDeadline); err != nil {
			return done, c.opError("write", err)
		}
		if c.peer.closed && c.net.whole(c.local.host, c.remote.host) { // A cut link would hide the close.
			return done, c.opError("write", syscall.EPIPE)
		}
		room := Window - c.peer.unacked
		if part := b[done:][:min(len(b)-done, room)]; len(part) > 0 {
			c.peer.unacked += len(part)
			c.peer.send(part)
			done += len(part)
		}
		if done == len(b) {
			return done, nil
		}
		wait(&c.peer.changed, c.writeDeadline)
	}
}

// usable returns an error if the connection cannot be used any more. The caller holds mu.
func (c *conn) usable(now, deadline time.Time) error {
	switch {
	case c.closed:
		return net.ErrClosed
	case !deadline.IsZero() && !now.Before(deadline):
		return os.ErrDeadlineExceeded
	case c.broken:
		return syscall.ECONNRESET
	}
	return nil
}

func (c *conn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: "memnet", Source: c.local, Addr: c.remote, Err: err}
}

// send puts data in flight to this end, behind the data that was sent earlier. Empty data ends the stream. The caller
// holds mu.
func (c *conn) send(data []byte) {
	if mtu := c.inbound.mtu; mtu > 0 && len(data) > mtu {
		c.jammed = true
	}
	if c.closed || c.broken || c.jammed { // The data is lost without an error for the sender.
		return
	}
	s := segment{data: bytes.Clone(data)}
	if c.inbound.cut.IsZero() {
		s.arrives = time.Now().Add(c.net.transit(c.inbound))
		if k := len(c.segments); k > 0 && s.arrives.Before(c.segments[k-1].arrives) {
			s.arrives = c.segments[k-1].arrives
		}
	}
	c.segments = append(c.segments, s)
	c.changed.Broadcast()
}

// held reports whether a cut of the inbound link holds a segment back: it was sent during the cut, or was still in
// flight when the cut began.
func (c *conn) held(s segment) bool {
	sentDuringCut := s.arrives.IsZero()
	inFlightAtCut := !c.inbound.cut.IsZero() && s.arrives.After(c.inbound.cut)
	return sentDuringCut || inFlightAtCut
}

// release schedules the held segments to arrive at the given time, and delivers a pending reset. It is called just
// before the inbound link is healed. The caller holds mu.
func (c *conn) release(at time.Time) {
	for i := range c.segments {
		if s := &c.segments[i]; c.held(*s) {
			s.arrives = at
		}
	}
	if c.resetPending {
		c.breakOff()
	}
}

// acknowledge frees window space for data that was read, as soon as the peer can know of
// it. The caller holds mu.
func (c *conn) acknowledge() {
	if c.peer.inbound.cut.IsZero() {
		c.unacked -= c.pendingAcks
		c.pendingAcks = 0
	}
}

// Close closes this end. Data already written still arrives, followed by the end of the
// stream.
func (c *conn) Close() error {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	if c.closed {
		return c.opError("close", net.ErrClosed)
	}
	c.closed = true
	if !c.broken {
		c.peer.send(nil)
	}
	c.drop()
	return nil
}

// breakOff makes this end fail from now on. The caller holds mu.
func (c *conn) breakOff() {
	if !c.closed {
		c.broken = true
		c.drop()
	}
}

// drop removes this end from the network, and discards its unread data. The caller holds mu.
func (c *conn) drop() {
	c.net.conns = slices.DeleteFunc(c.net.conns, func(o *conn) bool { return o == c })
	c.segments = nil
	c.unacked = 0
	c.pendingAcks = 0
	c.wake()
}

// die breaks this end because its process is gone. The other end notices when a reset can reach it.
// The caller holds mu.
func (c *conn) die() {
	c.breakOff()
	if c.peer.inbound.cut.IsZero() {
		c.peer.breakOff()
	} else {
		c.peer.resetPending = true
	}
}

func (c *conn) SetDeadline(t time.Time) error {
	return c.setDeadlines(t, &c.readDeadline, &c.writeDeadline)
}
func (c *conn) SetReadDeadline(t time.Time) error  { return c.setDeadlines(t, &c.readDeadline) }
func (c *conn) SetWriteDeadline(t time.Time) error { return c.setDeadlines(t, &c.writeDeadline) }

func (c *conn) setDeadlines(t time.Time, which ...*time.Time) error {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	if c.closed {
		return c.opError("set", net.ErrClosed)
	}
	for _, deadline := range which {
		*deadline = t
	}
	c.wake()
	return nil
}

// wake wakes all goroutines that wait at either end. The caller holds mu.
func (c *conn) wake() {
	c.changed.Broadcast()
	c.peer.changed.Broadcast()
}
