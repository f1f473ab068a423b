// Package quick answers what routers ask for every prompt before net/http sees it, which takes longer
// for a request than such a lookup does. With the first request that is anything else, the connection
// goes to net/http, together with what has been read of it. See the DESIGN.md of httpapi.
//
// Callers: httpapi/replica.
package quick

import (
	"bufio"
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/inflight"
)

// Route is a POST route whose ordinary requests are answered here.
type Route struct {
	Path string
	// Answer appends the answer to a body, which has the same content type, or returns false if the
	// route's handler has to answer. miss is for the header rest.HeaderMiss; "" for none.
	Answer func(contentType string, body, into []byte) (answer []byte, miss string, ok bool)
	// May reports whether whoever shows these headers may ask; the route's handler answers all others.
	May func(authorization, key string) bool
}

// Listener is where all client connections without TLS begin, each as an earlyConn. To net/http,
// it is a listener on which those connections arrive that ask for something else.
type Listener struct {
	net.Listener // the clients' connections
	s            *rest.Server
	routes       []Route
	lines        []string               // the first lines of requests to them
	counts       []rest.RequestObserver // of requests, by route
	conns        inflight.Gate          // earlyConns, and accept

	others chan arrival // to net/http
	closed chan struct{}
	once   sync.Once
}

// arrival is what Accept returns.
type arrival struct {
	conn net.Conn
	err  error
}

// New returns a listener for a server's connections.
func New(l net.Listener, s *rest.Server, routes []Route) *Listener {
	q := &Listener{Listener: l, s: s, routes: routes, others: make(chan arrival), closed: make(chan struct{})}
	for _, r := range routes {
		q.lines, q.counts = append(q.lines, "POST "+r.Path+" HTTP/1.1\r\n"), append(q.counts, s.Counts.OfRoute(r.Path))
	}
	return q
}

// AcceptEarly begins to answer requests on new connections, until the listener is closed.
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
			l.pass(nil, err) // net/http pauses after an error before it accepts again, and so do we
		default:
			l.begin(conn.(*rest.ClientConn), l.s.HeaderTimeout, 0)
		}
	}
}

// begin answers requests on a connection. limit and blank are for the first one, see
// earlyConn.request.
func (l *Listener) begin(conn *rest.ClientConn, limit time.Duration, blank int) {
	if !l.conns.Enter() {
		conn.Close()
		return
	}
	// Owner: Drain, which waits for it. It ends with the connection, or passes it on.
	go func() {
		defer l.conns.Leave()
		defer func() {
			if p := recover(); p != nil { // ends the connection, not the process, as in net/http
				conn.Close()
				l.s.Panicked("connection", p)
			}
		}()
		c := &earlyConn{ClientConn: conn, l: l, s: l.s, in: bufio.NewReaderSize(conn, Buffer)}
		if c.serve(limit, blank) {
			l.pass(conn, nil)
		} else {
			conn.Close()
		}
	}()
}

// Resume takes a connection back from net/http after a request that could have been answered here.
// This way, connections that are used for everything do not stay slow.
func (l *Listener) Resume(w http.ResponseWriter, r *http.Request) {
	other := func(connection string) bool { return !strings.EqualFold(connection, "keep-alive") }
	if !r.ProtoAtLeast(1, 1) || slices.ContainsFunc(r.Header["Connection"], other) || l.s.Serving.Err() != nil {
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
		conn := conn.(*rest.ClientConn)
		read, _ := in.Reader.Peek(in.Reader.Buffered())
		conn.GiveBack(read)
		l.begin(conn, l.s.IdleTimeout, maxBlank)
	}
}

// pass passes a connection or an error to net/http.
func (l *Listener) pass(conn net.Conn, err error) {
	select {
	case l.others <- arrival{conn, err}:
	case <-l.closed:
		if conn != nil {
			conn.Close()
		}
	}
}

// Accept returns the next connection for net/http.
func (l *Listener) Accept() (net.Conn, error) {
	select {
	case a := <-l.others:
		return a.conn, a.err
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Drain accepts no more connections, and waits until ctx ends for those that are answering a
// request. Until Close, they can still be passed to net/http.
func (l *Listener) Drain(ctx context.Context) {
	_ = l.Listener.Close()
	l.conns.Close()
	l.conns.Wait(ctx)
}

// Close closes the listener for net/http, too.
func (l *Listener) Close() error {
	l.once.Do(func() { close(l.closed) })
	return l.Listener.Close()
}
