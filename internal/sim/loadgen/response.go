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

// maxHeaderBytes limits the status line and the headers of a response.
const maxHeaderBytes = 64 << 10

// chunkedLength is the length that readHead returns for a response with chunked encoding.
const chunkedLength = -1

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
	var (
		received  int // bytes in a.buf
		bodyStart int // 0 until the headers are complete
		total     int // size of the headers and the body; 0 until a Content-Length has been read
	)
	incomplete := func() bool { return total == 0 || received < total }
	for incomplete() {
		if received == len(a.buf) {
			a.buf = append(a.buf, make([]byte, len(a.buf))...)
		}
		n, err := a.r.Read(a.buf[received:])
		received += n
		if err != nil && incomplete() {
			if errors.Is(err, io.EOF) {
				err = fmt.Errorf("connection closed after %d bytes of a response", received)
			}
			return 0, nil, err
		}
		if bodyStart > 0 {
			isChunked := total == 0
			if isChunked && bytes.HasSuffix(a.buf[:received], lastChunk) {
				return status, a.buf[bodyStart:received], nil
			}
			continue
		}

		const blankLine = "\r\n\r\n"
		headEnd := bytes.Index(a.buf[:received], []byte(blankLine))
		if headEnd < 0 {
			if received > maxHeaderBytes {
				return 0, nil, errors.New("the response headers are too long or incomplete")
			}
			continue
		}
		bodyStart = headEnd + len(blankLine)
		var length int
		if status, length, err = readHead(a.buf[:headEnd]); err != nil {
			return 0, nil, fmt.Errorf("%w; its body is %.200q", err, a.buf[bodyStart:received])
		}
		if length != chunkedLength {
			total = bodyStart + length
		} else if bytes.HasSuffix(a.buf[bodyStart:received], lastChunk) {
			return status, a.buf[bodyStart:received], nil
		}
	}
	if received > total {
		return 0, nil, fmt.Errorf("%d unexpected bytes after a response of %d bytes", received-total, total)
	}
	return status, a.buf[bodyStart:received], nil
}

// readHead returns the status of a response, and its Content-Length or chunkedLength.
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
			return status, chunkedLength, nil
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
