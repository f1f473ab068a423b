package loadgen

import (
	"strings"
	"testing"
	"testing/iotest"
)

func TestAnswers(t *testing.T) {
	ours := "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
	theirs := "HTTP/1.1 422 Unprocessable Content\r\ndate: x\r\ncontent-length:5000\r\n\r\n" + strings.Repeat("x", 5000)
	for _, c := range []struct {
		name, text string
		status     int
		body       int
		err        string
	}{
		{"ours", ours, 200, 2, ""},
		{"LMCache's, longer than the buffer", theirs, 422, 5000, ""},
		{"cut off", ours[:40], 0, 0, "connection closed after 40 bytes"},
		{"two at once", ours + ours, 0, 0, "bytes after a response"},
		{"in chunks", "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n", 200, 12, ""},
		{"of no length", "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n", 0, 0, "no Content-Length"},
		{"of a wrong length", "HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n", 0, 0, `Content-Length is " -1"`},
		{"no HTTP", "SSH-2.0-OpenSSH\r\n\r\n", 0, 0, "want an HTTP/1.1"},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := responseReader{r: strings.NewReader(c.text)}
			if c.err == "" { // in single bytes, which must make no difference
				r.r = iotest.OneByteReader(r.r)
			}
			status, body, err := r.next()
			if (err == nil) != (c.err == "") || err != nil && !strings.Contains(err.Error(), c.err) {
				t.Fatalf("error %v, want %q", err, c.err)
			}
			if status != c.status || len(body) != c.body {
				t.Errorf("status %d and %d bytes, want %d and %d", status, len(body), c.status, c.body)
			}
		})
	}
}
