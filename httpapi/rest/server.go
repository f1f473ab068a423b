package rest

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/netutil/listenerr"
	"github.com/kvctrl/kvctrl/internal/osutil/reload"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/syncutil/inflight"
)

// Server is a REST server of a replica, whatever its routes. New creates it, Handle gives it
// its routes, Listen starts listening, Serve answers requests until its context ends, and
// Close stops it.
type Server struct {
	Options
	handler http.Handler // set by Handle
	Counts  *Counts

	HTTP     *http.Server
	listener net.Listener       // for HTTP; set by Listen
	early    EarlyListener      // the same, or nil
	secure   func() *tls.Config // set by listen; nil without TLS

	// Serving ends when Close is called, and life when it cancels the requests that are
	// still running.
	Serving, Life       context.Context
	endServing, endLife context.CancelFunc

	Requests inflight.Gate // running handlers, for clients and for other replicas
	Bodies   atomic.Int64  // bytes of all bodies being handled
	Conns    connections

	LastWords time.Duration // that of the constant, unless a test has more patience
	closeOnce sync.Once
	closeErr  error
}

// EarlyListener answers some requests before net/http sees them. To net/http, it is a
// listener on which the other connections arrive.
type EarlyListener interface {
	net.Listener
	// AcceptEarly answers requests until the listener is closed.
	AcceptEarly()
	// Resume takes a connection back from net/http, after its request has been answered.
	Resume(w http.ResponseWriter, r *http.Request)
	// Drain accepts no more connections, and waits until ctx ends for those that are being
	// answered. Until Close, they can still be passed to net/http.
	Drain(ctx context.Context)
}

// New returns a server that does not listen yet. The options must be valid, with their
// defaults filled in.
func New(o Options) *Server {
	s := &Server{Options: o, Counts: newCounts(), Conns: connections{Max: int64(o.MaxConns)}, LastWords: LastWords}
	s.Serving, s.endServing = context.WithCancel(context.Background())
	s.Life, s.endLife = context.WithCancel(context.Background())
	s.HTTP = &http.Server{
		ReadHeaderTimeout: o.HeaderTimeout,
		IdleTimeout:       o.IdleTimeout,
		MaxHeaderBytes:    o.MaxHeaderBytes,
		ErrorLog:          o.Logger.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Debug}),
		BaseContext:       func(net.Listener) context.Context { return s.Life },
		// net/http's own answer to "OPTIONS *" waits for the body without a deadline. Router
		// gives the same one.
		DisableGeneralOptionsHandler: true,
	}
	return s
}

// Handle sets the handler for all requests. Call it once, before Serve.
func (s *Server) Handle(h http.Handler) { s.handler, s.HTTP.Handler = h, h }

// Handler returns the handler for all requests, for tests and for embedding without a
// listener.
func (s *Server) Handler() http.Handler { return s.handler }

// Listen starts listening. Connections wait until Serve is called. Without TLS, they first
// go to what early returns, unless it is nil.
func (s *Server) Listen(early func(net.Listener) EarlyListener) error {
	secure, err := s.keepTLS()
	if err != nil {
		return err
	}
	l, err := net.Listen("tcp", s.Options.Addr)
	if err != nil {
		return fmt.Errorf("%s on %s: %w", s.Name, s.Options.Addr,
			listenerr.Explain(err, "is another "+s.Rival+" running, or is the port taken?"))
	}
	s.Conns.Listener = l
	switch {
	case secure != nil: // net/http needs a *tls.Conn for HTTP/2
		s.listener = tls.NewListener(&s.Conns, secure)
	case early != nil:
		s.early = early(&s.Conns)
		s.listener = s.early
	default:
		s.listener = &s.Conns
	}
	return nil
}

// Resume is called after net/http has answered a request that the early listener could have
// answered, as most of the same connection.
func (s *Server) Resume(w http.ResponseWriter, r *http.Request) {
	if s.early != nil {
		s.early.Resume(w, r)
	}
}

// Addr returns the address that the server listens on, or "" before Open.
func (s *Server) Addr() string {
	if s.listener == nil {
		return ""
	}
	return s.listener.Addr().String()
}

// Serve answers requests until ctx ends. It then lets running requests finish for up to
// DrainTimeout, and returns when none is left. It returns nil unless the listener failed.
func (s *Server) Serve(ctx context.Context) error {
	if s.listener == nil {
		return errors.New("bug: Serve before the server listens")
	}
	if s.secure != nil {
		var telling sync.WaitGroup // Serve waits for it
		untilEnd, end := context.WithCancel(ctx)
		telling.Go(func() { s.tellDates(untilEnd) })
		defer telling.Wait()
		defer end()
	}
	failed := make(chan error, 1)
	// Owner: Serve. They end when the listener closes. Close waits for the first, and the
	// end of this function for the second.
	if s.early != nil {
		go s.early.AcceptEarly()
	}
	go func() { failed <- s.HTTP.Serve(s.listener) }()
	var err error
	select {
	case err = <-failed:
		failed <- nil
	case <-ctx.Done():
	}
	limit, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.DrainTimeout)
	defer cancel()
	closeErr := s.Close(limit)
	<-failed
	if err != nil && !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("%s on %s: %w", s.Name, s.Addr(), err)
	}
	return closeErr
}

// LastWords is how long cancelled requests may take to send an answer that says so.
const LastWords = time.Second

// Close stops listening, waits for running requests until ctx ends, and then cancels the
// rest. It returns when no handler is running any more.
func (s *Server) Close(ctx context.Context) error {
	s.closeOnce.Do(func() {
		s.endServing()
		if s.early != nil {
			s.HTTP.SetKeepAlivesEnabled(false) // closes idle connections
			s.early.Drain(ctx)                 // may still pass some to http
		}
		err := s.HTTP.Shutdown(ctx)
		s.endLife()
		if err != nil { // ctx ended first: the remaining requests are cancelled and say so in their answers
			last, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.LastWords)
			defer cancel()
			if err = s.HTTP.Shutdown(last); err != nil {
				err = s.HTTP.Close()
			}
		}
		if s.listener != nil { // http does not know the listener if Serve never ran
			if closeErr := s.listener.Close(); !errors.Is(closeErr, net.ErrClosed) {
				err = errors.Join(err, closeErr)
			}
		}
		if s.early != nil {
			s.early.Drain(context.Background()) // their connections are closed
		}
		s.Requests.Close()
		s.Requests.Wait(context.Background()) // their contexts have ended
		s.closeErr = err
	})
	return s.closeErr
}

// connections is a listener that counts the clients' connections, and immediately closes
// new ones above the limit. Even an idle connection takes a file descriptor. The log, the
// snapshots and the workers' sockets need descriptors too, so clients must not be able to
// use them all.
type connections struct {
	net.Listener
	Max     int64
	Open    atomic.Int64
	Refused atomic.Uint64
}

func (l *connections) Accept() (net.Conn, error) {
	for {
		tcp, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		conn := &ClientConn{TCPConn: tcp.(*net.TCPConn), all: l}
		if l.Open.Add(1) <= l.Max {
			return conn, nil
		}
		l.Refused.Add(1)
		conn.Close()
	}
}

// ClientConn is a connection that counts until it is closed. What has been read from it can
// be given back, to be read again.
//
// Concurrency: as for net.Conn, but only one goroutine may read at a time.
type ClientConn struct {
	*net.TCPConn
	all    *connections
	closed atomic.Bool

	unread []byte
	Failed error // follows unread, if nothing else can be read
}

func (c *ClientConn) Read(p []byte) (int, error) {
	switch {
	case len(c.unread) > 0:
		n := copy(p, c.unread)
		c.unread = c.unread[n:]
		return n, nil
	case c.Failed != nil:
		return 0, c.Failed
	}
	c.unread = nil // releases the memory
	return c.TCPConn.Read(p)
}

// GiveBack makes bytes the next that are read. The caller must not use them any more.
func (c *ClientConn) GiveBack(read []byte) { c.unread = append(read, c.unread...) }

func (c *ClientConn) Close() error {
	if c.closed.CompareAndSwap(false, true) {
		c.all.Open.Add(-1)
	}
	return c.TCPConn.Close()
}

// keepTLS returns a TLS configuration that reloads the certificate files when they change,
// or nil if no certificate is configured.
func (s *Server) keepTLS() (*tls.Config, error) {
	o := s.Options
	if o.TLSCert == "" {
		return nil, nil
	}
	files, err := reload.New(o.loadTLS, func(err error) {
		s.Logger.Warn("cannot reload the TLS files of the "+s.Name+" port; keeping the previous ones",
			"error", err)
	}, o.TLSCert, o.TLSKey, o.TLSClientCA)
	s.secure = files.Get
	return &tls.Config{
		MinVersion:         tls.VersionTLS12,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return s.secure(), nil },
	}, err
}

// tellDates says once a minute until ctx ends that clients refuse the certificate, while it is outside its dates.
func (s *Server) tellDates(ctx context.Context) {
	for again := true; again; again = backoff.For(ctx, time.Minute) {
		if c, now := s.secure().Certificates[0].Leaf, time.Now(); now.Before(c.NotBefore) || now.After(c.NotAfter) {
			s.Logger.Warn("certificate of the "+s.Name+" port has expired or is not yet valid",
				"file", s.TLSCert, "not_before", c.NotBefore, "not_after", c.NotAfter,
				"clock", now.UTC().Format(time.RFC3339),
				"hint", "replace the certificate files, or correct this machine's clock")
		}
	}
}

// CertificateEnd returns when the current certificate expires, or the zero time without
// TLS.
func (s *Server) CertificateEnd() time.Time {
	if s.secure == nil {
		return time.Time{}
	}
	return s.secure().Certificates[0].Leaf.NotAfter
}

func (o Options) loadTLS() (*tls.Config, error) {
	cert, err := tls.LoadX509KeyPair(o.TLSCert, o.TLSKey)
	if err != nil {
		return nil, fmt.Errorf("%s certificate %s with key %s: %w", o.Name, o.TLSCert, o.TLSKey, err)
	}
	config := &tls.Config{Certificates: []tls.Certificate{cert}, MinVersion: tls.VersionTLS12,
		NextProtos: []string{"h2", "http/1.1"}}
	if o.TLSClientCA != "" {
		pem, err := os.ReadFile(o.TLSClientCA)
		if err != nil {
			return nil, fmt.Errorf("%s client CA: %w", o.Name, err)
		}
		config.ClientCAs = x509.NewCertPool()
		if !config.ClientCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s client CA %s: the file contains no certificate", o.Name, o.TLSClientCA)
		}
		config.ClientAuth = tls.RequireAndVerifyClientCert
	}
	return config, nil
}
