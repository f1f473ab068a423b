package rest

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// bodyPool keeps buffers for bodies of up to KeepBody bytes, and largePool those that have grown
// beyond: new memory of that size costs more than decoding what it holds. The garbage collector
// empties both when they are not used.
var (
	bodyPool  = sync.Pool{New: func() any { return new(bytes.Buffer) }}
	largePool sync.Pool
)

const KeepBody = 1 << 20

func GetBody() *bytes.Buffer { return bodyPool.Get().(*bytes.Buffer) }

// getBody returns a buffer for a body of that length, which may not be true.
func getBody(announced int64) *bytes.Buffer {
	if announced > KeepBody {
		if large, ok := largePool.Get().(*bytes.Buffer); ok {
			return large
		}
	}
	return GetBody()
}

func PutBody(buf *bytes.Buffer) {
	buf.Reset()
	if buf.Cap() <= KeepBody {
		bodyPool.Put(buf)
	} else {
		largePool.Put(buf)
	}
}

// WithBody reads the request's body, within the limits for one body and for all, and calls
// f with it. Ownership: f must not keep the bytes.
func (s *Server) WithBody(w http.ResponseWriter, r *http.Request, f func(body []byte) error) error {
	return s.WithBodyUpTo(w, r, s.MaxBody, f)
}

// WithBodyUpTo is WithBody with another limit for this one.
func (s *Server) WithBodyUpTo(w http.ResponseWriter, r *http.Request, most int64, f func(body []byte) error) error {
	if r.ContentLength > most {
		return bodyTooLarge(most)
	}
	in := &CountedBody{From: http.MaxBytesReader(w, r.Body, most), All: &s.Bodies, Most: s.MaxBodies}
	defer in.Release()
	buf := getBody(r.ContentLength)
	defer PutBody(buf)
	err := fill(buf, in, r.ContentLength)
	var tooLarge *http.MaxBytesError
	var full *Problem
	switch {
	case errors.As(err, &full):
		return full
	case errors.As(err, &tooLarge):
		return bodyTooLarge(most)
	case err != nil:
		return &Problem{Code: CodeBadBody,
			Detail: fmt.Sprintf("incomplete request body: %v", err), closing: true}
	}
	// The deadline (see Wrap) is for the body only. If it stayed set, it would cancel
	// commands that take longer, because net/http watches the connection in the meantime.
	s.setReadDeadline(w, time.Time{})
	return f(buf.Bytes())
}

// fill reads a body. A large one gets its whole room at once, instead of being copied each time
// it has grown, but only when its beginning has come: anybody can announce one.
func fill(buf *bytes.Buffer, in io.Reader, announced int64) error {
	if announced > KeepBody {
		if _, err := io.CopyN(buf, in, KeepBody); err != nil {
			return err
		}
		buf.Grow(int(announced-KeepBody) + bytes.MinRead)
	}
	_, err := buf.ReadFrom(in)
	return err
}

// CountedBody counts a body's bytes towards the limit for all bodies. It counts bytes as
// they arrive, not the announced length, so that clients which announce a large body and
// send nothing do not block others.
type CountedBody struct {
	From io.Reader
	All  *atomic.Int64
	Most int64
	N    int64
}

func (b *CountedBody) Read(p []byte) (int, error) {
	n, err := b.From.Read(p)
	b.N += int64(n)
	if total := b.All.Add(int64(n)); n > 0 && total > b.Most {
		return n, &Problem{Code: CodeBusy, closing: true,
			Detail: fmt.Sprintf("requests of %d bytes are in progress, the limit is %d: try again", total, b.Most)}
	}
	return n, err
}

// Release subtracts the body's bytes from the total, once the body is no longer needed.
func (b *CountedBody) Release() { b.All.Add(-b.N) }

// setReadDeadline sets the deadline for whatever the client still has to send. Writers
// without support for deadlines have no network connection either.
func (s *Server) setReadDeadline(w http.ResponseWriter, t time.Time) {
	_ = http.NewResponseController(w).SetReadDeadline(t)
}

func bodyTooLarge(most int64) error {
	return Problemf(codeTooLarge, "the body is larger than %d bytes (--max-body)", most)
}

// Parsed reads a body according to its schema and calls f with the fields.
func (s *Server) Parsed(w http.ResponseWriter, r *http.Request, sc Schema, f func(Values) error) error {
	return s.WithBody(w, r, func(body []byte) error {
		if err := ContentType(r, body); err != nil {
			return err
		}
		vs, err := sc.Parse(body)
		if err != nil {
			return err
		}
		return f(vs)
	})
}

// ContentType refuses bodies that are not JSON with the 422 that FastAPI returns. A missing
// content type is treated as JSON, as in older versions of FastAPI: LMCache does not pin
// the version.
func ContentType(r *http.Request, body []byte) error {
	given := r.Header.Get("Content-Type")
	if given == "" || given == "application/json" || len(body) == 0 {
		return nil
	}
	media, _, err := mime.ParseMediaType(given)
	if media == "application/json" || strings.HasPrefix(media, "application/") && strings.HasSuffix(media, "+json") {
		if err == nil || errors.Is(err, mime.ErrInvalidMediaParameter) {
			return nil
		}
	}
	return Faults{notAnObject(asText(body))}
}
