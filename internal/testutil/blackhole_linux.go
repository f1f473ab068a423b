package testutil

import (
	"errors"
	"net"
	"syscall"
	"testing"
	"time"
)

// BlackHole makes a loopback port behave like one of a lost machine, until the test ends. It listens with a backlog
// that is already full, so that the kernel drops every attempt to connect.
func BlackHole(t testing.TB, port int) {
	t.Helper()
	var l net.Listener
	err := Poll(10*time.Second, func() (err error) { // libzmq closes its ports in the background.
		l, err = listen(port)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	if err := shrinkBacklog(l.(*net.TCPListener)); err != nil {
		t.Fatal(err)
	}
	conn, err := net.DialTimeout("tcp", l.Addr().String(), 3*time.Second)
	var netErr net.Error
	switch {
	case err == nil:
		t.Cleanup(func() { conn.Close() })
	case errors.As(err, &netErr) && netErr.Timeout(): // Another client has filled the backlog.
	default:
		t.Fatal(err)
	}
}

// shrinkBacklog leaves room for one connection.
func shrinkBacklog(l *net.TCPListener) error {
	raw, err := l.SyscallConn()
	if err != nil {
		return err
	}
	var listenErr error
	err = raw.Control(func(fd uintptr) { listenErr = syscall.Listen(int(fd), 0) })
	return errors.Join(err, listenErr)
}
