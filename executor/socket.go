package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"syscall"
	"time"

	zmq "github.com/pebbe/zmq4"
	"golang.org/x/sys/unix"
)

const (
	// maxSockets is enough for every open command to wait for a hung engine with eight ranks.
	maxSockets = 16384
	minSockets = 512
	// filesPerSocket are its connection, libzmq's signal, and reqSocket.signal.
	filesPerSocket = 3
)

// socketLimit returns how many requests may be in progress. Above minSockets, they get a quarter of the process's file
// descriptors.
func socketLimit() int {
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil {
		return minSockets
	}
	return int(min(max(files.Cur/4/filesPerSocket, minSockets), maxSockets))
}

// zmqContext returns the context of all requests. The default one holds only 1,023 sockets.
var zmqContext = sync.OnceValues(func() (*zmq.Context, error) {
	c, err := zmq.NewContext()
	if err != nil {
		return nil, err
	}
	return c, c.SetMaxSockets(2 * maxSockets) // A closed socket counts until libzmq has reaped it.
})

// reqSocket is a REQ socket that waits in Go's network poller. A wait inside libzmq would occupy an OS thread, and
// could not be canceled. It never reconnects, so all its requests reach the process that made the handshake.
type reqSocket struct {
	*zmq.Socket
	signal      *os.File // a duplicate of ZMQ_FD, which becomes readable when the socket's state may have changed
	endpoint    string
	respondedAt time.Time // of the last response, or zero
}

// connect returns a socket that has begun to connect to an endpoint. The kernel retransmits a request even after its
// socket is closed, but not for longer than ackTimeout.
func connect(endpoint string, ackTimeout time.Duration) (*reqSocket, error) {
	c, err := zmqContext()
	if err != nil {
		return nil, err
	}
	s, err := c.NewSocket(zmq.REQ)
	if err != nil {
		return nil, err
	}
	fd, err := s.GetFd()
	err = errors.Join(err, s.SetLinger(0), s.SetImmediate(true), s.SetMaxmsgsize(maxReply), s.SetIpv6(true),
		s.SetTcpMaxrt(ackTimeout), s.SetReconnectIvl(-1),
		s.SetReqRelaxed(1),   // POLLOUT then shows the connection during a request too. No second request is sent.
		s.SetHandshakeIvl(0)) // Only the request's deadline limits the handshake.
	if err == nil {
		err = s.Connect(endpoint)
	}
	if err == nil {
		fd, err = unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("connect %s: %w", endpoint, err), s.Close())
	}
	return &reqSocket{Socket: s, signal: os.NewFile(uintptr(fd), "ZMQ_FD"), endpoint: endpoint}, nil
}

func (s *reqSocket) hasResponded() bool { return !s.respondedAt.IsZero() }

// isConnected reports whether the socket can send now.
func (s *reqSocket) isConnected() bool {
	state, err := s.GetEvents()
	return err == nil && state&zmq.POLLOUT != 0
}

// errConnectionLost means that a response can no longer arrive. The worker may have the request.
var errConnectionLost = errors.New("the connection was lost")

// await waits until the socket can send (POLLOUT) or receive (POLLIN). The wait for a response ends early with
// errConnectionLost. After an error, the socket must be closed.
func (s *reqSocket) await(ctx context.Context, want zmq.State) error {
	signal, err := s.signal.SyscallConn()
	if err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, func() { _ = s.signal.SetReadDeadline(time.Now()) })
	waitErr := signal.Read(func(uintptr) bool {
		var state zmq.State
		state, err = s.GetEvents() // This also resets the signal.
		if err == nil && want == zmq.POLLIN && state == 0 {
			err = errConnectionLost
		}
		return err != nil || state&want != 0
	})
	if !stop() {
		return ctx.Err()
	}
	return cmp.Or(err, waitErr)
}

func (s *reqSocket) close() error { return errors.Join(s.signal.Close(), s.Close()) }
