package executor

import (
	"fmt"
	"net"
	"os"
	"regexp"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// TCP retransmits a request even after its socket is closed. It must not overtake later commands when a partition ends.
func TestReuse_Partition(t *testing.T) {
	t.Parallel()
	f, w := newReusingFixture(t, Options{Deadline: 4 * time.Second}), startWorker(t, 0, replyTokens(4))
	host := startHost(t, w)
	f.register("i", 0, host.port, "")
	f.wantDone(pinOf("i", 4), 4)

	host.mu.Lock()
	conn := host.open[0].(*net.TCPConn) // Any later one is a probe.
	host.mu.Unlock()
	setFilter(t, conn, dropPackets)
	f.wantFailure(clearOf("i"), registry.EventTimedOut, CauseTimeout, "")
	setFilter(t, conn, passPackets)

	f.wantDone(pinOf("i", 4), 4)
	memlog.Eventually(t, "the kernel has nothing left to retransmit", func() bool { return !hasUnsentBytes(t, conn) })
	f.wantDone(pinOf("i", 4), 4)
	w.wantCommands(t, "PinWorkerMsg", "PinWorkerMsg", "PinWorkerMsg")
}

// A command ends when the kernel gives up on its connection, and the commands behind it do not wait for its deadline.
func TestReuse_OutageEndsCommand(t *testing.T) {
	t.Parallel()
	f := newReusingFixture(t, Options{Deadline: time.Hour})
	w := startWorker(t, 0, replyTokens(4))
	host := startHost(t, w)
	f.register("i", 0, host.port, "")
	f.wantDone(pinOf("i", 4), 4)

	host.mu.Lock()
	conn := host.open[0].(*net.TCPConn)
	host.mu.Unlock()
	setFilter(t, conn, dropPackets)
	lost := f.detach(clearOf("i"))
	f.wantDone(pinOf("i", 4), 4)
	f.wantFailure(lost, registry.EventTimedOut, CauseTimeout, "the connection was lost; it may still execute")
	w.wantCommands(t, "PinWorkerMsg", "PinWorkerMsg")
}

// The arguments of setFilter that begin and end a partition.
const (
	dropPackets = 0       // TCP never sees the packet.
	passPackets = 1 << 20 // more than any packet has
)

// setFilter makes the kernel keep that many bytes of each packet for a connection.
func setFilter(t *testing.T, conn *net.TCPConn, bytes uint32) {
	t.Helper()
	raw, err := conn.SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	program := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: bytes}}
	wantError(t, raw.Control(func(fd uintptr) {
		wantError(t, unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &program), nil)
	}), nil)
}

// hasUnsentBytes reports whether the other end of a connection has sent bytes that are not acknowledged.
func hasUnsentBytes(t *testing.T, conn net.Conn) bool {
	t.Helper()
	from, to := conn.RemoteAddr().(*net.TCPAddr).Port, conn.LocalAddr().(*net.TCPAddr).Port

	// A row has "address:port address:port state tx_queue:rx_queue" in hexadecimal. Match a tx_queue other than 0.
	withQueue := regexp.MustCompile(fmt.Sprintf(`:%04X \w+:%04X \w\w 0*[1-9A-F]\w*:`, from, to))
	for _, name := range []string{"/proc/net/tcp", "/proc/net/tcp6"} {
		if table, _ := os.ReadFile(name); withQueue.Match(table) { // A machine without IPv6 lacks the second.
			return true
		}
	}
	return false
}
