package loadgen

import (
	"strings"
	"testing"
	"testing/iotest"
)

func TestAnswers(t *testing.T) {
	fromKVCtrl := "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
	fromLMCache := "HTTP/1.1 422 Unprocessable Content\r\ndate: x\r\ncontent-length:5000\r\n\r\n" +
		strings.Repeat("x", 5000)
	for _, tt := range []struct {
		name, text              string
		wantStatus, wantBodyLen int
		wantErr                 string // a substring of the error
	}{
		{name: "kvctrl's", text: fromKVCtrl, wantStatus: 200, wantBodyLen: 2},
		{name: "LMCache's, longer than the buffer", text: fromLMCache, wantStatus: 422, wantBodyLen: 5000},
		{name: "truncated", text: fromKVCtrl[:40], wantErr: "connection closed after 40 bytes"},
		{name: "two at once", text: fromKVCtrl + fromKVCtrl, wantErr: "bytes after a response"},
		{
			name:        "chunked",
			text:        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
			wantStatus:  200,
			wantBodyLen: 12,
		},
		{name: "without a length", text: "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n", wantErr: "no Content-Length"},
		{
			name:    "negative length",
			text:    "HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
			wantErr: `Content-Length is " -1"`,
		},
		{name: "not HTTP", text: "SSH-2.0-OpenSSH\r\n\r\n", wantErr: "want an HTTP/1.1"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := responseReader{r: strings.NewReader(tt.text)}
			if tt.wantErr == "" { // A valid response may arrive one byte at a time.
				r.r = iotest.OneByteReader(r.r)
			}
			status, body, err := r.next()
			if (err == nil) != (tt.wantErr == "") || err != nil && !strings.Contains(err.Error(), tt.wantErr) {
				t.Fatalf("got error %v, want %q", err, tt.wantErr)
			}
			if status != tt.wantStatus || len(body) != tt.wantBodyLen {
				t.Errorf("got status %d and %d bytes, want %d and %d", status, len(body), tt.wantStatus, tt.wantBodyLen)
			}
		})
	}
}
