package engines

import (
	"encoding/json"
	"fmt"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// BenchmarkQuery measures POST /query without the network, for a prompt of 8,192 tokens. Each MP server has four pods
// and a part of the prompt. With engine events, each pod has half of that part in GPU memory.
func BenchmarkQuery(b *testing.B) {
	const chunkSize, blockSize, podsPerServer = 256, 16, 4
	prompt := sequence(1, 8192)
	body, err := json.Marshal(map[string]any{"model_name": "m", "token_ids": prompt})
	if err != nil {
		b.Fatal(err)
	}
	for _, numServers := range []int{2, 32} {
		for _, engineEvents := range []bool{false, true} {
			b.Run(fmt.Sprintf("servers=%d/engine_events=%t", numServers, engineEvents), func(b *testing.B) {
				f, servers := newTestFleet(b, chunkSize), map[string]podmap.Server{}
				for i := range numServers {
					id, held := fmt.Sprint("mp-", i), prompt[:len(prompt)*(i+1)/numServers]
					f.report(id, directory.Store, "", f.hasher.Hashes(nil, held))
					var server podmap.Server
					for j := range podsPerServer {
						address := fmt.Sprintf("10.0.%d.%d:8000", i, j)
						server.Pods = append(server.Pods, podmap.Pod{Address: address})
						if engineEvents {
							f.publish(f.addEngine(address, id, 1)[0], gpuBlocks(held[:len(held)/2], blockSize, "", 1))
						}
					}
					servers[id] = server
				}
				f.podMap = podmap.Map{}.With(servers)
				if got := len(f.query(prompt, "")); got != numServers*podsPerServer {
					b.Fatalf("got %d pods, want %d", got, numServers*podsPerServer)
				}
				runtime.LockOSThread()
				defer runtime.UnlockOSThread()
				b.ReportAllocs()
				var response []byte
				start := threadCPUTime(b)
				for b.Loop() {
					response, _, _ = f.quick("application/json", body, response[:0])
				}
				b.ReportMetric(float64(threadCPUTime(b)-start)/float64(b.N), "cpu-ns/op")
			})
		}
	}
}

// threadCPUTime returns the CPU time of the calling thread in nanoseconds, which other load hardly affects.
func threadCPUTime(b *testing.B) int64 {
	var t unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t); err != nil {
		b.Fatal(err)
	}
	return t.Nano()
}
