package p2p

import (
	"net"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

func TestGreet(t *testing.T) {
	for greeting, want := range map[string]Transport{
		"\xff\x00\x00\x00\x00\x00\x00\x00\x01\x7f": ZeroMQ,
		"\x00\x00\x18\x04\x00\x00\x00\x00\x00":     GRPC,
		"SSH-2.0-OpenSSH":                          UnknownTransport,
		"":                                         UnknownTransport,
	} {
		server := greeter(t, greeting)
		for route, address := range map[string]string{"direct": server, "sidecar": testutil.Sidecar(t, server)} {
			if state, got := Greet(t.Context(), address); state != PortOpen || got != want {
				t.Errorf("greeting %q, %s: got state %d and %q, want an open port with %q", greeting, route, state, got,
					want)
			}
		}
	}
}

// greeter returns the address of a server that sends a greeting on each connection, and nothing else.
func greeter(t *testing.T, greeting string) string {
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
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			_, _ = conn.Write([]byte(greeting))
			conn.Close()
		}
	})
	return listener.Addr().String()
}
