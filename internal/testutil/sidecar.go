package testutil

import (
	"context"
	"io"
	"net"
	"sync"
	"testing"
)

// Sidecar returns the address of a proxy for backend that behaves like the sidecar of a service mesh: it accepts every
// connection, but connects to backend only when the client has sent its first bytes. It stops when the test ends.
func Sidecar(t testing.TB, backend string) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var serving sync.WaitGroup
	t.Cleanup(func() {
		listener.Close()
		serving.Wait()
	})
	serving.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			serving.Go(func() { forwardAfterFirstBytes(t.Context(), client, backend) })
		}
	})
	return listener.Addr().String()
}

// forwardAfterFirstBytes serves one connection, until either side closes it or ctx ends.
func forwardAfterFirstBytes(ctx context.Context, client net.Conn, backend string) {
	defer client.Close()
	stop := context.AfterFunc(ctx, func() { client.Close() })
	defer stop()

	first := make([]byte, 1024)
	n, err := client.Read(first)
	if err != nil {
		return
	}
	server, err := new(net.Dialer).DialContext(ctx, "tcp", backend)
	if err != nil {
		return
	}
	var responding sync.WaitGroup
	responding.Go(func() {
		_, _ = io.Copy(client, server)
		client.Close()
	})
	_, _ = server.Write(first[:n]) // After an error, the copy fails too.
	_, _ = io.Copy(server, client)
	server.Close()
	responding.Wait()
}
