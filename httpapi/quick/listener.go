// Package quick is the HTTP fast path for the lookups that routers send for every prompt. It bypasses net/http, whose
// overhead per request exceeds the cost of a lookup. At the first request that is not eligible for the fast path, the
// connection is handed to net/http, together with the bytes already read. See httpapi/DESIGN.md.
package quick

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/inflight"
)

// Route is a POST route that the fast path serves.
type Route struct {
	Path string
	// Respond appends the response body for a request body to into. The response has the request's content type. miss
	// is the value of the rest.HeaderMiss header, or "". If ok is false, the request falls back to net/http.
	Respond func(contentType string, body, into []byte) (answer []byte, miss string, ok bool)
	// May reports whether a request with these credentials is authorized. Other requests fall back to net/http.
	May func(authorization, key string) bool
}

// Listener accepts all client connections and starts each on the fast path, unless it uses HTTP/2. To net/http, it is
// a net.Listener that returns the connections that have left the fast path.
type Listener struct {
	net.Listener // the underlying TCP or TLS listener
	server       *rest.Server
	routes       []Route
	acceptsHost  func(string) bool
	requestLines []string               // the HTTP request line of each route
	observers    []rest.RequestObserver // the request metrics of each route
	conns        inflight.Gate          // tracks the accept loop and all fastConns
	turnstile    admission.Turnstile    // see pace

	handoffs  chan acceptResult // connections and errors for net/http
	closed    chan struct{}
	closeOnce sync.Once
}

// acceptResult is one result of Listener.Accept.
type acceptResult struct {
	conn net.Conn
	err  error
}

// New returns a Listener that serves routes on the connections of l. A request falls back to net/http unless
// acceptsHost is true for its Host header.
func New(l net.Listener, s *rest.Server, routes []Route, acceptsHost func(string) bool) *Listener {
	q := &Listener{Listener: l, server: s, routes: routes, acceptsHost: acceptsHost, handoffs: make(chan acceptResult),
		closed: make(chan struct{}), turnstile: admission.NewTurnstile()}
	for _, r := range routes {
		q.requestLines = append(q.requestLines, "POST "+r.Path+" HTTP/1.1\r\n")
		q.observers = append(q.observers, s.Counters.OfRoute(r.Path))
	}
	return q
}

// AcceptEarly accepts connections and serves them on the fast path, until the listener is closed.
func (l *Listener) AcceptEarly() {
	if !l.conns.Enter() {
		return
	}
	defer l.conns.Leave()
	for {
		conn, err := l.Listener.Accept()
		switch {
		case errors.Is(err, net.ErrClosed):
			return
		case err != nil:
			l.handOff(nil, err) // net/http backs off after an error, which also throttles this loop.
		default:
			l.start(conn, func() { l.serveNew(conn) })
		}
	}
}

// start runs serve in a new goroutine. serve must close conn or hand it off.
func (l *Listener) start(conn net.Conn, serve func()) {
	if !l.conns.Enter() {
		conn.Close()
		return
	}
	// Owner: Drain, which waits for the goroutine. The goroutine ends when the connection is closed or handed off.
	go func() {
		defer l.conns.Leave()
		defer func() {
			if p := recover(); p != nil { // ends the connection, not the process, as in net/http
				conn.Close()
				l.server.Panicked("connection", p)
			}
		}()
		serve()
	}()
}

// maxUnpacedConns is the number of connections whose requests cannot hold up Raft for long, even if all arrive at once.
const maxUnpacedConns = 256

// pace makes a request wait for its turn if the fast path has many connections.
func (l *Listener) pace() {
	if l.conns.Inside() > maxUnpacedConns {
		l.turnstile.Pass()
	}
}

// serveNew serves a connection that has just been accepted.
func (l *Listener) serveNew(conn net.Conn) {
	if secure, ok := conn.(*tls.Conn); ok {
		_ = secure.SetDeadline(time.Now().Add(l.server.HeaderTimeout))
		err := secure.HandshakeContext(l.server.Serving)
		_ = secure.SetDeadline(time.Time{})
		// A tls.Conn remembers a failed handshake. net/http logs it, and explains the error to a plaintext client.
		if err != nil || secure.ConnectionState().NegotiatedProtocol == "h2" {
			l.handOff(secure, nil)
			return
		}
	}
	l.serveStream(&stream{halfCloser: conn.(halfCloser)}, l.server.HeaderTimeout, 0)
}

// serveStream serves requests on the fast path, until the connection ends or needs net/http. timeout and blank apply to
// the first request; see fastConn.awaitRequest.
func (l *Listener) serveStream(s *stream, timeout time.Duration, blank int) {
	c := &fastConn{stream: s, listener: l, server: l.server, in: bufio.NewReaderSize(s, Buffer)}
	if c.serve(timeout, blank) {
		l.handOff(s.forNetHTTP(), nil)
	}
}

// Resume moves a connection from net/http back to the fast path, after a request for a fast-path route. A connection
// that carries mixed requests therefore does not stay on the slow path.
func (l *Listener) Resume(w http.ResponseWriter, r *http.Request) {
	isNotKeepAlive := func(connection string) bool { return !strings.EqualFold(connection, "keep-alive") }
	if r.ProtoMajor != 1 || r.ProtoMinor < 1 || slices.ContainsFunc(r.Header["Connection"], isNotKeepAlive) ||
		l.server.Serving.Err() != nil {
		return // r.Close is not enough: for "keep-alive close", it is false, and net/http closes
	}
	if w.Header().Get("Connection") == "close" {
		return
	}
	control := http.NewResponseController(w)
	if control.Flush() != nil {
		return
	}
	if conn, in, err := control.Hijack(); err == nil {
		s := streamOf(conn)
		read, _ := in.Reader.Peek(in.Reader.Buffered())
		s.giveBack(read)
		l.start(s, func() { l.serveStream(s, l.server.IdleTimeout, maxBlankBytes) })
	}
}

// handOff delivers a connection or an accept error to net/http.
func (l *Listener) handOff(conn net.Conn, err error) {
	select {
	case l.handoffs <- acceptResult{conn, err}:
	case <-l.closed:
		if conn != nil {
			conn.Close()
		}
	}
}

// Accept returns the next connection for net/http.
func (l *Listener) Accept() (net.Conn, error) {
	select {
	case a := <-l.handoffs:
		return a.conn, a.err
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Drain stops accepting connections, and waits until the fast-path requests in progress have finished or ctx ends.
// Until Close is called, connections can still be handed to net/http.
func (l *Listener) Drain(ctx context.Context) {
	_ = l.Listener.Close()
	l.conns.Close()
	l.conns.Wait(ctx)
}

// Close closes the underlying listener, and makes Accept return net.ErrClosed.
func (l *Listener) Close() error {
	l.closeOnce.Do(func() { close(l.closed) })
	return l.Listener.Close()
}
