package zmtp

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Type is a ZeroMQ socket type.
type Type struct {
	name   string
	peers  []string // types that may connect
	whole  bool     // a multipart message is received whole, and can be answered
	buffer int      // the size of each connection's read buffer, in bytes
}

var (
	// Pull receives every part of a multipart message as a message of its own.
	Pull = Type{name: "PULL", peers: []string{"PUSH"}, buffer: 8 << 10}
	// Router receives whole messages and can answer them.
	Router = Type{name: "ROUTER", peers: []string{"REQ", "DEALER", "ROUTER"}, whole: true, buffer: 1 << 10}
)

// Message is what a peer has sent. The receiver owns the parts.
type Message struct {
	Parts [][]byte
	Peer  string // identifies the connection for Send; no later connection gets the same name
	From  string // the peer's address, without its port
	To    string // the local address that the peer has connected to, without its port
}

const (
	// handshakeLimit limits the duration of a connection's handshake.
	handshakeLimit = 30 * time.Second
	// stopGracePeriod is how long Stop continues to read what peers have sent. linger is how long Close continues to
	// send queued messages.
	stopGracePeriod = 50 * time.Millisecond
	linger          = 500 * time.Millisecond
	// overtakeLimit limits the wait in awaitLapsed. It is well below the 30 s for which a peer waits for the handshake,
	// because the peer may have begun to wait while this process was frozen.
	overtakeLimit = 10 * time.Second
	// readAhead is the total number of messages that are buffered across all connections. Buffered messages are lost if
	// the process exits, unlike messages that are still queued at their senders.
	readAhead = 16
	// maxParts is how many parts of a Router's message are kept; the others are ignored.
	maxParts = 8
	// The pause after a failed accept, which usually means that there are too many files.
	minPause, maxPause = 5 * time.Millisecond, time.Second
)

// Socket listens on one port.
//
// Concurrency: any goroutine may call any method.
type Socket struct {
	kind     Type
	listener net.Listener
	maxFrame int64
	pulse    pulse
	ping     []byte
	messages chan Message

	stopping, closing context.Context // they end with Stop and with Close
	stop, close       context.CancelFunc

	reading sync.WaitGroup // accept, and the connections that are read
	all     sync.WaitGroup // all goroutines

	mu    sync.Mutex
	conns map[string]*conn // by Message.Peer, from accept on
	last  uint64           // number of the last connection
}

// Listen opens a port. A peer that sends a frame, or a message to a Router, of more than
// maxFrame bytes is disconnected.
func Listen(kind Type, network, address string, maxFrame int64) (*Socket, error) {
	return listen(kind, network, address, maxFrame, pulse{interval, timeToLive})
}

func listen(kind Type, network, address string, maxFrame int64, pulse pulse) (*Socket, error) {
	l, err := net.Listen(network, address)
	if err != nil {
		return nil, err
	}
	s := &Socket{kind: kind, listener: l, maxFrame: maxFrame, pulse: pulse, ping: pulse.ping(),
		messages: make(chan Message, readAhead), conns: map[string]*conn{}}
	s.stopping, s.stop = context.WithCancel(context.Background())
	s.closing, s.close = context.WithCancel(context.Background())
	s.reading.Go(s.accept)
	s.all.Go(s.sendPings)
	s.all.Go(func() { // ends after Stop
		s.reading.Wait()
		close(s.messages)
	})
	return s, nil
}

// Port returns the port that the socket listens on.
func (s *Socket) Port() int { return s.listener.Addr().(*net.TCPAddr).Port }

// Messages returns the channel of received messages, which is closed at the end. Messages of
// one connection are in order.
func (s *Socket) Messages() <-chan Message { return s.messages }

// Errors of Send.
var (
	ErrGone   = errors.New("the peer disconnected")
	ErrUnread = errors.New("the peer does not read its messages")
)

// Send sends a message to a peer, without waiting for it. The socket owns the parts.
func (s *Socket) Send(peer string, parts ...[]byte) error {
	s.mu.Lock()
	c := s.conns[peer]
	s.mu.Unlock()
	if c == nil {
		return ErrGone
	}
	head, last := encode(parts)
	return c.send(append(head, last...))
}

// Responds reports whether a peer is connected, and has responded to one of the last two PINGs. libzmq does so for as
// long as its process runs.
func (s *Socket) Responds(peer string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.conns[peer]
	return c != nil && c.established && len(c.ping) > 0 && c.silence.Load() <= 1
}

// Peers returns the number of connections that have completed their handshake.
func (s *Socket) Peers() int { return len(s.connections(func(c *conn) bool { return c.established })) }

// Stop closes the listener, and reads only the data that has already arrived. The caller must keep consuming messages,
// or call Close. A Pull socket disconnects its peers, so that their further messages stay queued at the peers. A Router
// can still send responses until Close.
func (s *Socket) Stop() { s.end(stopGracePeriod) }

// end stops all goroutines. Established connections are still read for the given grace period. A connection in its
// handshake has sent no messages, so it gets no grace period.
func (s *Socket) end(gracePeriod time.Duration) {
	s.stop()
	s.listener.Close()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.conns {
		if !c.established {
			c.Close()
		}
		_ = c.SetReadDeadline(time.Now().Add(gracePeriod)) // it fails only if the connection is closed
	}
}

// Close closes all connections, and waits for all goroutines. Queued messages are still sent to the peers that read
// them within linger.
func (s *Socket) Close() {
	s.close()
	s.end(0)
	s.all.Wait()
}

// accept is owned by Socket and ends with Stop.
func (s *Socket) accept() {
	retry := backoff.Exponential{Initial: minPause, Max: maxPause}
	for {
		accepted, err := s.listener.Accept()
		if err != nil {
			if !backoff.Sleep(s.stopping, retry.Next()) {
				return
			}
			continue
		}
		retry.Reset()
		if c := s.add(accepted); c != nil {
			s.reading.Add(1)
			s.all.Go(func() { s.serve(c) })
		}
	}
}

// sendPings sends heartbeats on all connections until Stop. The Socket owns the goroutine.
func (s *Socket) sendPings() {
	for backoff.Sleep(s.stopping, s.pulse.interval) {
		for _, c := range s.connections(func(c *conn) bool { return c.established }) {
			if !c.sendPing() {
				c.Close() // serve notices
			}
		}
	}
}

// serve owns a connection. It ends with the connection, or with Stop or Close.
func (s *Socket) serve(c *conn) {
	defer c.finish()
	err := s.read(c)
	s.reading.Done()
	if s.kind.whole && errors.Is(err, os.ErrDeadlineExceeded) { // After Stop, a Router can still respond.
		<-s.closing.Done()
	}
	s.forget(c)
}

// read reads a connection until it ends.
func (s *Socket) read(c *conn) error {
	to, _, _ := net.SplitHostPort(c.LocalAddr().String()) // empty if the connection is not TCP
	from, _, err := net.SplitHostPort(c.RemoteAddr().String())
	if err != nil {
		return err
	}
	r := bufio.NewReaderSize(c, s.kind.buffer)
	if err := s.handshake(c, r); err != nil {
		return err
	}
	var parts [][]byte
	var size int64
	for {
		f, err := readFrame(r, s.maxFrame-size)
		if err != nil {
			return err
		}
		c.markSeen()
		if f.command() {
			c.handleCommand(f.body)
			continue
		}
		if len(parts) < maxParts {
			parts = append(parts, f.body)
			size += int64(len(f.body))
		}
		if s.kind.whole && f.more() {
			continue
		}
		c.busy.Store(true)
		select {
		case s.messages <- Message{Parts: parts, Peer: c.peer, From: from, To: to}:
		case <-s.closing.Done():
			return net.ErrClosed
		}
		c.busy.Store(false)
		parts = nil
		size = 0
	}
}

// handshake performs a connection's handshake. If the handshake fails, the peer reconnects.
func (s *Socket) handshake(c *conn, r *bufio.Reader) error {
	if err := c.SetReadDeadline(time.Now().Add(handshakeLimit)); err != nil {
		return err
	}
	if !s.kind.whole {
		s.awaitLapsed()
	}
	beats, err := handshake(c.Conn, r, s.kind)
	if err != nil {
		return fmt.Errorf("handshake: %v", err) // Not %w, or serve would take a timeout for Stop.
	}
	if beats {
		c.mu.Lock()
		c.ping = s.ping
		c.lastSent = time.Now()
		c.mu.Unlock()
	}
	if !s.markEstablished(c) {
		return net.ErrClosed
	}
	// Send the first PING at once, because this process may freeze before the next tick.
	if !c.sendPing() {
		return net.ErrClosed
	}
	return nil
}

// awaitLapsed waits until the connections that peers have dropped (see conn.lapsed) are read to their end, for at most
// overtakeLimit. Those peers reconnect, and their new events must not overtake the ones on the old connections.
func (s *Socket) awaitLapsed() {
	limit, cancel := context.WithTimeout(s.stopping, overtakeLimit)
	defer cancel()
	lapsed := func(c *conn) bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.lapsed()
	}
	for _, c := range s.connections(lapsed) {
		select {
		case <-c.gone:
		case <-limit.Done():
		}
	}
}

// connections returns the connections that match a predicate. The predicate runs under mu.
func (s *Socket) connections(wanted func(*conn) bool) (all []*conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.conns {
		if wanted(c) {
			all = append(all, c)
		}
	}
	return all
}

// add registers a connection, or closes it after Stop.
func (s *Socket) add(accepted net.Conn) *conn {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopping.Err() != nil {
		accepted.Close()
		return nil
	}
	s.last++
	c := &conn{Conn: accepted, peer: strconv.FormatUint(s.last, 36), lapse: s.pulse.lapse(), gone: make(chan struct{})}
	s.conns[c.peer] = c
	return c
}

// markEstablished clears a connection's handshake deadline, unless Stop has been called.
func (s *Socket) markEstablished(c *conn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c.established = s.stopping.Err() == nil && c.SetReadDeadline(time.Time{}) == nil
	return c.established
}

func (s *Socket) forget(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c.peer)
	close(c.gone)
}
