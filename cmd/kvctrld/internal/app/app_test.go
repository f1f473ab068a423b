package app

import (
	"errors"
	"fmt"
	"net"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator"
)

// TestSpareProcessors tests that a replica raises GOMAXPROCS only if it serves MP servers and nothing else has set it.
func TestSpareProcessors(t *testing.T) {
	t.Setenv("GOMAXPROCS", "")
	cores := runtime.NumCPU()
	original := runtime.GOMAXPROCS(cores)
	defer runtime.GOMAXPROCS(original)
	var c Config
	wantAfterRaise := func(when string, want int) {
		t.Helper()
		c.raiseGOMAXPROCS()
		if got := runtime.GOMAXPROCS(0); got != want {
			t.Errorf("%s: got GOMAXPROCS %d on %d cores, want %d", when, got, cores, want)
		}
	}

	wantAfterRaise("without MP servers", cores)

	c.Coordinator.Addr = ":9300"
	wantAfterRaise("with MP servers", cores+2)
	wantAfterRaise("second replica in the process", cores+2)

	runtime.GOMAXPROCS(cores + 1) // Any value other than the number of cores stands for a container's limit.
	wantAfterRaise("with a CPU limit", cores+1)

	runtime.GOMAXPROCS(cores)
	t.Setenv("GOMAXPROCS", "9")
	wantAfterRaise("with the environment variable", cores)
}

func TestAdvertisedURL(t *testing.T) {
	for _, tt := range []struct {
		c     Config
		bound string
		want  string
	}{
		{c: Config{PeerAddr: "127.0.0.1:9400"}, bound: "[::]:9000", want: "http://127.0.0.1:9000"},
		{c: Config{PeerAddr: "10.0.0.1:9400"}, bound: "0.0.0.0:9000", want: "http://10.0.0.1:9000"},
		{
			c:     Config{PeerAddr: "0.0.0.0:9400", PeerAdvertise: "n1.kv:9400", TLSCert: "c"},
			bound: "0.0.0.0:9000",
			want:  "https://n1.kv:9000",
		},
		{c: Config{PeerAddr: "0.0.0.0:9400"}, bound: "0.0.0.0:9000", want: "http://127.0.0.1:9000"},
		{c: Config{PeerAddr: "10.0.0.1:9400"}, bound: "10.1.0.1:9000", want: "http://10.1.0.1:9000"},
		{c: Config{AdvertiseURL: "http://kv/1", PeerAddr: "10.0.0.1:9400"}, bound: "0.0.0.0:9000", want: "http://kv/1"},
	} {
		if got := advertisedURL(tt.c, tt.bound); got != tt.want {
			t.Errorf("%+v on %s: got %s, want %s", tt.c, tt.bound, got, tt.want)
		}
	}
}

// Any replica can become the leader, which needs the API key to send commands to MP servers. But a replica requires
// the key on its own ports only if one of them serves MP servers.
func TestServe_APIKeys(t *testing.T) {
	for addr, wantAuth := range map[string]bool{"": false, "127.0.0.1:9300": true} {
		p := process{
			Coordinator: coordinator.Coordinator{Addr: addr, Keys: []string{"k"}},
			log:         hclog.NewNullLogger(),
		}
		err := p.addAccess()
		if gotAuth := p.access != nil; err != nil || gotAuth != wantAuth {
			t.Errorf("MP address %q: got authentication = %t and error %v, want %t", addr, gotAuth, err, wantAuth)
		}
	}
}

// The REST servers that listen share half of the process's file descriptors, here 512 of 1024.
func TestMaxConns(t *testing.T) {
	var before syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &before); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &before); err != nil {
			t.Error(err)
		}
	}()
	if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: 1024, Max: before.Max}); err != nil {
		t.Fatal(err)
	}
	coordinator := coordinator.Coordinator{Addr: "0.0.0.0:9300"}
	for _, tt := range []struct {
		what string
		c    Config
		want int
	}{
		{"serve", Config{Controller: true}, 512},
		{"coordinator", Config{Coordinator: coordinator}, 512},
		{"both", Config{Controller: true, Coordinator: coordinator}, 256},
	} {
		if got := tt.c.maxConns(); got != tt.want {
			t.Errorf("%s: got %d connections, want %d", tt.what, got, tt.want)
		}
	}
}

func TestWithBusyPorts_NamesAllOfThem(t *testing.T) {
	var ports []int
	for range 2 {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		ports = append(ports, l.Addr().(*net.TCPAddr).Port)
	}
	c := Config{Controller: true, Host: "127.0.0.1", Port: ports[0], ReplyPort: ports[1]}
	err := c.withBusyPorts(syscall.EADDRINUSE)
	want := fmt.Sprintf("in use: --port %d, --monitor-ports reply %d.", ports[0], ports[1])
	if !errors.Is(err, syscall.EADDRINUSE) || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want the original error and %q", err, want)
	}
}
