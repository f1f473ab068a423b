// Package testutil finds free ports, waits for conditions, and measures CPU time and memory. Its subdirectories contain
// the other test support that several top-level packages share.
package testutil

import (
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"testing"
)

// Ports are chosen below the kernel's range for outgoing connections, so that no client
// takes one between the check and its use.
const (
	firstPort = 12000
	lastPort  = 32000
	blockSize = 250

	// The recorded scenarios use these ports. A replay substitutes its own ports for them, so the two must not overlap.
	firstRecorded = 21300
	lastRecorded  = 21999
)

// ports is the unused part of this process's current block of ports. A process reserves a block by listening on its
// first port. This keeps the tests of packages that run in parallel from taking each other's ports, which they may bind
// late or repeatedly.
var ports struct {
	sync.Mutex
	next, end int
	held      []net.Listener // the reservations, which last until the process ends
}

// FreePorts returns the first of n consecutive TCP ports that are free on 127.0.0.1 and
// that no earlier call has returned.
func FreePorts(t testing.TB, n int) int {
	t.Helper()
	ports.Lock()
	defer ports.Unlock()
	for range 1000 {
		if ports.next+n > ports.end && !takeBlock() {
			continue
		}
		base := ports.next
		ports.next += n
		if portsFree(base, n) {
			return base
		}
	}
	t.Fatalf("no %d consecutive free ports from %d to %d", n, firstPort, lastPort)
	return 0
}

// ClosedAddr returns a loopback address that refuses connections. The port of a closed listener would not do, because
// the kernel may give it to another test.
func ClosedAddr(t testing.TB) string {
	t.Helper()
	return "127.0.0.1:" + strconv.Itoa(FreePorts(t, 1))
}

// takeBlock tries to reserve a random block. The caller holds the lock of ports.
func takeBlock() bool {
	first := firstPort + blockSize*rand.IntN((lastPort-firstPort)/blockSize)
	if first <= lastRecorded && first+blockSize > firstRecorded {
		return false
	}
	l, err := listen(first)
	if err != nil {
		return false
	}
	ports.held = append(ports.held, l)
	ports.next = first + 1
	ports.end = first + blockSize
	return true
}

func portsFree(base, n int) bool {
	for port := base; port < base+n; port++ {
		l, err := listen(port)
		if err != nil {
			return false
		}
		l.Close()
	}
	return true
}

func listen(port int) (net.Listener, error) {
	return net.Listen("tcp", "127.0.0.1:"+strconv.Itoa(port))
}
