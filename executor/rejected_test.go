package executor

import (
	"net"
	"os"
	"syscall"
	"testing"
)

// A move may skip the health check of a destination that rejects connections, but not of one that drops them.
func TestIsRejected(t *testing.T) {
	for cause, want := range map[error]bool{syscall.ECONNREFUSED: true, os.ErrDeadlineExceeded: false} {
		if got := isRejected(unreachable(&net.OpError{Op: "dial", Err: cause})); got != want {
			t.Errorf("%v: got %v, want %v", cause, got, want)
		}
	}
}
