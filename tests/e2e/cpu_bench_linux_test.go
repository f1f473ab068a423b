package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// The benchmarks in this file compare the CPU time of this build with that of the previous release. The two take turns,
// so the ratio is meaningful on a busy machine. Run them with -benchtime 10x.

// workload is a process, and a function that makes it do one round of work.
type workload struct {
	pid   int
	round func()
}

// compareCPU reports the CPU time per operation of both workloads, and their ratio.
func compareCPU(b *testing.B, unit string, opsPerRound int, current, previous workload) {
	current.round() // Warm up.
	previous.round()
	currentStart, previousStart := cpuTimeOf(b, current.pid), cpuTimeOf(b, previous.pid)
	for b.Loop() {
		current.round()
		previous.round()
	}
	currentUsed, previousUsed := cpuTimeOf(b, current.pid)-currentStart, cpuTimeOf(b, previous.pid)-previousStart
	ops := float64(b.N * opsPerRound)
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(currentUsed.Seconds()*1e6/ops, "cpu-us/"+unit)
	b.ReportMetric(previousUsed.Seconds()*1e6/ops, "previous-cpu-us/"+unit)
	b.ReportMetric(currentUsed.Seconds()/previousUsed.Seconds(), "ratio")
}

// cpuTimeOf returns the CPU time that processes have used since they started.
func cpuTimeOf(t testing.TB, pids ...int) time.Duration {
	used, err := loadgen.CPUTime(pids)
	if err != nil {
		t.Fatal(err)
	}
	return used
}

// BenchmarkLongLookupCPU looks up long prompts on both ports. A hit is cached entirely, and a miss not at all.
func BenchmarkLongLookupCPU(b *testing.B) {
	for _, tokens := range []int{100_000, 400_000} {
		random := rand.New(rand.NewPCG(1, 2))
		prompts := map[string][]int64{"hit": randomPrompt(random, tokens), "miss": randomPrompt(random, tokens)}
		for _, plane := range []struct {
			name   string
			start  func(b *testing.B, binary string, prompt []int64) *Replica
			routes []string
		}{
			{"controller", startControllerWith, []string{"/lookup", "/query"}},
			{"coordinator", startCoordinatorWith, []string{"/directory/match", "/directory/lookup", "/query"}},
		} {
			b.Run(fmt.Sprint(tokens, "/", plane.name), func(b *testing.B) {
				current := plane.start(b, Binary(b), prompts["hit"])
				previous := plane.start(b, Released(b, previousRelease), prompts["hit"])
				for _, route := range plane.routes {
					for _, outcome := range []string{"hit", "miss"} {
						b.Run(route[1:]+"/"+outcome, func(b *testing.B) {
							compareCPU(b, "request", longLookupsPerRound,
								repeatedLookup(b, current, route, prompts[outcome], outcome == "hit"),
								repeatedLookup(b, previous, route, prompts[outcome], outcome == "hit"))
						})
					}
				}
			})
		}
	}
}

const (
	holderID            = "holder"
	longLookupsPerRound = 20
)

// startControllerWith starts a replica and an engine that holds a prompt.
func startControllerWith(b *testing.B, binary string, prompt []int64) *Replica {
	r := Start(b, Options{Binary: binary})
	startWorker(b, r, simworker.Options{Instance: holderID, ChunkSize: tokensPerChunk}).Store(prompt)
	at := newClient(b, r)
	Eventually(b, readyTimeout, "the delivery of all events", func() error {
		got, err := at.lookup(prompt)
		if err == nil && got[holderID] <= len(prompt)-tokensPerChunk {
			err = fmt.Errorf("got %v, want all chunks of %d tokens", got, len(prompt))
		}
		return err
	})
	return r
}

// startCoordinatorWith starts a replica and an MP server that holds a prompt.
func startCoordinatorWith(b *testing.B, binary string, prompt []int64) *Replica {
	r := Start(b, Options{Binary: binary, Coordinator: true})
	server := startReporter(b, simserver.Options{ID: holderID, Coordinators: []string{r.URL("")}})
	server.Store(prompt)
	server.Report(b.Context())
	awaitPlacements(b, r, len(prompt)/tokensPerChunk)
	return r
}

func repeatedLookup(b *testing.B, r *Replica, route string, prompt []int64, wantHit bool) workload {
	body := queryBody("sim", prompt)
	if route == "/lookup" {
		body, _ = json.Marshal(map[string]any{"tokens": prompt})
	}
	return workload{pid: r.Pid(), round: func() {
		for range longLookupsPerRound {
			resp, err := r.client.Post(r.URL(route), "application/json", bytes.NewReader(body))
			if err != nil {
				b.Fatal(err)
			}
			got, err := io.ReadAll(resp.Body)
			resp.Body.Close()
			if err != nil || resp.StatusCode != http.StatusOK || bytes.Contains(got, []byte(holderID)) != wantHit {
				b.Fatalf("got %d %.300s and error %v, want 200 and hit=%t", resp.StatusCode, got, err, wantHit)
			}
		}
	}}
}

// randomPrompt returns token IDs from the vocabulary of Llama 3.
func randomPrompt(random *rand.Rand, tokens int) []int64 {
	ids := make([]int64, tokens)
	for i := range ids {
		ids[i] = random.Int64N(128_256)
	}
	return ids
}

// startReporter starts an MP server without L2 that sends its events only when Report is called.
func startReporter(t testing.TB, o simserver.Options) *simserver.Server {
	o.Key, o.MemoryOnly, o.Flush, o.Patience = securedAPIKey, true, time.Hour, readyTimeout
	server, err := simserver.New(o)
	if err == nil {
		err = server.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = server.Stop() }) // Its deregistration does not matter.
	return server
}

// awaitPlacements waits until the index of a replica has exactly that many placements.
func awaitPlacements(t testing.TB, r *Replica, want int) {
	t.Helper()
	Eventually(t, fleetTimeout(want), "the delivery of all events", func() error {
		resp, err := r.client.Get(r.URL("/directory/stats"))
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		var stats struct {
			Placements int `json:"num_placements"`
		}
		if err = json.NewDecoder(resp.Body).Decode(&stats); err == nil && stats.Placements != want {
			err = fmt.Errorf("got %d placements, want %d", stats.Placements, want)
		}
		return err
	})
}
