package publish

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// BenchmarkLeader measures the leader's CPU time per chunk, with one router, one server and 8 pods. Each second,
// 1,000 chunks of 256 tokens are stored and 1,000 are evicted. The result includes the router's socket and the
// fake source.
func BenchmarkLeader(b *testing.B) {
	source := newFakeSource()
	r, address := bindRouter(b, "")
	if err := r.socket.SetRcvtimeo(100 * time.Millisecond); err != nil {
		b.Fatal(err)
	}
	pods := []string{"p1:80", "p2:80", "p3:80", "p4:80", "p5:80", "p6:80", "p7:80", "p8:80"}
	p := startLeader(b, Options{Source: source, Map: newFakeMap(mapOf(map[string][]string{"s1": pods})),
		Connect: []string{address}})
	var stopped atomic.Bool
	var reading sync.WaitGroup
	defer reading.Wait()
	defer stopped.Store(true)
	reading.Go(func() {
		for !stopped.Load() {
			_, _ = r.socket.RecvMessageBytes(0) // a timeout is expected
		}
	})
	next := func(i int) routers.Chunk {
		c := chunk(fmt.Sprint("prompt", i/32, "-"), i%32, on("s1", routers.CPU))
		c.Tokens = routers.PackedTokens{Packed: packedTokens, Width: 4}
		return c
	}
	const perTick = 10
	tick := time.NewTicker(perTick * time.Millisecond)
	defer tick.Stop()
	before := testutil.CPUTime()
	i := 0
	for b.Loop() {
		evicted := next(i - 6400)
		evicted.Copies = nil
		source.update(next(i), evicted)
		i++
		if i%perTick == 0 {
			<-tick.C
		}
	}
	b.StopTimer()
	b.ReportMetric(float64((testutil.CPUTime()-before).Microseconds())/float64(i), "cpu-µs/chunk")
	b.ReportMetric(float64(p.Status().Bytes)/float64(i), "bytes/chunk")
}

// packedTokens is 256 token IDs of four bytes each. The two high bytes of each ID are 0.
var packedTokens = func() []byte {
	b := make([]byte, 1024)
	for i := range b {
		if i%4 < 2 {
			b[i] = byte(i)
		}
	}
	return b
}()
