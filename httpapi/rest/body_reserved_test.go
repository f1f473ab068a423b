package rest

import (
	"errors"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestReadReservedBody(t *testing.T) {
	const headSize, maxBody = 100, 1000
	s := &Server{MaxBody: maxBody}
	for _, size := range []int{0, headSize, headSize + 1, 2 * headSize, 2*headSize + 1, maxBody, maxBody + 1} {
		for _, declared := range []int{size, -1} {
			t.Run(fmt.Sprintf("%d bytes declared as %d", size, declared), func(t *testing.T) {
				sent, reserved := strings.Repeat("abcdefg", size)[:size], headSize
				r := httptest.NewRequest("POST", "/pin", strings.NewReader(sent))
				r.ContentLength = int64(declared)
				got, err := s.ReadReservedBody(httptest.NewRecorder(), r, headSize, func(head []byte, n int64) error {
					if string(head) != sent[:headSize] {
						t.Errorf("got the head %q, want the first %d bytes", head, headSize)
					}
					reserved = int(n)
					return nil
				})
				if size > maxBody {
					if err == nil || ProblemOf(err).Code != codeTooLarge {
						t.Errorf("got %v, want %s", err, codeTooLarge)
					}
				} else if err != nil || string(got) != sent || reserved < size {
					t.Errorf("got %d bytes with %d reserved (%v), want the whole body", len(got), reserved, err)
				}
			})
		}
	}

	t.Run("a refused body is discarded", func(t *testing.T) {
		body, full := strings.NewReader(strings.Repeat("a", maxBody)), errors.New("full")
		_, err := s.ReadReservedBody(httptest.NewRecorder(), httptest.NewRequest("POST", "/pin", body), headSize,
			func([]byte, int64) error { return full })
		if !errors.Is(err, full) || body.Len() > 0 {
			t.Errorf("got %v and %d unread bytes, want the refusal and none", err, body.Len())
		}
	})
}
