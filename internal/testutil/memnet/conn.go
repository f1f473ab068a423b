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
	way           *link     // from the peer; peer.way is the one for acknowledgements
	changed       sync.Cond // something that a Read here or a Write of the peer may wait for

	segments  []segment
	size      int  // bytes in the window: written by the peer and not yet acknowledged
	taken     int  // how many of these were read while peer.way was cut
	resetHeld bool // this end will learn of a reset once way is healed

	closed          bool // closed by its owner
	broken          bool // broken by the network
	jammed          bool // nothing more arrives; see Network.LimitWrites
	readBy, writeBy time.Time
}

// segment is the data of one write, or without any the end of the stream.
type segment struct {
	data    []byte
	arrives time.Time // zero if it was sent while the way was cut
}

// connect creates both ends. The caller holds mu.
func (n *Network) connect(from, to address) (a, b *conn) {
	a = &conn{net: n, local: from, remote: to, way: n.link(to.host, from.host), changed: sync.Cond{L: &n.mu}}
	b = &conn{net: n, local: to, remote: from, way: n.link(from.host, to.host), changed: sync.Cond{L: &n.mu}, peer: a}
	a.peer = b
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
		if err := c.usable(now, c.readBy); err != nil {
			return 0, c.opError("read", err)
		}
		until := c.readBy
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
				c.taken += k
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
		if err := c.usable(time.Now(), c.writeBy); err != nil {
			return done, c.opError("write", err)
		}
		if c.peer.closed && c.net.whole(c.local.host, c.remote.host) { // this end knows
			return done, c.opError("write", syscall.EPIPE)
		}
		if part := b[done:][:min(len(b)-done, Window-c.peer.size)]; len(part) > 0 {
			c.peer.size += len(part)
			c.peer.send(part)
			done += len(part)
		}
		if done == len(b) {
			return done, nil
		}
		wait(&c.peer.changed, c.writeBy)
	}
}

// usable returns an error if the connection cannot be used any more. The caller holds mu.
func (c *conn) usable(now, by time.Time) error {
	switch {
	case c.closed:
		return net.ErrClosed
	case !by.IsZero() && !now.Before(by):
		return os.ErrDeadlineExceeded
	case c.broken:
		return syscall.ECONNRESET
	}
	return nil
}

func (c *conn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: "memnet", Source: c.local, Addr: c.remote, Err: err}
}

// send puts data in flight to this end, or without any the end of the stream. It arrives after
// what was sent earlier. The caller holds mu.
func (c *conn) send(data []byte) {
	c.jammed = c.jammed || c.way.mtu > 0 && len(data) > c.way.mtu
	if c.closed || c.broken || c.jammed { // discarded, until the sender learns of it
		return
	}
	s := segment{data: bytes.Clone(data)}
	if c.way.cut.IsZero() {
		s.arrives = time.Now().Add(c.net.transit(c.way))
		if k := len(c.segments); k > 0 && s.arrives.Before(c.segments[k-1].arrives) {
			s.arrives = c.segments[k-1].arrives
		}
	}
	c.segments = append(c.segments, s)
	c.changed.Broadcast()
}

// held reports whether a segment has not arrived before the way was cut.
func (c *conn) held(s segment) bool {
	return s.arrives.IsZero() || !c.way.cut.IsZero() && s.arrives.After(c.way.cut)
}

// release makes what is held arrive at a time, because the way is about to be healed. The caller holds mu.
func (c *conn) release(at time.Time) {
	for i := range c.segments {
		if s := &c.segments[i]; c.held(*s) {
			s.arrives = at
		}
	}
	if c.resetHeld {
		c.breakOff()
	}
}

// acknowledge frees window space for data that was read, as soon as the peer can know of
// it. The caller holds mu.
func (c *conn) acknowledge() {
	if c.peer.way.cut.IsZero() {
		c.size -= c.taken
		c.taken = 0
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

// drop forgets this end, which takes nothing any more. The caller holds mu.
func (c *conn) drop() {
	c.net.conns = slices.DeleteFunc(c.net.conns, func(o *conn) bool { return o == c })
	c.segments = nil
	c.size = 0
	c.taken = 0
	c.wake()
}

// die breaks this end because its process is gone. The other end notices when a reset can reach it.
// The caller holds mu.
func (c *conn) die() {
	c.breakOff()
	if c.peer.way.cut.IsZero() {
		c.peer.breakOff()
	} else {
		c.peer.resetHeld = true
	}
}

func (c *conn) SetDeadline(t time.Time) error      { return c.setDeadlines(t, &c.readBy, &c.writeBy) }
func (c *conn) SetReadDeadline(t time.Time) error  { return c.setDeadlines(t, &c.readBy) }
func (c *conn) SetWriteDeadline(t time.Time) error { return c.setDeadlines(t, &c.writeBy) }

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

// wake makes everybody who waits at either end check again. The caller holds mu.
func (c *conn) wake() {
	c.changed.Broadcast()
	c.peer.changed.Broadcast()
}
