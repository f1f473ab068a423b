package zmtp

import (
	"bytes"
	"encoding/binary"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// interval is the time between two PINGs, and timeToLive is how long a peer waits for the next PING before it drops
	// the connection. Dropping can lose messages, so the TTL must outlast a short pause of this process. It must also
	// outlast a load balancer's health check, because a peer that reconnects to the frozen replica waits for 30 s.
	interval   = time.Second
	timeToLive = 6 * time.Second
	// maxSilence is the number of consecutive PINGs without a response after which a peer's machine counts as down.
	// Time in which this side is not reading because of a full queue does not count.
	maxSilence = 60
	// maxUnsent is how many messages may wait for a peer that does not read.
	maxUnsent = 1000
)

// pulse is the interval between PINGs and their time to live.
type pulse struct{ interval, timeToLive time.Duration }

// lapse returns the time without outgoing traffic after which a peer is about to drop the connection.
func (p pulse) lapse() time.Duration { return p.timeToLive * 5 / 6 }

// ping returns the frame of a PING. Its time to live is in tenths of a second.
func (p pulse) ping() []byte {
	return command(binary.BigEndian.AppendUint16([]byte("\x04PING"), uint16(p.timeToLive/(100*time.Millisecond))))
}

// conn is a connection from a peer.
type conn struct {
	net.Conn
	peer        string       // see Message.Peer
	established bool         // the handshake is complete; guarded by Socket.mu
	ping        []byte       // empty if the peer does not support PINGs; immutable after the handshake
	silence     atomic.Int32 // PINGs sent since the last received data
	busy        atomic.Bool  // reading has paused, because the socket's queue of messages is full

	lapse time.Duration // time without outgoing traffic after which the peer drops the connection
	gone  chan struct{} // closed when the connection has been read to its end

	mu       sync.Mutex
	unsent   [][]byte
	lastSent time.Time     // time of the last send
	writing  chan struct{} // not nil while flush runs, and closed when it returns
	ended    bool          // nothing more is sent
}

func (c *conn) markSeen() { c.silence.Store(0) }

// handleCommand responds to a PING, and ignores all other commands.
func (c *conn) handleCommand(cmd []byte) {
	if pong := pongTo(cmd); pong != nil {
		_ = c.send(pong) // A peer that no longer reads may still have sent events.
	}
}

// pongTo returns the frame that answers a command, or nil if that is no PING.
func pongTo(cmd []byte) []byte {
	const ttlSize, maxContext = 2, 16
	context, ok := bytes.CutPrefix(cmd, []byte("\x04PING"))
	if !ok || len(context) < ttlSize {
		return nil
	}
	return command(append([]byte("\x04PONG"), context[ttlSize:min(len(context), ttlSize+maxContext)]...))
}

// send queues frames for the peer, followed by a PING. libzmq cancels the time to live of the previous PING whenever it
// receives anything, so without another one, it would not notice if this process froze.
func (c *conn) send(frames []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ended || c.lapsed() {
		return ErrGone
	}
	if len(c.unsent) == maxUnsent {
		return ErrUnread
	}
	c.unsent = append(c.unsent, append(frames, c.ping...))
	c.lastSent = time.Now()
	if c.writing == nil {
		c.writing = make(chan struct{})
		go c.flush(c.writing) // finish waits for it
	}
	return nil
}

// lapsed reports whether the peer has dropped the connection because this process was paused. The peer's earlier
// messages must still be read. Sending anything would make the peer's kernel discard its undelivered data. The caller
// holds conn.mu.
func (c *conn) lapsed() bool { return len(c.ping) > 0 && time.Since(c.lastSent) > c.lapse }

// flush writes until nothing is left to be sent, or the connection ends.
func (c *conn) flush(done chan struct{}) {
	defer close(done)
	for {
		c.mu.Lock()
		frames := net.Buffers(c.unsent)
		c.unsent = nil
		if len(frames) == 0 {
			c.writing = nil
			c.mu.Unlock()
			return
		}
		c.mu.Unlock()
		if _, err := frames.WriteTo(c.Conn); err != nil {
			c.mu.Lock()
			// What the peer sent before it left is still read.
			c.ended = true
			c.unsent = nil
			c.writing = nil
			c.mu.Unlock()
			return
		}
	}
}

// finish closes the connection, after what is left to be sent.
func (c *conn) finish() {
	defer c.Close()
	c.mu.Lock()
	done := c.writing
	c.ended = true
	c.mu.Unlock()
	if done != nil {
		_ = c.SetWriteDeadline(time.Now().Add(linger)) // it fails only if the connection is closed
		<-done
	}
}

// sendPing sends a PING, and reports whether the peer still appears to be alive.
func (c *conn) sendPing() bool {
	if len(c.ping) == 0 {
		return true
	}
	if c.busy.Load() {
		c.markSeen()
	}
	if c.silence.Add(1) > maxSilence {
		return false
	}
	c.mu.Lock()
	stuck := len(c.unsent) > 0
	c.mu.Unlock()
	if !stuck {
		_ = c.send(nil) // If the peer is gone, its earlier messages must still be read.
	}
	return true
}
