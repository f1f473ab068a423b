package simworker

import (
	"fmt"
	"strings"
	"syscall"
	"time"

	zmq "github.com/pebbe/zmq4"
)

// receivePollInterval is how long a receive blocks before its caller checks for cancellation.
const receivePollInterval = 50 * time.Millisecond

// dial creates a socket that is connected to host:port, with LMCache's options: all
// defaults, and unsent messages are lost when the socket is closed.
func dial(zctx *zmq.Context, kind zmq.Type, url string) (*zmq.Socket, error) {
	sock, err := zctx.NewSocket(kind)
	if err != nil {
		return nil, fmt.Errorf("make %s socket: %w", kind, err)
	}
	url = "tcp://" + strings.TrimPrefix(url, "tcp://")
	err = sock.SetLinger(0)
	if err == nil {
		err = sock.SetIpv6(strings.Contains(url, "[")) // names are resolved as by LMCache's workers
	}
	if err == nil {
		err = sock.SetReconnectIvl(50 * time.Millisecond)
	}
	if err == nil {
		err = sock.SetRcvtimeo(receivePollInterval)
	}
	if err == nil {
		err = sock.Connect(url)
	}
	if err != nil {
		sock.Close()
		return nil, fmt.Errorf("connect to %s: %w", url, err)
	}
	return sock, nil
}

// isRetryable reports whether a socket error only means that there is nothing to receive yet, or that a signal arrived.
func isRetryable(err error) bool {
	switch zmq.AsErrno(err) {
	case zmq.Errno(syscall.EAGAIN), zmq.Errno(syscall.EINTR):
		return true
	}
	return false
}
