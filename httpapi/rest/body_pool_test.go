package rest

import (
	"bytes"
	"strings"
	"testing"
)

// A body within bytes.MinRead of KeepBody needs a large buffer, which must come from that pool.
func TestBodyBuffers_AreReusedAroundKeepBody(t *testing.T) {
	for _, size := range []int{KeepBody - 1, KeepBody, KeepBody + 1} {
		read := func() *byte {
			buf := getBodyFor(int64(size))
			defer PutBody(buf)
			if err := readBody(buf, bytes.NewReader(make([]byte, size)), int64(size)); err != nil || buf.Len() != size {
				t.Fatalf("got %d bytes and error %v, want %d bytes", buf.Len(), err, size)
			}
			return &buf.Bytes()[0]
		}
		if first, second := read(), read(); first != second {
			t.Errorf("got a new buffer for the second body of %d bytes, want the first one reused", size)
		}
	}
}

func TestReadBody_KeepsLongPromptsInTheSmallPool(t *testing.T) {
	for _, size := range []int{5000, 32 << 10, 32<<10 + 1, 650_000, 1_000_000} {
		request := strings.Repeat("1234567", size)[:size]
		buf := bytes.NewBufferString(request[:300])
		if err := readBody(buf, strings.NewReader(request[300:]), int64(size)); err != nil || buf.String() != request {
			t.Errorf("got %d bytes and error %v, want the request of %d bytes", buf.Len(), err, size)
		}
		if buf.Cap() > KeepBody {
			t.Errorf("got a buffer of %d bytes for %d, want at most %d", buf.Cap(), size, KeepBody)
		}
	}
}

func TestReadBody_HeaderReservesNoMemory(t *testing.T) {
	var buf bytes.Buffer
	if err := readBody(&buf, strings.NewReader("{"), KeepBody); err == nil || buf.Cap() > 4096 {
		t.Errorf("got a buffer of %d bytes and error %v, want at most 4096 and an error", buf.Cap(), err)
	}
}

func TestReadBody_OfUnknownLength(t *testing.T) {
	for _, size := range []int{0, 1, KeepBody, KeepBody + 1, 3 * KeepBody} {
		body := bytes.Repeat([]byte("1234567"), size/7+1)[:size]
		var buf bytes.Buffer
		if err := readBody(&buf, bytes.NewReader(body), -1); err != nil || !bytes.Equal(buf.Bytes(), body) {
			t.Errorf("got %d bytes and %v, want the original %d", buf.Len(), err, size)
		}
	}
}
