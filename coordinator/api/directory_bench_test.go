package api

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// standaloneNode is a Node that has no cluster and always acts as the leader.
type standaloneNode struct{ *cluster.Node }

func (standaloneNode) NodeID() string { return "n1" }

func (standaloneNode) IsLeader() bool { return true }

func (standaloneNode) Leader() (cluster.Leader, bool) { return cluster.Leader{NodeID: "n1"}, true }

func (standaloneNode) Read(context.Context, cluster.Read) (cluster.Freshness, error) {
	return cluster.Freshness{}, nil
}

// BenchmarkDirectory measures lookups and matches over HTTP on loopback, with four clients in the
// same process, in a directory of placements in L1 and L2.
func BenchmarkDirectory(b *testing.B) {
	const (
		placements     = 10_000_000
		prompts        = 64
		vocabularySize = 128_256 // of Llama 3.1
	)
	for _, world := range []int{1, 8} {
		dir := &directory.Directory{}
		for i := range 8 {
			dir.Register(directory.Registration{ID: fmt.Sprintf("mp-%d", i), IP: "10.0.0.1", HTTPPort: 8080,
				RegistrationID: uint64(i + 1)}, 256)
		}
		part := chunks.SingleNodeLayout(chunks.Family{Model: "meta-llama/Llama-3.1-8B-Instruct", Width: 32}, world)[0]
		store := func(i int, hashes []byte) {
			for tier, backend := range map[chunks.Tier]string{chunks.L1: "dram", chunks.L2: "fs"} {
				h := chunks.Holder{Instance: fmt.Sprintf("mp-%d", i%8), Incarnation: 1790000000, Tier: tier,
					Backend: backend}
				dir.Chunks().Store(h, []chunks.Family{part.Family},
					[]chunks.Run{{Ranks: part.All, Size: 4 << 20, Hashes: hashes}})
			}
		}
		hashes := make([]byte, 32*1024)
		// Each call of store adds 1024 chunks, with a placement for each tier and rank.
		for i := range placements / 2 / world / 1024 {
			for at := 0; at < len(hashes); at += 8 {
				binary.LittleEndian.PutUint64(hashes[at:], rand.Uint64())
			}
			store(i, hashes)
		}
		s, err := New(Options{Node: standaloneNode{cluster.New()}, State: fsm.New(fsm.Options{}), Directory: dir,
			Outbox: outbox.New(outbox.Options{}), Addr: "127.0.0.1:0"})
		if err != nil {
			b.Fatal(err)
		}
		if err := s.Open(); err != nil {
			b.Fatal(err)
		}
		ctx, stop := context.WithCancel(b.Context())
		ended := make(chan error)
		go func() { ended <- s.Serve(ctx) }()
		hasher, err := tokens.New(tokens.Blake3, 256)
		if err != nil {
			b.Fatal(err)
		}
		for _, n := range []int{2048, 32768} {
			var bodies []string
			for i := range prompts {
				prompt := make([]uint32, n)
				for j := range prompt {
					prompt[j] = rand.Uint32N(vocabularySize)
				}
				store(i, hasher.Hashes(nil, prompt))
				bodies = append(bodies, fmt.Sprintf(`{"token_ids":%s,"model_name":%q,"world_size":%d}`,
					tokensJSON(prompt), part.Model, world))
			}
			for _, path := range []string{"lookup", "match"} {
				b.Run(fmt.Sprintf("%s/%d/ranks=%d", path, n, world), func(b *testing.B) {
					benchmarkPosts(b, "http://"+s.Addr()+"/directory/"+path, bodies)
				})
			}
		}
		stop()
		if err := <-ended; err != nil {
			b.Error(err)
		}
	}
}

// benchmarkPosts posts the bodies to url from parallel clients, and reports the throughput and the CPU time.
func benchmarkPosts(b *testing.B, url string, bodies []string) {
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 8}}
	defer client.CloseIdleConnections()
	b.ReportAllocs()
	b.SetParallelism(2)
	start := testutil.CPUTime()
	b.RunParallel(func(pb *testing.PB) {
		for i := rand.IntN(len(bodies)); pb.Next(); i++ {
			resp, err := client.Post(url, "application/json", strings.NewReader(bodies[i%len(bodies)]))
			if err != nil {
				b.Error(err)
				return
			}
			size, err := io.Copy(io.Discard, resp.Body)
			resp.Body.Close()
			if err != nil || resp.StatusCode != 200 || size < 100 {
				b.Errorf("got status %d, %d bytes and error %v; want 200 and at least 100 bytes",
					resp.StatusCode, size, err)
				return
			}
		}
	})
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "/s")
	// Unlike throughput, CPU time is meaningful on a busy machine.
	b.ReportMetric(float64((testutil.CPUTime()-start).Microseconds())/float64(b.N), "cpu-us/op")
}
