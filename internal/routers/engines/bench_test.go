package engines

import (
	"encoding/json"
	"fmt"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// BenchmarkQuery measures POST /query without the network, for a prompt of 8,192 tokens. Each MP server has four pods
// and a part of the prompt. With engine events, each pod has half of that part in GPU memory.
func BenchmarkQuery(b *testing.B) {
	const chunkSize, blockSize, podsPerServer = 256, 16, 4
	prompt := tokenRange(1, 8192)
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
							cache := f.addEngine(address, id, 1)[0]
							f.publish(cache, gpuBlocks(held[:len(held)/2], blockSize, "", 1))
						}
					}
					servers[id] = server
				}
				f.podMap = podmap.Map{}.WithServers(servers)
				if got := len(f.query(prompt, "")); got != numServers*podsPerServer {
					b.Fatalf("got %d pods, want %d", got, numServers*podsPerServer)
				}
				runtime.LockOSThread()
				defer runtime.UnlockOSThread()
				b.ReportAllocs()
				var response []byte
				start := threadCPUTime(b)
				for b.Loop() {
					response, _, _ = f.fastPath("application/json", body, response[:0])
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

// hashSequence generates distinct, well-distributed engine hashes.
type hashSequence uint64

// fill overwrites hashes with the next values of the sequence.
func (s *hashSequence) fill(hashes []uint64) {
	for i := range hashes {
		*s++
		hashes[i] = uint64(*s) * 0x9e3779b97f4a7c15
	}
}

// BenchmarkFind looks up a prompt of 8,192 tokens. Each of 100 pods has a prefix of the prompt, and 20 other prompts.
func BenchmarkFind(b *testing.B) {
	const numPods, blockSize = 100, 16
	idx := newIndex(1<<40, nil)
	e := &Engines{index: idx, pods: map[string]*pod{}}
	var sequence hashSequence
	store := func(engine *modelEngine, tokens []uint32) {
		hashes := make([]uint64, len(tokens)/blockSize)
		sequence.fill(hashes)
		engine.publish(kvevents.Event{
			Kind: kvevents.Stored, BlockSize: blockSize, Tokens: tokens[:blockSize*len(hashes)], Hashes: hashes,
		})
	}
	prompt := tokenRange(1, 8192)
	for i := range numPods {
		address := fmt.Sprint(i)
		engine := newModelEngine(idx, address, blockSize)
		engine.cache.pod.streams = []*stream{{cache: engine.cache}}
		e.pods[address] = engine.cache.pod
		store(engine, prompt[:len(prompt)*(i+1)/numPods])
		for j := range 20 {
			store(engine, tokenRange(100000*i+5000*j, 4096))
		}
	}
	var matches []routers.PrefixMatch
	b.ReportAllocs()
	for b.Loop() {
		matches = e.Find(&routers.Query{Tokens: prompt}, matches[:0])
	}
	if len(matches) != numPods {
		b.Fatalf("got %d matches, want %d", len(matches), numPods)
	}
}

// BenchmarkApply applies batches of 512 new blocks, each of which gets one copy.
func BenchmarkApply(b *testing.B) {
	engine := newModelEngine(newIndex(1<<40, nil), "a", 16)
	event := kvevents.Event{
		Kind: kvevents.Stored, BlockSize: 16, Tokens: make([]uint32, 8192), Hashes: make([]uint64, 512),
	}
	var sequence hashSequence
	b.ReportAllocs()
	for b.Loop() {
		event.Tokens[0]++
		sequence.fill(event.Hashes)
		engine.publish(event)
	}
}
