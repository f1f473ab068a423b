package quick

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// fastConn is a client connection that is served by the fast path, without net/http.
//
// Concurrency: one goroutine calls serve. Any goroutine may call closeIdle.
type fastConn struct {
	*stream
	listener *Listener
	server   *rest.Server
	in       *bufio.Reader
	idle     atomic.Bool // true while the connection waits for a request
	closing  bool        // the last response had "Connection: close", or could not be sent
	host     string      // the last Host header that the listener has accepted

	remainder io.LimitedReader // reads the unbuffered remainder of a request body
	body      rest.CountedBody // wraps remainder, and counts it toward the limit for all bodies
}

// responseBuffers are pooled, so that long responses need no allocation and idle connections hold no memory.
type responseBuffers struct{ body, whole []byte }

var responsePool = sync.Pool{New: func() any { return new(responseBuffers) }}

func (r *responseBuffers) release() {
	if max(cap(r.body), cap(r.whole)) <= rest.KeepBody {
		responsePool.Put(r)
	}
}

const (
	// Buffer is the size of a connection's read buffer in bytes. The headers of a fast-path request must fit into it.
	Buffer = 4096
	// maxBlankBytes is the number of CR and LF bytes that may follow a request body. Old clients send these bytes, and
	// net/http accepts the same number.
	maxBlankBytes = 4
	// minNextRequestBytes is the number of bytes, including line breaks, that must arrive after a response to count as
	// a new request. As in net/http, a connection that ends with fewer bytes is closed without a response.
	minNextRequestBytes = 4
)

// serve handles requests until one is not eligible for the fast path. It then returns true, and net/http can read that
// request from its first byte. Otherwise it closes the connection and returns false. timeout and blank apply to the
// first request; see awaitRequest.
func (c *fastConn) serve(timeout time.Duration, blank int) (handOff bool) {
	defer context.AfterFunc(c.server.Serving, c.closeIdle)()
	defer context.AfterFunc(c.server.Life, c.abort)()
	for {
		read, ok := c.awaitRequest(timeout, blank)
		if !ok {
			c.Close()
			c.abort() // Close returns early if closeIdle is still sending a TLS alert.
			return false
		}
		h, eligible := parseHead(read, c.listener.requestLines)
		ok = c.failed == nil && eligible && c.admit(&h)
		if ok {
			read, ok = c.handle(read, h)
		}
		if !ok {
			c.giveBack(read)
			// Clear the last response's deadline. net/http sets no deadline for writes that precede a response.
			_ = c.SetWriteDeadline(time.Time{})
			return true
		}
		timeout = c.server.IdleTimeout
		blank = maxBlankBytes
	}
}

// admit reports whether the fast path may serve an eligible request: its body is small enough, its host and its
// client are accepted, and the server is not stopping. After true, the caller must call handle.
func (c *fastConn) admit(h *requestHead) bool {
	if int64(h.bodyBytes) > min(rest.KeepBody, c.server.MaxBody) {
		return false
	}
	if string(h.host) != c.host {
		if !c.listener.acceptsHost(string(h.host)) {
			return false
		}
		c.host = string(h.host)
	}
	return c.listener.routes[h.route].May(string(h.authorization), string(h.apiKey)) && c.server.Requests.Enter()
}

// awaitRequest waits for a request and returns its buffered bytes. If the request may be eligible for the fast path,
// the bytes include all headers. It skips up to blank leading CR and LF bytes. It returns false if nothing arrives
// within timeout, or if the connection has ended.
func (c *fastConn) awaitRequest(timeout time.Duration, blank int) (b []byte, ok bool) {
	c.idle.Store(true)
	if c.closing || c.server.Serving.Err() != nil {
		return nil, false
	}
	minBytes := 1
	if blank > 0 {
		minBytes = minNextRequestBytes
	}
	hasHeaderDeadline := false
	for {
		b, _ = c.in.Peek(c.in.Buffered())
		for ; blank > 0 && len(b) > 0 && isLineBreak(b[0]); blank-- {
			_, _ = c.in.Discard(1)
			b = b[1:]
			minBytes--
		}
		hasEnough := len(b) >= minBytes && !isPartialHead(b, c.listener.requestLines)
		if c.failed != nil || hasEnough {
			hasRequest := len(b) >= max(minBytes, 1)
			return b, hasRequest && c.idle.CompareAndSwap(true, false) // The swap fails if closeIdle came first.
		}
		switch {
		case len(b) == 0:
			_ = c.SetReadDeadline(time.Now().Add(timeout))
		case !hasHeaderDeadline:
			hasHeaderDeadline = true
			_ = c.SetReadDeadline(time.Now().Add(c.server.HeaderTimeout))
		}
		_, c.failed = c.in.Peek(len(b) + 1)
	}
}

// closeIdle closes the connection if it is waiting for a request. A busy connection sends "Connection: close" with its
// response instead.
func (c *fastConn) closeIdle() {
	if c.idle.CompareAndSwap(true, false) {
		c.Close()
	}
}

// handle reads the remainder of a request and sends the response. If the request must fall back to net/http, handle
// returns false and all bytes that it has read.
func (c *fastConn) handle(read []byte, h requestHead) ([]byte, bool) {
	defer c.server.Requests.Leave()
	began := time.Now()
	c.listener.pace()
	size := h.headBytes + h.bodyBytes
	if len(read) >= size {
		ok := c.respond(h, read[h.headBytes:size], began)
		if ok {
			_, _ = c.in.Discard(size)
		}
		return read, ok
	}
	request := rest.GetBody()
	request.Write(read)
	_, _ = c.in.Discard(len(read))
	complete := c.readBody(request, h)
	defer c.body.Release()
	if !complete || !c.respond(h, request.Bytes()[h.headBytes:], began) {
		return request.Bytes(), false
	}
	rest.PutBody(request)
	return nil, true
}

// readBody reads the remainder of a request body. It reports whether the body arrived completely, and within the
// server's memory limit for all bodies.
func (c *fastConn) readBody(into *bytes.Buffer, h requestHead) bool {
	_ = c.SetReadDeadline(time.Now().Add(c.server.BodyTimeout))
	buffered := int64(into.Len() - h.headBytes)
	c.server.Bodies.Add(buffered)
	c.remainder = io.LimitedReader{R: c.stream, N: int64(h.bodyBytes) - buffered}
	c.body = rest.CountedBody{From: &c.remainder, All: &c.server.Bodies, Max: c.server.MaxBodies, N: buffered}
	err := c.body.ReadInto(into, int64(h.headBytes+h.bodyBytes))
	if err == nil && c.remainder.N > 0 {
		err = io.EOF
	}
	if !errors.As(err, new(*rest.Problem)) { // net/http's handler reports a Problem.
		c.failed = err
	}
	return err == nil
}

// respond sends the response to a completely received request. It returns false if the request must fall back to
// net/http.
func (c *fastConn) respond(h requestHead, body []byte, began time.Time) bool {
	last := c.server.Serving.Err() != nil
	response := responsePool.Get().(*responseBuffers)
	defer response.release()
	if !c.buildResponse(response, h, body, last) {
		return false
	}
	_ = c.SetWriteDeadline(time.Now().Add(c.server.WriteTimeout))
	_, err := c.Write(response.whole)
	if err != nil {
		c.abort()
	}
	c.closing = last || err != nil
	c.listener.observers[h.route](http.MethodPost, http.StatusOK, time.Since(began))
	return true
}

// buildResponse puts the complete response into r.whole. The bytes are identical to what net/http and the route's
// handler would send. If last is set, the response has "Connection: close".
func (c *fastConn) buildResponse(r *responseBuffers, h requestHead, body []byte, last bool) (ok bool) {
	defer func() {
		if p := recover(); p != nil { // net/http's handler repeats the request and reports the panic
			ok = false
		}
	}()
	info, err := c.server.ReplicaInfo() // before the lookup reads the state
	if err != nil {
		return false
	}
	var miss string
	if r.body, miss, ok = c.listener.routes[h.route].Respond(h.contentType, body, r.body[:0]); !ok {
		return false
	}
	b := append(r.whole[:0], "HTTP/1.1 200 OK\r\nContent-Length: "...)
	b = strconv.AppendInt(b, int64(len(r.body)), 10)
	b = append(append(b, "\r\nContent-Type: "...), h.contentType...)
	b = append(b, "\r\nX-Content-Type-Options: nosniff\r\n"+rest.HeaderIndex+": "...)
	b = strconv.AppendUint(b, info.Fresh.Index, 10)
	b = append(append(b, "\r\n"+rest.HeaderLeader+": "...), info.Leader...)
	if miss != "" {
		b = append(append(b, "\r\n"+rest.HeaderMiss+": "...), miss...)
	}
	b = append(append(b, "\r\n"+rest.HeaderNode+": "...), info.Node...)
	b = append(append(b, "\r\n"+rest.HeaderRole+": "...), info.Role...)
	b = append(append(b, "\r\n"+rest.HeaderStaleness+": "...), rest.StalenessMs(info.Fresh)...)
	b = append(b, "\r\nDate: "...)
	b = time.Now().UTC().AppendFormat(b, http.TimeFormat)
	if last {
		b = append(b, "\r\nConnection: close"...)
	}
	r.whole = append(append(b, "\r\n\r\n"...), r.body...)
	return true
}

func isLineBreak(c byte) bool { return c == '\r' || c == '\n' }
