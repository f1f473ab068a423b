package simserver

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"net"
	"net/http"
	"syscall"
)

// HandlerTransport returns a transport that calls a handler in the caller's goroutine, without a network.
func HandlerTransport(h http.Handler) http.RoundTripper { return handlerTransport{handler: h} }

type handlerTransport struct{ handler http.Handler }

func (t handlerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	incoming := r.Clone(r.Context())
	incoming.RequestURI = r.URL.RequestURI()
	incoming.RemoteAddr = "127.0.0.1:1"
	if incoming.Body == nil {
		incoming.Body = http.NoBody
	}
	defer incoming.Body.Close()
	if err := r.Context().Err(); err != nil {
		return nil, err
	}
	w := &responseBuffer{header: http.Header{}}
	t.handler.ServeHTTP(w, incoming)
	if err := r.Context().Err(); err != nil {
		return nil, err
	}
	w.WriteHeader(http.StatusOK)
	return &http.Response{
		StatusCode:    w.status,
		Status:        fmt.Sprintf("%d %s", w.status, http.StatusText(w.status)),
		Header:        w.header,
		Body:          io.NopCloser(&w.body),
		ContentLength: int64(w.body.Len()),
		Request:       r,
	}, nil
}

// responseBuffer is an http.ResponseWriter that keeps the response in memory.
type responseBuffer struct {
	header http.Header
	status int
	body   bytes.Buffer
}

func (w *responseBuffer) Header() http.Header { return w.header }

func (w *responseBuffer) WriteHeader(status int) { w.status = cmp.Or(w.status, status) }

func (w *responseBuffer) Write(p []byte) (int, error) {
	w.WriteHeader(http.StatusOK)
	return w.body.Write(p)
}

// refuseConnection fails a request as a closed port does.
func refuseConnection(r *http.Request) (*http.Response, error) {
	if r.Body != nil {
		_ = r.Body.Close() // a RoundTripper must close the body, and the request has already failed
	}
	return nil, &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
}

// RoundTrip serves a request to the server's HTTP port without a network. If the server is not running, the connection
// is refused.
func (s *Server) RoundTrip(r *http.Request) (*http.Response, error) {
	if !s.serving.Load() {
		return refuseConnection(r)
	}
	return HandlerTransport(s.handler).RoundTrip(r)
}

// RoundTrip passes a request to the running server that has the request's address, without a network.
func (f *Fleet) RoundTrip(r *http.Request) (*http.Response, error) {
	for i := range f.o.Servers {
		if s := f.Server(i); s.serving.Load() && s.Addr() == r.URL.Host {
			return s.RoundTrip(r)
		}
	}
	return refuseConnection(r)
}
