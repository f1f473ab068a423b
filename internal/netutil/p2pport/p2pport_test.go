package p2pport

import (
	"context"
	"errors"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

func TestAddress(t *testing.T) {
	for url, want := range map[string]string{
		"10.0.0.1:8200":       "10.0.0.1:8200",
		"tcp://10.0.0.1:8200": "10.0.0.1:8200",
		"gpu-7.rack:8200":     "gpu-7.rack:8200",
		"::1:8200":            "[::1]:8200", // LMCache's f"{host}:{port}"
		"[fd00::7]:8200":      "[fd00::7]:8200",
		"tcp://[fd00::7]:82":  "[fd00::7]:82",
		"fe80::7%eth0:8200":   "[fe80::7%eth0]:8200",
		"":                    "",
		"host":                "",
		":8200":               "",
		"tcp://:8200":         "",
	} {
		if got, err := Address(url); got != want || (err != nil) != (want == "") {
			t.Errorf("%q: %q, %v, want %q", url, got, err, want)
		}
	}
}

func TestCheck(t *testing.T) {
	open, refuses := listener(t, "127.0.0.1"), testutil.ClosedAddr(t)
	port := func(addr string) string { _, p, _ := net.SplitHostPort(addr); return p }
	for _, tt := range []struct {
		name, url, command string
		answers            bool
	}{
		{"open", open, refuses, true},
		{"with a scheme", "tcp://" + open, refuses, true},
		{"a name", "localhost:" + port(open), refuses, true},
		{"every interface", "0.0.0.0:" + port(open), refuses, true},
		{"behind a sidecar", testutil.Sidecar(t, open), refuses, true},
		{"refused", refuses, open, false},
		{"only the sidecar is left", testutil.Sidecar(t, refuses), open, false},
		{"no port", "127.0.0.1", open, false},
		{"no such port", "127.0.0.1:70000", open, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			if err := Check(ctx, tt.url, tt.command); (err == nil) != tt.answers {
				t.Errorf("%v, want an answer: %t", err, tt.answers)
			}
		})
	}
	if l, err := net.Listen("tcp", "[::1]:0"); err == nil { // where there is IPv6
		l.Close()
		url := "::1:" + port(listener(t, "[::1]"))
		if err := Check(t.Context(), url, refuses); err != nil {
			t.Errorf("%s: %v", url, err)
		}
	}
	over, cancel := context.WithCancel(t.Context())
	cancel()
	if err := Check(over, open, open); !errors.Is(err, context.Canceled) {
		t.Errorf("after its deadline: %v", err)
	}
}

// A firewall in front of the P2P port may look like a process that is gone.
func TestAlive(t *testing.T) {
	open, refuses := listener(t, "127.0.0.1"), testutil.ClosedAddr(t)
	mute, err := net.Listen("tcp", "127.0.0.1:0") // accepts and says nothing
	if err != nil {
		t.Fatal(err)
	}
	defer mute.Close()
	silent := mute.Addr().String()
	for _, tt := range []struct {
		name, url, command string
		alive, refused     bool
	}{
		{"both answer", open, open, true, false},
		{"a firewall refuses", refuses, open, true, false},
		{"a firewall drops", silent, open, true, false},
		{"only the P2P port answers", open, refuses, true, false},
		{"gone", refuses, refuses, false, true},
		{"silent", silent, refuses, false, false},
		{"silent, the other way round", refuses, silent, false, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			wait := time.Minute
			if !tt.alive && !tt.refused {
				wait = 200 * time.Millisecond
			}
			ctx, cancel := context.WithTimeout(t.Context(), wait)
			defer cancel()
			err := Alive(ctx, tt.url, tt.command)
			if (err == nil) != tt.alive || errors.Is(err, syscall.ECONNREFUSED) != tt.refused {
				t.Errorf("%v, want an answer: %t, refused: %t", err, tt.alive, tt.refused)
			}
		})
	}
}

// A connection proves nothing: the kernel accepts for a process that is frozen, and a proxy
// for one that is gone.
func TestCheck_AcceptsOnly(t *testing.T) {
	for name, serve := range map[string]func(net.Conn){
		"a frozen process":      func(net.Conn) {},
		"a proxy that hangs up": func(c net.Conn) { c.Close() },
		"another protocol":      func(c net.Conn) { c.Write([]byte("HTTP/1.1 400 Bad Request\r\n\r\n")) },
	} {
		t.Run(name, func(t *testing.T) {
			l, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			defer l.Close()
			go func() { // ends with l
				if c, err := l.Accept(); err == nil {
					serve(c)
				}
			}()
			ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
			defer cancel()
			if err := Check(ctx, l.Addr().String(), ""); err == nil {
				t.Error("it counts as an engine that answers")
			}
		})
	}
}

// A P2P port on another machine's loopback interface cannot be reached, so the command port stands in for it.
func TestAddressToProbe(t *testing.T) {
	for _, tt := range []struct{ p2p, command, want string }{
		{p2p: "localhost:8200", command: "gpu-1:8500", want: "gpu-1:8500"},
		{p2p: "localhost:8200", command: "127.0.0.1:8500", want: "localhost:8200"},
		{p2p: "gpu-1:8200", command: "gpu-1:8500", want: "gpu-1:8200"},
	} {
		if got := addressToProbe(tt.p2p, tt.command); got != tt.want {
			t.Errorf("P2P port %s and command port %s: got %s, want %s", tt.p2p, tt.command, got, tt.want)
		}
	}
}

// listener returns the address of a socket like an engine's.
func listener(t *testing.T, host string) string {
	t.Helper()
	s, err := zmq4.NewSocket(zmq4.REP)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	if err := errors.Join(s.SetIpv6(true), s.Bind("tcp://"+host+":*")); err != nil {
		t.Fatal(err)
	}
	endpoint, err := s.GetLastEndpoint()
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimPrefix(endpoint, "tcp://")
}
