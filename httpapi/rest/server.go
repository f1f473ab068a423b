package rest

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/encoding/contentcoding"
	"github.com/kvctrl/kvctrl/internal/netutil/certexpiry"
	"github.com/kvctrl/kvctrl/internal/netutil/listenerr"
	"github.com/kvctrl/kvctrl/internal/syncutil/inflight"
)

// Server is the route-independent part of a replica's REST server. Call New, Handle, Listen and Serve, in that order.
type Server struct {
	Options
	handler  http.Handler // set by Handle
	Counters *Counters    // request metrics

	HTTP       *http.Server
	listener   net.Listener       // the listener that HTTP serves; set by Listen
	fastPath   EarlyListener      // equal to listener if the fast path is enabled, otherwise nil
	currentTLS func() *tls.Config // returns the most recently loaded TLS configuration; nil without TLS

	currentExpiry func() certexpiry.Expiry // of the certificates in currentTLS; nil without TLS
	tlsError      func() error             // of the latest reload by currentTLS; nil without TLS

	// Serving is canceled when Close begins.
	Serving context.Context
	// Life is the parent of all request contexts. Close cancels it after the requests have finished or timed out.
	Life                          context.Context
	cancelServing, cancelRequests context.CancelFunc

	Requests inflight.Gate // running handlers, for clients and for other replicas
	Bodies   atomic.Int64  // total bytes of the request bodies in progress
	Conns    connections   // counts and limits client connections

	// LastWords is the shutdown grace period of this server. New sets it to ShutdownGracePeriod; tests may raise it.
	LastWords time.Duration
	closeOnce sync.Once
	closeErr  error

	expander contentcoding.Expander
}

// EarlyListener is a fast path that handles simple requests itself, before net/http sees them. Its Accept method
// yields the connections that need net/http. Package quick implements EarlyListener.
type EarlyListener interface {
	net.Listener
	// AcceptEarly accepts connections and serves fast-path requests until the listener is closed.
	AcceptEarly()
	// Resume takes a connection back from net/http after the response to r has been written.
	Resume(w http.ResponseWriter, r *http.Request)
	// Drain stops accepting connections, and waits until the running requests have finished or ctx is canceled.
	// Connections can still be passed to net/http until Close.
	Drain(ctx context.Context)
}

// New returns a server that does not listen yet. The options must be valid, with their
// defaults filled in.
func New(o Options) *Server {
	s := &Server{
		Options:   o,
		Counters:  newCounters(),
		Conns:     connections{Max: int64(o.MaxConns)},
		LastWords: ShutdownGracePeriod,
	}
	s.Serving, s.cancelServing = context.WithCancel(context.Background())
	s.Life, s.cancelRequests = context.WithCancel(context.Background())
	s.HTTP = &http.Server{
		ReadHeaderTimeout: o.HeaderTimeout,
		IdleTimeout:       o.IdleTimeout,
		MaxHeaderBytes:    maxHeaderBytes,
		ErrorLog:          o.Logger.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Debug}),
		BaseContext:       func(net.Listener) context.Context { return s.Life },
		// net/http's handler for "OPTIONS *" reads the body without a deadline, so Router handles that request.
		DisableGeneralOptionsHandler: true,
		// A body that waits for admission fills its stream's window, which must leave room for all other streams.
		HTTP2: &http.HTTP2Config{
			MaxConcurrentStreams:          http2Streams,
			MaxReceiveBufferPerStream:     http2StreamWindow,
			MaxReceiveBufferPerConnection: http2Streams * http2StreamWindow,
		},
	}
	return s
}

// The flow control of an HTTP/2 connection.
const http2Streams, http2StreamWindow = 250, 256 << 10

// Handle sets the handler for all requests. Call it once, before Serve.
func (s *Server) Handle(h http.Handler) {
	s.handler = h
	s.HTTP.Handler = h
}

// Handler returns the handler for all requests, for tests and for embedding without a
// listener.
func (s *Server) Handler() http.Handler { return s.handler }

// Listen opens the listener. Connections are queued until Serve is called. If newFastPath is not nil,
// connections first pass through the EarlyListener that it returns. With TLS, its argument accepts *tls.Conn values.
func (s *Server) Listen(newFastPath func(net.Listener) EarlyListener) error {
	tlsConfig, err := s.reloadingTLSConfig()
	if err != nil {
		return err
	}
	l, err := net.Listen("tcp", s.Options.Addr)
	if err != nil {
		return fmt.Errorf("%s on %s: %w", s.Name, s.Options.Addr,
			listenerr.Explain(err, "is another "+s.Rival+" running, or is the port taken?"))
	}
	s.Conns.Listener = l
	s.listener = &s.Conns
	if tlsConfig != nil {
		s.listener = tls.NewListener(s.listener, tlsConfig)
	}
	if newFastPath != nil {
		s.fastPath = newFastPath(s.listener)
		s.listener = s.fastPath
	}
	return nil
}

// Resume hands the request's connection back to the fast path, if there is one. A handler calls Resume after it has
// responded to a request of a fast-path route, because the connection's next request is likely to qualify.
func (s *Server) Resume(w http.ResponseWriter, r *http.Request) {
	if s.fastPath != nil {
		s.fastPath.Resume(w, r)
	}
}

// Addr returns the address that the server listens on, or "" before Listen.
func (s *Server) Addr() string {
	if s.listener == nil {
		return ""
	}
	return s.listener.Addr().String()
}

// ListensOnLoopback reports whether only this machine can connect to the server. It is false before Listen.
func (s *Server) ListensOnLoopback() bool {
	if s.listener == nil {
		return false
	}
	addr, ok := s.listener.Addr().(*net.TCPAddr)
	return ok && addr.IP.IsLoopback()
}

// Serve handles requests until ctx is canceled, and then calls Close with a timeout of DrainTimeout. The error is
// nil unless the listener failed.
func (s *Server) Serve(ctx context.Context) error {
	if s.listener == nil {
		return errors.New("bug: Serve before the server listens")
	}
	if s.currentTLS != nil {
		var wg sync.WaitGroup
		warnCtx, stopWarning := context.WithCancel(ctx)
		wg.Go(func() { s.warnAboutCertificateValidity(warnCtx) })
		defer wg.Wait()
		defer stopWarning()
	}
	serveErr := make(chan error, 1)
	// Both goroutines end when the listener closes. Close waits for the first, and Serve for the second.
	if s.fastPath != nil {
		go s.fastPath.AcceptEarly()
	}
	go func() { serveErr <- s.HTTP.Serve(s.listener) }()
	var err error
	select {
	case err = <-serveErr:
		serveErr <- nil
	case <-ctx.Done():
	}
	drainCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.DrainTimeout)
	defer cancel()
	closeErr := s.Close(drainCtx)
	<-serveErr
	if err != nil && !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("%s on %s: %w", s.Name, s.Addr(), err)
	}
	return closeErr
}

// ShutdownGracePeriod is the time that Close gives canceled requests to send their error responses.
const ShutdownGracePeriod = time.Second

// Close stops listening, waits for running requests until ctx ends, and then cancels the
// rest. It returns when no handler is running any more.
func (s *Server) Close(ctx context.Context) error {
	s.closeOnce.Do(func() {
		s.cancelServing()
		if s.fastPath != nil {
			s.HTTP.SetKeepAlivesEnabled(false) // closes idle connections
			s.fastPath.Drain(ctx)              // may still pass connections to net/http
		}
		err := s.HTTP.Shutdown(ctx)
		s.cancelRequests()
		if err != nil { // Draining timed out. Let the canceled requests send their error responses.
			graceCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.LastWords)
			defer cancel()
			if err = s.HTTP.Shutdown(graceCtx); err != nil {
				err = s.HTTP.Close()
			}
		}
		if s.listener != nil { // If Serve never ran, Shutdown has not closed the listener.
			if closeErr := s.listener.Close(); !errors.Is(closeErr, net.ErrClosed) {
				err = errors.Join(err, closeErr)
			}
		}
		if s.fastPath != nil {
			s.fastPath.Drain(context.Background()) // returns promptly: the connections are closed
		}
		s.Requests.Close()
		s.Requests.Wait(context.Background()) // returns promptly: the requests are canceled
		s.closeErr = err
	})
	return s.closeErr
}
