package rest

import (
	"bytes"
	"testing"
)

// The spare capacity makes the buffer of a body just below KeepBody a large one, so it must come from that pool too.
func TestBodyBuffers_AreReusedAroundKeepBody(t *testing.T) {
	for _, size := range []int{KeepBody - KeepBody/16, KeepBody, KeepBody + 1} {
		read := func() *byte {
			buf := getBodyFor(int64(size))
			defer PutBody(buf)
			if err := readBody(buf, bytes.NewReader(make([]byte, size)), int64(size)); err != nil || buf.Len() != size {
				t.Fatalf("read %d of %d bytes: %v", buf.Len(), size, err)
			}
			return &buf.Bytes()[0]
		}
		if first, second := read(), read(); first != second {
			t.Errorf("the second body of %d bytes got a new buffer", size)
		}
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
