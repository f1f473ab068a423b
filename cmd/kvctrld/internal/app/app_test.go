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

	"github.com/kvctrl/kvctrl/coordinator/plane"
)

func TestSpareProcessors(t *testing.T) {
	t.Setenv("GOMAXPROCS", "")
	cores := runtime.NumCPU()
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(cores))
	var c Config
	c.raiseGOMAXPROCS()
	if runtime.GOMAXPROCS(0) != cores {
		t.Errorf("without MP servers: %d processors for %d cores", runtime.GOMAXPROCS(0), cores)
	}
	c.Coordinator.Addr = ":9300"
	for range 2 { // a second replica in this process adds none
		c.raiseGOMAXPROCS()
		if runtime.GOMAXPROCS(0) != cores+2 {
			t.Errorf("%d processors for %d cores", runtime.GOMAXPROCS(0), cores)
		}
	}
	for _, limited := range []func(){
		func() { runtime.GOMAXPROCS(cores + 1) }, // stands for a container's limit, which is another number
		func() { runtime.GOMAXPROCS(cores); t.Setenv("GOMAXPROCS", "9") },
	} {
		limited()
		before := runtime.GOMAXPROCS(0)
		c.raiseGOMAXPROCS()
		if runtime.GOMAXPROCS(0) != before {
			t.Errorf("%d processors, and there may be %d", runtime.GOMAXPROCS(0), before)
		}
	}
}

func TestAdvertisedURL(t *testing.T) {
	for _, tt := range []struct {
		c     Config
		bound string
		want  string
	}{
		{Config{PeerAddr: "127.0.0.1:9400"}, "[::]:9000", "http://127.0.0.1:9000"},
		{Config{PeerAddr: "10.0.0.1:9400"}, "0.0.0.0:9000", "http://10.0.0.1:9000"},
		{Config{PeerAddr: "0.0.0.0:9400", PeerAdvertise: "n1.kv:9400", TLSCert: "c"}, "0.0.0.0:9000",
			"https://n1.kv:9000"},
		{Config{PeerAddr: "0.0.0.0:9400"}, "0.0.0.0:9000", "http://127.0.0.1:9000"},
		{Config{PeerAddr: "10.0.0.1:9400"}, "10.1.0.1:9000", "http://10.1.0.1:9000"},
		{Config{AdvertiseURL: "http://kv/1", PeerAddr: "10.0.0.1:9400"}, "0.0.0.0:9000", "http://kv/1"},
	} {
		if got := advertisedURL(tt.c, tt.bound); got != tt.want {
			t.Errorf("%+v on %s: %s, want %s", tt.c, tt.bound, got, tt.want)
		}
	}
}

// A replica of serve may lead for others that serve MP servers, and so it shows them their key. Its
// own ports ask for that key only if MP servers use one of them.
func TestServe_APIKeys(t *testing.T) {
	for _, addr := range []string{"", "127.0.0.1:9300"} {
		p := process{Config: Config{Coordinator: plane.Coordinator{Addr: addr, Keys: []string{"k"}}},
			log: hclog.NewNullLogger()}
		if err := p.addAccess(); err != nil || (p.access != nil) != (addr != "") {
			t.Errorf("%q: asks for keys: %t, %v", addr, p.access != nil, err)
		}
	}
}

// Two REST servers share the files that clients may take, and only those that listen count.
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
	coordinator := plane.Coordinator{Addr: "0.0.0.0:9300"}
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
			t.Errorf("%s: %d connections, want %d", tt.what, got, tt.want)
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
