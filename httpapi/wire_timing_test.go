package httpapi

import (
	"bytes"
	flags "flag"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// wireConns is the number of concurrent connections, as with wrk -c4.
const wireConns = 4

// BenchmarkWire measures what a router sees: lookups from another process over four persistent
// connections. On a busy machine, rely on server-us/op, the CPU time of this process per
// lookup, including the kernel's part.
func BenchmarkWire(b *testing.B) {
	for _, n := range []int{2048, 8192, 32768} {
		b.Run(fmt.Sprintf("hit/%d", n), func(b *testing.B) { benchmarkWire(b, n, true, 10, (*rig).serveQuickly) })
		b.Run(fmt.Sprintf("token-hit/%d", n), func(b *testing.B) {
			benchmarkWire(b, n, true, 10, (*rig).serveQuickly, withTokens(b))
		})
		b.Run(fmt.Sprintf("net-http-hit/%d", n), func(b *testing.B) {
			benchmarkWire(b, n, true, 10, (*rig).serveSlowly)
		})
	}
	for _, instances := range []int{10, 100, 1000, 10_000} {
		b.Run(fmt.Sprintf("instances/%d/hit", instances), func(b *testing.B) {
			benchmarkWire(b, 2048, true, instances, (*rig).serveQuickly)
		})
		b.Run(fmt.Sprintf("instances/%d/miss", instances), func(b *testing.B) {
			benchmarkWire(b, 2048, false, instances, (*rig).serveQuickly)
		})
	}
}

// benchmarkWire looks up a prompt that one instance holds if hit is set. Every instance also holds a prompt of its own.
// If options are given, the client sends an API token.
func benchmarkWire(b *testing.B, tokens int, hit bool, instances int, serve func(*rig), change ...func(*Options)) {
	r := newRig(b, change...)
	token := ""
	if len(change) > 0 {
		token = "Bearer read"
	}
	for i := range instances {
		name := "instance-" + strconv.Itoa(i)
		r.register(name, 0)
		r.admit(name, 0, "LocalCPUBackend", chain(b, "builtin@0", counting(1_000_000+1000*i, 512))...)
	}
	prompt := counting(100_000, tokens)
	if hit {
		r.admit("instance-0", 0, "LocalCPUBackend", chain(b, "builtin@0", prompt)...)
	}
	serve(r)
	body := lookupBody(prompt, "")
	if got := layout(b, r.send("POST", "/lookup", body, "Authorization", token)); (got != "{}") != hit {
		b.Fatalf("got layout %s, want a hit: %t", got, hit)
	}
	client := exec.Command(os.Args[0], "-test.run", "^TestWireClient$", "-client.addr", r.s.Addr(), "-client.requests",
		strconv.Itoa(b.N), "-client.token", token)
	client.Stdin, client.Stderr = bytes.NewReader([]byte(body)), os.Stderr
	b.ResetTimer()
	before := testutil.CPUTime()
	if out, err := client.Output(); err != nil {
		b.Fatalf("running the client: %v: %s", err, out)
	}
	used := testutil.CPUTime() - before
	b.ReportMetric(float64(used.Nanoseconds())/1000/float64(b.N), "server-us/op")
	used = client.ProcessState.UserTime() + client.ProcessState.SystemTime()
	b.ReportMetric(float64(used.Nanoseconds())/1000/float64(b.N), "client-us/op")
}

func (r *rig) serveQuickly() { r.serve() }

var (
	clientAddr     = flags.String("client.addr", "", "server address for TestWireClient")
	clientRequests = flags.Int("client.requests", 0, "number of requests")
	clientToken    = flags.String("client.token", "", "value of the Authorization header")
)

// TestWireClient is the other process of BenchmarkWire. It sends the body from its standard
// input the given number of times, and reads as little as possible of the responses.
func TestWireClient(t *testing.T) {
	if *clientAddr == "" {
		t.Skip("only for BenchmarkWire")
	}
	body, err := io.ReadAll(os.Stdin)
	testutil.Must(t, err)
	authHeader := ""
	if *clientToken != "" {
		authHeader = "Authorization: " + *clientToken + "\r\n"
	}
	request := fmt.Appendf(nil,
		"POST /lookup HTTP/1.1\r\nHost: %s\r\n%sContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s",
		*clientAddr, authHeader, len(body), body)
	var clients sync.WaitGroup
	for i := range wireConns {
		clients.Go(func() {
			conn, err := net.Dial("tcp", *clientAddr)
			if err != nil {
				t.Error(err)
				return
			}
			defer conn.Close()
			response := make([]byte, 4096)
			for range (*clientRequests + i) / wireConns {
				if _, err := conn.Write(request); err != nil {
					t.Error(err)
					return
				}
				n, err := conn.Read(response)
				if err != nil || !bytes.HasPrefix(response[:n], []byte("HTTP/1.1 200 OK\r\n")) ||
					!bytes.HasSuffix(response[:n], []byte("}")) {
					t.Errorf("got %q and error %v, want a complete response with status 200", response[:n], err)
					return
				}
			}
		})
	}
	clients.Wait()
}
