package p2p

import (
	"net"
	"sync"
	"testing"
)

func TestGreet(t *testing.T) {
	for greeting, want := range map[string]Transport{
		"\xff\x00\x00\x00\x00\x00\x00\x00\x01\x7f": ZeroMQ,
		"\x00\x00\x18\x04\x00\x00\x00\x00\x00":     GRPC,
		"SSH-2.0-OpenSSH":                          UnknownTransport,
		"":                                         UnknownTransport,
	} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		var serving sync.WaitGroup
		serving.Go(func() {
			if conn, err := listener.Accept(); err == nil {
				_, _ = conn.Write([]byte(greeting))
				conn.Close()
			}
		})
		state, got := Greet(t.Context(), listener.Addr().String())
		listener.Close()
		serving.Wait()
		if state != PortOpen || got != want {
			t.Errorf("greeting %q: got state %d and %q, want an open port with %q", greeting, state, got, want)
		}
	}
}
