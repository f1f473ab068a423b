package quick

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// earlyConn is a client connection on which only ordinary requests have arrived so far. It
// answers them itself.
//
// Concurrency: one goroutine calls serve. closeIdle may be called from any.
type earlyConn struct {
	*rest.ClientConn
	l     *Listener
	s     *rest.Server
	in    *bufio.Reader
	idle  atomic.Bool // waiting for a request
	ended bool        // the last answer said so, or could not be sent
	found []byte      // for answers, without and with their headers
	out   []byte

	rest io.LimitedReader // the rest of a body
	body rest.CountedBody // the same, counted towards the limit for all bodies
}

const (
	// Buffer is the size of a connection's buffer. The headers of an ordinary request fit into it.
	Buffer = 4096
	// maxBlank is how many bytes of line breaks may follow a body. Old clients send them,
	// and net/http accepts as many.
	maxBlank = 4
	// leastNext is how many bytes must have come after an answer, line breaks included, before
	// they count as a request. A connection that ends with less is closed without an answer, as
	// by net/http.
	leastNext = 4
)

// serve answers requests until the client sends something else. It then returns true, and
// that request can be read from the connection from its first byte. It returns false if the
// connection is to be closed. limit and blank are for the first request, see request.
func (c *earlyConn) serve(limit time.Duration, blank int) (other bool) {
	defer context.AfterFunc(c.s.Serving, c.closeIdle)()
	defer context.AfterFunc(c.s.Life, func() { c.Close() })()
	for {
		read, ok := c.request(limit, blank)
		if !ok {
			return false
		}
		h, ordinary := readHead(read, c.l.lines)
		ok = c.Failed == nil && ordinary && int64(h.length) <= min(rest.KeepBody, c.s.MaxBody) &&
			c.l.routes[h.route].May(string(h.authorization), string(h.key)) && c.s.Requests.Enter()
		if ok {
			read, ok = c.answer(read, h)
		}
		if !ok {
			c.GiveBack(read)
			// The deadline is that of the last answer; net/http sets none for what it sends before an answer.
			_ = c.SetWriteDeadline(time.Time{})
			return true
		}
		limit, blank = c.s.IdleTimeout, maxBlank
	}
}

// request waits for a request, and returns what has arrived of it: all headers, if it may
// be an ordinary request. Up to blank bytes of line breaks may come first. It returns false
// if nothing has arrived within limit, or the connection has ended.
func (c *earlyConn) request(limit time.Duration, blank int) (b []byte, ok bool) {
	c.idle.Store(true)
	if c.ended || c.s.Serving.Err() != nil {
		return nil, false
	}
	least := 1
	if blank > 0 {
		least = leastNext
	}
	for begun := false; ; {
		b, _ = c.in.Peek(c.in.Buffered())
		for ; blank > 0 && len(b) > 0 && (b[0] == '\r' || b[0] == '\n'); blank-- {
			_, _ = c.in.Discard(1)
			b = b[1:]
			least--
		}
		if c.Failed != nil || len(b) >= least && !partialHead(b, c.l.lines) {
			return b, len(b) >= max(least, 1) && c.idle.CompareAndSwap(true, false)
		}
		switch {
		case len(b) == 0:
			_ = c.SetReadDeadline(time.Now().Add(limit))
		case !begun:
			begun = true
			_ = c.SetReadDeadline(time.Now().Add(c.s.HeaderTimeout))
		}
		_, c.Failed = c.in.Peek(len(b) + 1)
	}
}

// closeIdle closes the connection if no request is being answered. Otherwise, the answer
// will say that it is the last one.
func (c *earlyConn) closeIdle() {
	if c.idle.CompareAndSwap(true, false) {
		c.Close()
	}
}

// answer reads the rest of a request and answers it. If net/http has to answer it, answer
// returns false and all that has been read.
func (c *earlyConn) answer(read []byte, h head) ([]byte, bool) {
	defer c.s.Requests.Leave()
	began, size := time.Now(), h.size+h.length
	if len(read) >= size {
		ok := c.reply(h, read[h.size:size], began)
		if ok {
			_, _ = c.in.Discard(size)
		}
		return read, ok
	}
	whole := rest.GetBody()
	whole.Write(read)
	_, _ = c.in.Discard(len(read))
	came := c.readOn(whole, h)
	defer c.body.Release()
	if !came || !c.reply(h, whole.Bytes()[h.size:], began) {
		return whole.Bytes(), false
	}
	rest.PutBody(whole)
	return nil, true
}

// readOn reads the rest of a body, and reports whether all of it arrived within the limit
// for all bodies.
func (c *earlyConn) readOn(into *bytes.Buffer, h head) bool {
	_ = c.SetReadDeadline(time.Now().Add(c.s.BodyTimeout))
	has := int64(into.Len() - h.size)
	c.s.Bodies.Add(has)
	c.rest = io.LimitedReader{R: c.ClientConn, N: int64(h.length) - has}
	c.body = rest.CountedBody{From: &c.rest, All: &c.s.Bodies, Most: c.s.MaxBodies, N: has}
	_, err := into.ReadFrom(&c.body)
	if err == nil && c.rest.N > 0 {
		err = io.EOF
	}
	if !errors.As(err, new(*rest.Problem)) { // net/http's handler will report that one
		c.Failed = err
	}
	return err == nil
}

// reply answers a request whose body has come. It returns false if net/http has to do that.
func (c *earlyConn) reply(h head, body []byte, began time.Time) bool {
	last := c.s.Serving.Err() != nil
	if !c.write(h, body, last) {
		return false
	}
	_ = c.SetWriteDeadline(time.Now().Add(c.s.WriteTimeout))
	_, err := c.Write(c.out)
	c.ended = last || err != nil
	if cap(c.out) > Buffer {
		c.out = nil
	}
	if cap(c.found) > Buffer {
		c.found = nil
	}
	c.l.counts[h.route](http.MethodPost, http.StatusOK, time.Since(began))
	return true
}

// write puts the complete answer into c.out, identical byte for byte to that of net/http and the
// route's handler. If last is set, it says that the connection will be closed.
func (c *earlyConn) write(h head, body []byte, last bool) (ok bool) {
	defer func() {
		if p := recover(); p != nil { // net/http's handler repeats the request and reports the panic
			ok = false
		}
	}()
	at, err := c.s.ReplicaInfo() // before the state is asked
	if err != nil {
		return false
	}
	var miss string
	if c.found, miss, ok = c.l.routes[h.route].Answer(h.contentType, body, c.found[:0]); !ok {
		return false
	}
	b := append(c.out[:0], "HTTP/1.1 200 OK\r\nContent-Length: "...)
	b = strconv.AppendInt(b, int64(len(c.found)), 10)
	b = append(append(b, "\r\nContent-Type: "...), h.contentType...)
	b = append(b, "\r\nX-Content-Type-Options: nosniff\r\n"+rest.HeaderIndex+": "...)
	b = strconv.AppendUint(b, at.Fresh.Index, 10)
	b = append(append(b, "\r\n"+rest.HeaderLeader+": "...), at.Leader...)
	if miss != "" {
		b = append(append(b, "\r\n"+rest.HeaderMiss+": "...), miss...)
	}
	b = append(append(b, "\r\n"+rest.HeaderNode+": "...), at.Node...)
	b = append(append(b, "\r\n"+rest.HeaderRole+": "...), at.Role...)
	b = append(append(b, "\r\n"+rest.HeaderStaleness+": "...), rest.StalenessMs(at.Fresh)...)
	b = append(b, "\r\nDate: "...)
	b = time.Now().UTC().AppendFormat(b, http.TimeFormat)
	if last {
		b = append(b, "\r\nConnection: close"...)
	}
	c.out = append(append(b, "\r\n\r\n"...), c.found...)
	return true
}
