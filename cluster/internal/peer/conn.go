package peer

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"sync"
	"time"
)

// conn is a connection that the port keeps track of until it closes.
type conn struct {
	net.Conn          // the raw one, or TLS over it
	raw      net.Conn // closing it never waits for the other side
	port     *Port
	from     Claim // the other side; set by the hello
	began    time.Time
	kind     connKind // guarded by port.mu

	// writeLimit is the timeout of one Write; 0 leaves the deadline unchanged. It is set
	// before the connection is used.
	writeLimit time.Duration

	once sync.Once
}

// connKind selects the connection limit that applies to a connection.
type connKind uint8

const (
	dialled    connKind = iota // outbound; no limit
	unverified                 // inbound; before the hello, or from a replica in no cluster
	member                     // inbound, from a replica in a cluster
)

// secure does the TLS handshake and uses TLS from then on.
func (c *conn) secure(ctx context.Context, over *tls.Conn) error {
	if err := over.HandshakeContext(ctx); err != nil {
		return err
	}
	c.Conn = over
	return nil
}

func (c *conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err != nil && c.from.NodeID != "" && !errors.Is(err, os.ErrDeadlineExceeded) && !errors.Is(err, net.ErrClosed) {
		c.port.hooks.Lost(c.from.NodeID)
	}
	return n, err
}

func (c *conn) Write(b []byte) (int, error) {
	if c.writeLimit > 0 {
		if err := c.SetWriteDeadline(time.Now().Add(c.writeLimit)); err != nil {
			return 0, err
		}
	}
	return c.Conn.Write(b)
}

// Close closes the connection and removes it from the port. TLS sends a closing message,
// which may take some seconds.
func (c *conn) Close() error { return c.close(c.Conn) }

// abort closes the connection without notifying the other side.
func (c *conn) abort() { _ = c.close(c.raw) }

func (c *conn) close(nc net.Conn) (err error) {
	c.once.Do(func() {
		err = nc.Close()
		c.port.mu.Lock()
		defer c.port.mu.Unlock()
		delete(c.port.conns, c)
	})
	return err
}

// queue passes accepted connections to their consumer: raft, or net/http. It is a net.Listener.
type queue struct {
	conns chan net.Conn
	port  *Port
}

// deliver hands a connection to the consumer. It returns false if the port closes before the consumer accepts it.
func (q queue) deliver(c net.Conn) bool {
	select {
	case q.conns <- c:
		return true
	case <-q.port.lifetime.Done():
		return false
	}
}

// Accept waits for the next connection.
func (q queue) Accept() (net.Conn, error) {
	select {
	case c := <-q.conns:
		return c, nil
	case <-q.port.lifetime.Done():
		return nil, net.ErrClosed
	}
}

// Close does nothing: the port closes the listener.
func (queue) Close() error { return nil }

// Addr returns the port's address.
func (q queue) Addr() net.Addr { return q.port.addr }
