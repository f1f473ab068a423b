package e2e

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
)

// BenchmarkIdleLeader measures a leader's CPU usage while 3,000 MP servers, each with its own disk, only send
// heartbeats, and then the duration of a scrape. It compares this build with the previous release.
func BenchmarkIdleLeader(b *testing.B) {
	b.Run("current", func(b *testing.B) { benchmarkIdleLeader(b, Binary(b)) })
	b.Run(previousRelease, func(b *testing.B) { benchmarkIdleLeader(b, Released(b, previousRelease)) })
}

func benchmarkIdleLeader(b *testing.B, binary string) {
	const fleet, heartbeat = 3000, 5 * time.Second
	r := Start(b, Options{Binary: binary, Coordinator: true})
	var setupRequests atomic.Int64 // those that the leader sends once for each server
	disks := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) {
		switch q.URL.Path {
		case "/config/adapters":
			setupRequests.Add(1)
			_, _ = io.WriteString(w, `{"adapters":[{"type_name":"fs"}]}`)
		case "/healthcheck":
			_, _ = io.WriteString(w, `{"status":"healthy"}`)
		case "/metrics", "/status":
			w.WriteHeader(http.StatusNotFound)
		default:
			setupRequests.Add(1)
			w.WriteHeader(http.StatusNotImplemented)
			_, _ = io.WriteString(w, `{"detail":"adapter fs does not support listing"}`)
		}
	})}
	var ports []int
	for range fleet { // each at an address of its own
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			b.Fatal(err)
		}
		ports = append(ports, l.Addr().(*net.TCPAddr).Port)
		go func() { _ = disks.Serve(l) }() // until Close
	}
	defer disks.Close()
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64, IdleConnTimeout: idleConnTimeout}}
	send := func(method, path, body string) {
		req, err := http.NewRequestWithContext(b.Context(), method, r.URL(path), strings.NewReader(body))
		if err != nil {
			b.Error(err)
			return
		}
		req.Header.Set("Content-Type", "application/json")
		answer, err := client.Do(req)
		if err != nil {
			b.Error(err)
			return
		}
		defer answer.Body.Close()
		if text, err := io.ReadAll(answer.Body); err != nil || answer.StatusCode != http.StatusOK {
			b.Errorf("%s %s: %d %.200s, %v", method, path, answer.StatusCode, text, err)
		}
	}
	// each calls do for all servers, evenly over a time.
	each := func(within time.Duration, do func(n int)) {
		tick := time.NewTicker(within * 30 / fleet)
		defer tick.Stop()
		for n := 0; n < fleet; n += 30 {
			var some sync.WaitGroup
			for i := range 30 {
				some.Go(func() { do(n + i) })
			}
			some.Wait()
			<-tick.C
		}
	}
	each(heartbeat, func(n int) {
		send("POST", "/instances", fmt.Sprintf(`{"instance_id":"mp-%d","ip":"127.0.0.1","http_port":%d}`, n, ports[n]))
		send("POST", "/events", fmt.Sprintf(`{"batches":[{"instance_id":"mp-%d","incarnation":1,"seq":1,
			"event_type":"store","tier":"l2","backend":"fs","entries":[
			{"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472},"size_bytes":1}]}]}`, n, n))
	})
	beat := func() { each(heartbeat, func(n int) { send("PUT", fmt.Sprintf("/instances/mp-%d/heartbeat", n), "") }) }
	// The leader is idle once it has examined the disks of all servers, which it begins after a pause.
	for began, quietBeats := time.Now(), 0; ; quietBeats++ {
		beat()
		if setupRequests.Swap(0) > 0 {
			quietBeats = 0
		} else if quietBeats == 4 {
			b.Logf("the leader was idle %v after the last registration", time.Since(began).Round(time.Second))
			break
		}
		if time.Since(began) > 15*time.Minute {
			b.Fatal("the leader keeps examining the servers")
		}
	}
	used := func() time.Duration {
		t, err := loadgen.CPUTime([]int{r.Pid()})
		if err != nil {
			b.Fatal(err)
		}
		return t
	}
	before, began := used(), time.Now()
	for b.Loop() {
		beat()
	}
	b.ReportMetric(100*(used()-before).Seconds()/time.Since(began).Seconds(), "%core")

	const scrapes = 10
	before, began = used(), time.Now()
	for range scrapes {
		send("GET", "/metrics", "")
	}
	b.ReportMetric(float64(time.Since(began).Milliseconds())/scrapes, "ms/scrape")
	b.ReportMetric(float64((used()-before).Milliseconds())/scrapes, "cpu-ms/scrape")
}
