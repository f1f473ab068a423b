package e2e

import (
	"bytes"
	"crypto/rand"
	"errors"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestNetwork_Directions checks that a drop affects one direction only, that heal ends it,
// that the test still reaches all replicas, and that the network leaves nothing behind.
func TestNetwork_Directions(t *testing.T) {
	var prefix string // of the network's namespaces
	t.Run("network", func(t *testing.T) {
		n := newNetwork(t)
		prefix = n.prefix
		_, firstHost := n.add()
		_, secondHost := n.add()
		first := listenIn(t, n.namespace(0), firstHost)
		second := listenIn(t, n.namespace(1), secondHost)
		outside := listenIn(t, "", n.host())
		wantDelivery := func(what string, from, to *net.UDPConn, want bool) {
			t.Helper()
			if got := packetArrives(t, from, to, want); got != want {
				t.Errorf("%s: a packet arrives: %v, want %v", what, got, want)
			}
		}
		wantDelivery("first to second", first, second, true)
		wantDelivery("second to first", second, first, true)

		n.drop(0, 1)
		wantDelivery("first to second, cut", first, second, false)
		wantDelivery("second to first, the other cut", second, first, true)
		wantDelivery("test to second", outside, second, true)
		wantDelivery("second to test", second, outside, true)
		wantDelivery("first to test", first, outside, true)

		n.heal()
		wantDelivery("first to second, healed", first, second, true)
	})
	if prefix == "" {
		return // The subtest was skipped.
	}
	if names, err := filepath.Glob(filepath.Join(namespaces, prefix+"*")); err != nil || len(names) > 0 {
		t.Errorf("left behind: %q, %v", names, err)
	}
}

// listenIn opens a socket in a namespace.
func listenIn(t *testing.T, namespace, host string) *net.UDPConn {
	t.Helper()
	var conn *net.UDPConn
	err := inNamespace(namespace, func() (err error) {
		conn, err = net.ListenUDP("udp4", &net.UDPAddr{IP: net.ParseIP(host)})
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// packetArrives reports whether a packet from one socket reaches another. It tries for much longer if the packet is
// expected, because packets can be dropped during address resolution and delayed on a busy machine. Each call sends a
// random payload, so that a late packet of an earlier call does not count.
func packetArrives(t *testing.T, from, to *net.UDPConn, expected bool) bool {
	t.Helper()
	tries := 3
	if expected {
		tries = 150
	}
	packet := []byte(rand.Text())
	for range tries {
		if _, err := from.WriteTo(packet, to.LocalAddr()); err != nil {
			t.Fatal(err)
		}
		if err := to.SetReadDeadline(time.Now().Add(200 * time.Millisecond)); err != nil {
			t.Fatal(err)
		}
		got := make([]byte, len(packet))
		for {
			_, _, err := to.ReadFrom(got)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				break
			}
			if err != nil {
				t.Fatal(err)
			}
			if bytes.Equal(got, packet) {
				return true
			}
		}
	}
	return false
}
