package e2e

import (
	"errors"
	"fmt"
	"syscall"
	"time"

	zmq "github.com/pebbe/zmq4"
)

func interruptedCall(err error) bool {
	switch zmq.AsErrno(err) {
	case zmq.Errno(syscall.EAGAIN), zmq.Errno(syscall.EINTR):
		return true
	}
	return false
}

var errNoReply = errors.New("no reply")

// dealer sends requests to one of the ROUTER sockets. After a request without a reply it
// uses a new connection, so that a late reply is not mistaken for the next one.
type dealer struct {
	zctx *zmq.Context
	addr string
	sock *zmq.Socket
}

func connect(zctx *zmq.Context, kind zmq.Type, to string) (*zmq.Socket, error) {
	sock, err := zctx.NewSocket(kind)
	if err != nil {
		return nil, err
	}
	err = errors.Join(sock.SetLinger(0), sock.SetReconnectIvl(20*time.Millisecond), sock.Connect("tcp://"+to))
	if err != nil {
		return nil, errors.Join(err, sock.Close())
	}
	return sock, nil
}

// request sends a frame and waits for the reply.
func (d *dealer) request(frame []byte, timeout time.Duration) ([]byte, error) {
	if d.sock == nil {
		sock, err := connect(d.zctx, zmq.DEALER, d.addr)
		if err != nil {
			return nil, err
		}
		d.sock = sock
	}
	if _, err := d.sock.SendMessage([][]byte{{}, frame}); err != nil {
		return nil, err
	}
	if err := d.sock.SetRcvtimeo(timeout); err != nil {
		return nil, err
	}
	deadline := time.Now().Add(timeout)
	for {
		parts, err := d.sock.RecvMessageBytes(0)
		if err == nil {
			if len(parts) != 2 || len(parts[0]) != 0 {
				return nil, fmt.Errorf("reply has the frames %x, want an empty one and the payload", parts)
			}
			return parts[1], nil
		}
		if !interruptedCall(err) {
			return nil, err
		}
		if time.Now().After(deadline) {
			return nil, errors.Join(fmt.Errorf("%w on %s within %s", errNoReply, d.addr, timeout), d.close())
		}
	}
}

func (d *dealer) close() error {
	if d.sock == nil {
		return nil
	}
	err := d.sock.Close()
	d.sock = nil
	return err
}
