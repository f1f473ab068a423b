package quick

import (
	"crypto/tls"
	"net"
)

// stream is the HTTP byte stream of a client connection, after TLS has decrypted it. Bytes can be pushed back into it,
// so that the fast path and net/http can hand each other a partly read request.
//
// Concurrency: as for net.Conn, but only one goroutine may read at a time.
type stream struct {
	halfCloser        // a *rest.ClientConn, or a *tls.Conn whose handshake is complete
	unread     []byte // pushed-back bytes, which Read returns first
	failed     error  // if not nil, Read returns this error after the pushed-back bytes
}

// halfCloser is a connection that can end its output first. net/http does that so that the client still receives an
// error response to a request that it is sending.
type halfCloser interface {
	net.Conn
	CloseWrite() error
}

func (s *stream) Read(p []byte) (int, error) {
	switch {
	case len(s.unread) > 0:
		n := copy(p, s.unread)
		s.unread = s.unread[n:]
		return n, nil
	case s.failed != nil:
		return 0, s.failed
	}
	s.unread = nil // releases the memory
	return s.halfCloser.Read(p)
}

// giveBack pushes bytes back, so that Read returns them next. The stream takes ownership of the slice.
func (s *stream) giveBack(read []byte) { s.unread = append(read, s.unread...) }

// abort closes the connection at once. Close may wait several seconds to send a TLS alert to a client that does not
// read.
func (s *stream) abort() {
	if secure, ok := s.halfCloser.(*tls.Conn); ok {
		secure.NetConn().Close()
		return
	}
	s.Close()
}

// tlsStream is a stream with a ConnectionState method, from which net/http sets Request.TLS.
type tlsStream struct{ *stream }

func (s tlsStream) ConnectionState() tls.ConnectionState {
	return s.halfCloser.(*tls.Conn).ConnectionState()
}

// forNetHTTP returns the connection that net/http serves. streamOf is its inverse.
func (s *stream) forNetHTTP() net.Conn {
	if _, ok := s.halfCloser.(*tls.Conn); ok {
		return tlsStream{s}
	}
	return s
}

func streamOf(conn net.Conn) *stream {
	if secure, ok := conn.(tlsStream); ok {
		return secure.stream
	}
	return conn.(*stream)
}
