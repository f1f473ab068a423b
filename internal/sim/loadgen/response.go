package loadgen

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strconv"
)

// maxResponseBytes limits a response. A lookup's response has a few hundred bytes, or a few thousand in a large fleet.
const maxResponseBytes = 16 << 20

// responseReader reads HTTP/1.1 responses from a connection with one request at a time. It supports only what
// controllers use for a lookup: a status, and either a Content-Length or chunked encoding.
type responseReader struct {
	r   io.Reader
	buf []byte
}

// lastChunk terminates a chunked response. It cannot occur inside JSON.
var lastChunk = []byte("\r\n0\r\n\r\n")

// next reads one response. body is valid until the next call. A chunked body is not decoded, so it starts with a chunk
// size.
func (a *responseReader) next() (status int, body []byte, err error) {
	if a.buf == nil {
		a.buf = make([]byte, 4096)
	}
	var n, head, whole int
	for whole == 0 || n < whole {
		if n == len(a.buf) {
			a.buf = append(a.buf, make([]byte, len(a.buf))...)
		}
		more, err := a.r.Read(a.buf[n:])
		n += more
		if err != nil && (whole == 0 || n < whole) {
			if errors.Is(err, io.EOF) {
				err = fmt.Errorf("connection closed after %d bytes of a response", n)
			}
			return 0, nil, err
		}
		if head > 0 && whole == 0 && bytes.HasSuffix(a.buf[:n], lastChunk) {
			return status, a.buf[head:n], nil
		}
		if head > 0 {
			continue
		}
		if end := bytes.Index(a.buf[:n], []byte("\r\n\r\n")); end >= 0 {
			head = end + 4
			length := 0
			if status, length, err = readHead(a.buf[:end]); err != nil {
				return 0, nil, fmt.Errorf("%w; its body is %.200q", err, a.buf[head:n])
			}
			if length >= 0 {
				whole = head + length
			} else if bytes.HasSuffix(a.buf[head:n], lastChunk) {
				return status, a.buf[head:n], nil
			}
		} else if n > 64<<10 {
			return 0, nil, errors.New("the response headers are too long or incomplete")
		}
	}
	if n > whole {
		return 0, nil, fmt.Errorf("%d unexpected bytes after a response of %d bytes", n-whole, whole)
	}
	return status, a.buf[head:n], nil
}

// readHead extracts the status and the Content-Length from the status line and the headers. The length is -1 for a
// chunked response.
func readHead(head []byte) (status, length int, err error) {
	first, rest, _ := bytes.Cut(head, []byte("\r\n"))
	if len(first) < 12 || !bytes.HasPrefix(first, []byte("HTTP/1.1 ")) {
		return 0, 0, fmt.Errorf("the response starts with %.40q, want an HTTP/1.1 status line", first)
	}
	if status, err = strconv.Atoi(string(first[9:12])); err != nil {
		return 0, 0, fmt.Errorf("invalid response status: %w", err)
	}
	for len(rest) > 0 {
		var line []byte
		line, rest, _ = bytes.Cut(rest, []byte("\r\n"))
		name, value, _ := bytes.Cut(line, []byte(":"))
		if bytes.EqualFold(name, []byte("Transfer-Encoding")) &&
			bytes.Equal(bytes.TrimSpace(value), []byte("chunked")) {
			return status, -1, nil
		}
		if !bytes.EqualFold(name, []byte("Content-Length")) {
			continue
		}
		length, err = strconv.Atoi(string(bytes.TrimSpace(value)))
		if err != nil || length < 0 || length > maxResponseBytes {
			return 0, 0, fmt.Errorf("the response's Content-Length is %.40q, want 0 to %d", value, maxResponseBytes)
		}
		return status, length, nil
	}
	return 0, 0, fmt.Errorf("the response with status %d has no Content-Length", status)
}
