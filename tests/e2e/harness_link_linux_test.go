package e2e

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
)

// meteredLink forwards TCP connections, and counts the bytes that their clients send.
type meteredLink struct {
	sent atomic.Int64
	hold sync.RWMutex // While it is locked, nothing reaches the targets.
}

// forward returns an address that leads to target until the test ends.
func (l *meteredLink) forward(t testing.TB, target string) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var copies sync.WaitGroup
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(func() {
		listener.Close()
		cancel()
		copies.Wait()
	})
	pipe := func(to io.Writer, from, other net.Conn) {
		defer context.AfterFunc(ctx, func() { from.Close() })()
		_, _ = io.Copy(to, from) // Both ends notice a failure.
		other.Close()
	}
	copies.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.DialTimeout("tcp", target, requestTimeout)
			if err != nil {
				client.Close()
				continue
			}
			copies.Go(func() { pipe(io.MultiWriter(l, server), client, server) })
			copies.Go(func() { pipe(client, server, client) })
		}
	})
	return listener.Addr().String()
}

func (l *meteredLink) Write(p []byte) (int, error) {
	l.hold.RLock()
	defer l.hold.RUnlock()
	l.sent.Add(int64(len(p)))
	return len(p), nil
}
