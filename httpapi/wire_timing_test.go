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
	"syscall"
	"testing"
	"time"
)

// wireConns is how many connections ask at once, as wrk -c4 does.
const wireConns = 4

// BenchmarkWire measures what a router sees: lookups from another process over four kept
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

// benchmarkWire looks up a prompt that one of the instances holds, or none; each of them
// holds another. If the server has tokens, one is shown.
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
		b.Fatal(got)
	}
	asker := exec.Command(os.Args[0], "-test.run", "^TestAsker$", "-asker.addr", r.s.Addr(), "-asker.requests",
		strconv.Itoa(b.N), "-asker.token", token)
	asker.Stdin, asker.Stderr = bytes.NewReader([]byte(body)), os.Stderr
	b.ResetTimer()
	before := processorTime(b)
	if out, err := asker.Output(); err != nil {
		b.Fatalf("%v: %s", err, out)
	}
	used := processorTime(b) - before
	b.ReportMetric(float64(used.Nanoseconds())/1000/float64(b.N), "server-us/op")
	b.ReportMetric(float64((asker.ProcessState.UserTime()+asker.ProcessState.SystemTime()).Nanoseconds())/1000/float64(
		b.N), "client-us/op")
}

func (r *rig) serveQuickly() { r.serve() }

func processorTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

var (
	askerAddr     = flags.String("asker.addr", "", "the server that TestAsker asks, for BenchmarkWire")
	askerRequests = flags.Int("asker.requests", 0, "how often")
	askerToken    = flags.String("asker.token", "", "Authorization that it shows")
)

// TestAsker is the other process of BenchmarkWire. It sends the body from its standard
// input the given number of times, and reads as little as possible of the answers.
func TestAsker(t *testing.T) {
	if *askerAddr == "" {
		t.Skip("only for BenchmarkWire")
	}
	body, err := io.ReadAll(os.Stdin)
	if err != nil {
		t.Fatal(err)
	}
	shown := ""
	if *askerToken != "" {
		shown = "Authorization: " + *askerToken + "\r\n"
	}
	request := fmt.Appendf(nil,
		"POST /lookup HTTP/1.1\r\nHost: %s\r\n%sContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s",
		*askerAddr, shown, len(body), body)
	var askers sync.WaitGroup
	for i := range wireConns {
		askers.Go(func() {
			conn, err := net.Dial("tcp", *askerAddr)
			if err != nil {
				t.Error(err)
				return
			}
			defer conn.Close()
			answer := make([]byte, 4096)
			for range (*askerRequests + i) / wireConns {
				if _, err := conn.Write(request); err != nil {
					t.Error(err)
					return
				}
				n, err := conn.Read(answer)
				if err != nil || !bytes.HasPrefix(answer[:n], []byte("HTTP/1.1 200 OK\r\n")) ||
					!bytes.HasSuffix(answer[:n], []byte("}")) {
					t.Errorf("%v: %s", err, answer[:n])
					return
				}
			}
		})
	}
	askers.Wait()
}
