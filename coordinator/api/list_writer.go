package api

import (
	"bytes"
	"net/http"
	"strconv"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// listWriter streams a 200 response that consists of a JSON object whose last field is a long array. The caller appends
// each array element to buf, followed by a comma, and then calls flushIfFull. finish completes the response.
//
// Without w, it only collects the response in buf, and the result is unusable if isLong is set.
type listWriter struct {
	server *Server
	w      http.ResponseWriter
	buf    []byte // the part of the response that has not been sent yet
	isLong bool   // true once the response has outgrown one block; the status and that block are then sent
}

// listFlushBytes is the size at which a listWriter sends its buffer to the client.
const listFlushBytes = 256 << 10

// begin starts the response with a count and the opening of the array: {"countField":count,"arrayField":[
func (l *listWriter) begin(countField string, count int, arrayField string) {
	l.buf = rest.AppendString(append(l.buf, '{'), countField)
	l.buf = strconv.AppendInt(append(l.buf, ':'), int64(count), 10)
	l.buf = rest.AppendString(append(l.buf, ','), arrayField)
	l.buf = append(l.buf, `:[`...)
}

// flushIfFull sends the buffer to the client if it holds at least listFlushBytes.
func (l *listWriter) flushIfFull() {
	if len(l.buf) < listFlushBytes {
		return
	}
	if l.w == nil {
		l.isLong = true
		l.buf = l.buf[:0]
		return
	}
	if !l.isLong {
		l.isLong = true
		l.w.Header().Set("Content-Type", "application/json")
		l.w.WriteHeader(http.StatusOK)
	}
	// Keep the last byte in the buffer, because it may be a trailing comma that finish has to remove.
	last := len(l.buf) - 1
	_, _ = l.w.Write(l.buf[:last]) // An error means that the client has disconnected.
	l.buf = append(l.buf[:0], l.buf[last])
}

// isAbandoned reports whether the response has become too long to be collected.
func (l *listWriter) isAbandoned() bool { return l.w == nil && l.isLong }

// finish closes the array and the object, and sends the rest of the response. It returns the buffer for reuse.
func (l *listWriter) finish() []byte {
	l.buf = append(closeJSONArray(l.buf), '}')
	switch {
	case l.w == nil:
	case l.isLong:
		_, _ = l.w.Write(l.buf)
	default:
		l.server.Write(l.w, http.StatusOK, "application/json", l.buf)
	}
	return l.buf
}

// closeJSONArray removes the trailing comma from the array at the end of b, if there is one, and appends "]".
func closeJSONArray(b []byte) []byte { return append(bytes.TrimSuffix(b, []byte{','}), ']') }
