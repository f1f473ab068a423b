package listenerr

import (
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
)

func TestExplain(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for _, tt := range []struct{ address, want string }{
		{taken.Addr().String(), "address already in use: take another"},
		{"192.0.2.1:0", "not an address of this machine"}, // reserved for documentation
		{"127.0.0.1:99999", "invalid port"},
	} {
		l, err := net.Listen("tcp", tt.address)
		if err == nil {
			l.Close()
			t.Errorf("%s could be bound", tt.address)
			continue
		}
		text := Explain(err, "take another").Error()
		if !strings.Contains(text, tt.want) ||
			strings.Count(text, "take another")+strings.Count(text, "not an address") > 1 {
			t.Errorf("%s: %q, want %q", tt.address, text, tt.want)
		}
	}
}

func TestForeign(t *testing.T) {
	for cause, want := range map[error]bool{
		syscall.EADDRNOTAVAIL: true, syscall.EAFNOSUPPORT: true, &net.DNSError{Err: "no such host"}: true,
		syscall.EADDRINUSE: false, syscall.EACCES: false,
		syscall.EMFILE: false, syscall.ENFILE: false, syscall.ENOBUFS: false,
	} {
		if got := Foreign(&net.OpError{Op: "listen", Err: os.NewSyscallError("socket", cause)}); got != want {
			t.Errorf("%v: %t, want %t", cause, got, want)
		}
	}
}
