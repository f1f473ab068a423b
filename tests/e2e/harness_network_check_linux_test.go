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
	var left string
	t.Run("network", func(t *testing.T) {
		n := newNetwork(t)
		left = n.prefix
		_, first := n.add()
		_, second := n.add()
		a, b, outside := listenIn(t, n.namespace(0), first), listenIn(t, n.namespace(1), second),
			listenIn(t, "", n.host())
		reaches := func(what string, from, to *net.UDPConn, want bool) {
			t.Helper()
			if got := sends(t, from, to, want); got != want {
				t.Errorf("%s: a packet arrives: %v, want %v", what, got, want)
			}
		}
		reaches("first to second", a, b, true)
		reaches("second to first", b, a, true)
		n.drop(0, 1)
		reaches("first to second, cut", a, b, false)
		reaches("second to first, the other cut", b, a, true)
		reaches("test to second", outside, b, true)
		reaches("second to test", b, outside, true)
		reaches("first to test", a, outside, true)
		n.heal()
		reaches("first to second, healed", a, b, true)
	})
	if left == "" {
		return // skipped
	}
	if names, err := filepath.Glob(filepath.Join(namespaces, left+"*")); err != nil || len(names) > 0 {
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

// sends reports whether what one socket sends reaches another. Packets may be dropped while an address is being
// resolved, and late on a busy machine: one that should arrive gets time, and one of an earlier call does not count.
func sends(t *testing.T, from, to *net.UDPConn, should bool) bool {
	t.Helper()
	tries := 3
	if should {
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
		for err := error(nil); err == nil; {
			if _, _, err = to.ReadFrom(got); err == nil && bytes.Equal(got, packet) {
				return true
			}
			if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
				t.Fatal(err)
			}
		}
	}
	return false
}
