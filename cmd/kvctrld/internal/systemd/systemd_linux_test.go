package systemd

import (
	"crypto/rand"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
)

// fakeSystemd returns the environment of a first start, and a channel with that of the start after each stored socket.
func fakeSystemd(t *testing.T) (first Manager, next <-chan Manager) {
	first.notifySocket = "@" + rand.Text()
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Net: "unixgram", Name: first.notifySocket})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	starts := make(chan Manager, 2)
	go func() {
		store := map[string]int{}
		for message, rights := make([]byte, 512), make([]byte, 64); ; {
			n, rightsLen, _, _, err := conn.ReadMsgUnix(message, rights)
			if err != nil {
				return
			}
			var fds []int
			if control, _ := syscall.ParseSocketControlMessage(rights[:rightsLen]); len(control) > 0 {
				fds, _ = syscall.ParseUnixRights(&control[0])
			}
			switch command, name, _ := strings.Cut(string(message[:n]), "\nFDNAME="); command {
			case "FDSTORE=1":
				store[name] = fds[0]
				passed, _ := syscall.Dup(fds[0])
				starts <- Manager{first.notifySocket, os.NewFile(uintptr(passed), name), name}
			case "FDSTOREREMOVE=1":
				syscall.Close(store[name])
			case "BARRIER=1":
				syscall.Close(fds[0])
			}
		}
	}()
	return first, starts
}

func mustListen(t *testing.T, m Manager, addr string) net.Listener {
	t.Helper()
	listener, err := m.Listen(addr, func(err error) { t.Error(err) })
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	return listener
}

func TestListen_ConnectionsWaitForTheNextProcess(t *testing.T) {
	for _, isSocketUnit := range []bool{false, true} {
		first, next := fakeSystemd(t)
		old := mustListen(t, first, "127.0.0.1:0")
		old.Close()
		client, err := net.Dial("tcp", old.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		client.Close()
		second := <-next
		if isSocketUnit {
			second.inheritedName = "agent.socket"
		}
		if got := mustListen(t, second, "127.0.0.1:0").Addr(); got.String() != old.Addr().String() {
			t.Errorf("got a socket at %s, want the one at %s", got, old.Addr())
		}
	}
}

func TestListen_AnotherAddressReplacesTheStoredSocket(t *testing.T) {
	first, next := fakeSystemd(t)
	old := mustListen(t, first, "127.0.0.1:0")
	old.Close()
	second := <-next
	mustListen(t, second, old.Addr().String()) // This needs the same port.
	if third := <-next; third.inheritedName == second.inheritedName {
		t.Errorf("both sockets have the name %s", third.inheritedName)
	}
}
