package repair

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	simChunkSize    = 4
	simPromptChunks = 4
	// simCapacity is the size of L1 in prompts. One turnover stores that many new prompts.
	simCapacity = 50
	simID       = "mp-1"
)

// simRig is one simulated MP server and a leader, in a synctest bubble.
type simRig struct {
	t        *testing.T
	dir      *directory.Directory
	log      *memlog.Log
	server   *simserver.Server
	repairer *Repairer
	resign   func()

	term, registrations uint64
	nextPrompt          int
	// hot lists the prompts that are accessed once in every five requests, without being stored.
	hot []int
	// portClosed makes the leader's requests to the server fail.
	portClosed atomic.Bool
	prefetches atomic.Int64
	// slow makes each status request take half a second, and slowRequests counts those.
	slow         atomic.Bool
	slowRequests atomic.Int64

	mu sync.Mutex
	// held holds the reports that have been acknowledged but not committed. It is nil unless holdReports was called.
	held [][]directory.Batch
}

// withSimRig runs a test with a server whose L1 is full.
func withSimRig(t *testing.T, configure func(*simserver.Options, *Options), test func(r *simRig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &simRig{t: t, dir: &directory.Directory{}, nextPrompt: 1000}
		r.log = memlog.New(mpfsm.Plane{Directory: r.dir})
		client := client.New("", r)
		healerOptions := Options{Log: r.log, Directory: r.dir, Servers: client, L1Servers: client}
		serverOptions := simserver.Options{
			ID: simID, Coordinators: []string{"http://coordinator"}, MemoryOnly: true, Ranks: 2,
			ChunkSize: simChunkSize, Capacity: simCapacity * simPromptChunks,
			Transport: simserver.HandlerTransport(http.HandlerFunc(r.serveCoordinator)),
		}
		if configure != nil {
			configure(&serverOptions, &healerOptions)
		}
		var err error
		r.repairer = New(healerOptions)
		r.server, err = simserver.New(serverOptions)
		r.check(err)
		r.check(r.server.Start(t.Context()))
		r.elect()
		defer func() {
			r.resign()
			r.check(r.server.Kill())
		}()
		r.serve(simCapacity)
		test(r)
	})
}

func (r *simRig) check(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

// elect ends the current term, if there is one, and begins the next.
func (r *simRig) elect() {
	if r.resign != nil {
		r.resign()
	}
	r.term++
	ctx, cancel := context.WithCancel(r.t.Context())
	var task sync.WaitGroup
	task.Go(func() { _ = r.repairer.runRepairs(ctx, r.term) })
	synctest.Wait()
	r.resign = func() {
		cancel()
		task.Wait()
	}
}

// RoundTrip carries the leader's requests to the server.
func (r *simRig) RoundTrip(request *http.Request) (*http.Response, error) {
	if r.portClosed.Load() {
		return nil, io.ErrUnexpectedEOF
	}
	if request.Method == http.MethodPost {
		r.prefetches.Add(1)
	}
	if r.slow.Load() && request.URL.Path == "/status" {
		r.slowRequests.Add(1)
		time.Sleep(500 * time.Millisecond)
	}
	return r.server.RoundTrip(request)
}

// serveCoordinator is the part of the coordinator's API that the server calls.
func (r *simRig) serveCoordinator(w http.ResponseWriter, request *http.Request) {
	body, _ := io.ReadAll(request.Body)
	r.mu.Lock()
	defer r.mu.Unlock()
	switch request.URL.Path {
	case "/events":
		batches, err := wire.ReadEvents(body, func([]byte) bool { return true })
		if err != nil {
			r.t.Errorf("invalid events: %v", err)
		}
		if r.held != nil {
			r.held = append(r.held, batches)
		} else {
			r.commitReport(batches)
		}
	case "/instances":
		var server struct {
			IP   string `json:"ip"`
			Port int64  `json:"http_port"`
		}
		_ = json.Unmarshal(body, &server)
		r.registrations++
		registration := directory.Registration{ID: simID, IP: server.IP, HTTPPort: server.Port,
			RegistrationID: r.registrations}
		r.log.Commit(r.t, mpfsm.EncodeRegister(registration, simChunkSize))
	}
	fmt.Fprintf(w, `{"chunk_size":%d}`, simChunkSize)
}

func (r *simRig) commitReport(batches []directory.Batch) {
	r.dir.ResolveParents(batches)
	r.log.Commit(r.t, mpfsm.EncodeReportsAt(r.dir, time.Now(), batches))
}

// holdReports delays all reports, as a relay does during an outage.
func (r *simRig) holdReports() (release func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.held = [][]directory.Batch{}
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		for _, batches := range r.held {
			r.commitReport(batches)
		}
		r.held = nil
	}
}

func simPrompt(n int) []int64 {
	prompt := make([]int64, simChunkSize*simPromptChunks)
	for i := range prompt {
		prompt[i] = int64(100*n + i)
	}
	return prompt
}

// serve runs requests for new prompts, about two per second and out of step with the reports.
func (r *simRig) serve(prompts int) {
	for range prompts {
		r.nextPrompt++
		r.server.Serve(simPrompt(r.nextPrompt))
		if r.nextPrompt%5 == 0 {
			for _, n := range r.hot {
				r.server.Lookup(simPrompt(n)).Abort()
			}
		}
		time.Sleep(470 * time.Millisecond)
	}
}

// lose drops the events of an action, and lets one later report reveal the gap.
func (r *simRig) lose(action func()) {
	r.t.Helper()
	r.server.Report(r.t.Context())
	r.server.LoseReports(true)
	action()
	r.server.Report(r.t.Context())
	r.server.LoseReports(false)
	r.serve(1)
	r.server.Report(r.t.Context())
	r.wantGap(true)
}

// settle leaves the server idle for long enough that a repair can finish.
func (r *simRig) settle() { time.Sleep(20 * time.Second) }

func (r *simRig) hasGap() bool {
	stream, _ := r.dir.StreamState(simID)
	return stream.Gap
}

func (r *simRig) wantGap(want bool) {
	r.t.Helper()
	if got := r.hasGap(); got != want {
		r.t.Fatalf("gap: got %t, want %t", got, want)
	}
}

// differences returns how many resident chunks the index lacks, and how many indexed chunks are not resident.
func (r *simRig) differences() (missing, stale int) {
	ranks := map[simserver.ChunkID]int{}
	r.dir.Chunks().WalkL1(map[string]bool{simID: true}, func(_ *chunks.Holder, key chunks.Key) {
		ranks[simserver.ChunkID{Model: key.Model, Hash: string(key.Hash)}]++
	})
	contents := r.server.Contents()
	maps.DeleteFunc(contents, func(_ simserver.ChunkID, at mpmodel.Residency) bool { return !at.L1 && !at.Temporary })
	for chunk := range contents {
		if ranks[chunk] != 2 {
			missing++
		}
		delete(ranks, chunk)
	}
	// An eviction can split a chunk, and Contents omits the rest of it.
	maps.DeleteFunc(ranks, func(_ simserver.ChunkID, indexedRanks int) bool { return indexedRanks < 2 })
	return missing, len(ranks)
}

func (r *simRig) wantRepaired() {
	r.t.Helper()
	if missing, stale := r.differences(); missing != 0 || stale != 0 || r.hasGap() {
		r.t.Fatalf("got %d missing chunks, %d stale chunks and gap %t, want none", missing, stale, r.hasGap())
	}
	if got, want := r.dir.Chunks().L1Keys(simID), r.server.Stats().L1; got != int64(want) {
		r.t.Fatalf("indexed keys: got %d, want %d", got, want)
	}
}

func TestL1Repair_ClosesTheGapWithinTwoTurnovers(t *testing.T) {
	const system, gpuOnly, storedInGap = 1, 2, 3
	for name, scenario := range map[string]func(r *simRig){
		"lost stores and deletes":  func(r *simRig) { r.lose(func() { r.serve(20) }) },
		"a whole turnover is lost": func(r *simRig) { r.lose(func() { r.serve(2 * simCapacity) }) },
		"a hot prompt from before the gap": func(r *simRig) {
			r.server.Serve(simPrompt(system))
			r.hot = []int{system}
			r.lose(func() { r.serve(20) })
		},
		"a hot prompt whose store was lost": func(r *simRig) {
			r.hot = []int{storedInGap}
			r.lose(func() { r.server.Serve(simPrompt(storedInGap)) })
		},
		"a hot prompt that only the GPU holds": func(r *simRig) {
			r.hot = []int{gpuOnly}
			r.lose(func() { r.serve(20) })
		},
		"a hot prompt whose delete was lost": func(r *simRig) {
			r.server.Serve(simPrompt(gpuOnly))
			r.hot = []int{gpuOnly}
			r.lose(func() { r.server.Evict(simPrompt(gpuOnly)) })
		},
		"one hot prompt in L1 and one only in the GPU": func(r *simRig) {
			r.server.Serve(simPrompt(system))
			r.hot = []int{system, gpuOnly}
			r.lose(func() { r.serve(20) })
		},
		"a second gap and a new leader": func(r *simRig) {
			r.lose(func() { r.serve(5) })
			r.serve(simCapacity / 2)
			r.lose(func() { r.serve(5) })
			r.serve(simCapacity / 2)
			r.elect()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withSimRig(t, nil, func(r *simRig) {
				scenario(r)
				r.serve(2 * simCapacity)
				r.settle()
				r.wantRepaired()
				if got := r.dir.Standing(simID).State; got != directory.CopyConfirmed {
					r.t.Errorf("standing: got %d, want CopyConfirmed", got)
				}
			})
		})
	}
}

func TestL1Repair_FinishesWhileTheServerIsBusyWhateverItsClock(t *testing.T) {
	for _, skew := range []time.Duration{-time.Hour, 0, time.Hour} {
		withSimRig(t, func(o *simserver.Options, _ *Options) { o.ClockSkew = skew }, func(r *simRig) {
			r.server.Serve(simPrompt(1))
			r.hot = []int{1, 2}
			r.lose(func() { r.serve(20) })
			r.serve(2 * simCapacity)
			r.server.Report(r.t.Context())
			r.wantRepaired()
		})
	}
}

func TestL1Repair_KeepsTheGapWithoutProof(t *testing.T) {
	noPrefetch := func(_ *simserver.Options, o *Options) { o.NoPrefetch = true }
	for name, c := range map[string]struct {
		configure func(*simserver.Options, *Options)
		scenario  func(r *simRig)
	}{
		"a lost store and a lost delete cancel out": {scenario: func(r *simRig) {
			r.lose(func() {
				r.server.Evict(simPrompt(r.nextPrompt))
				r.server.Serve(simPrompt(1))
			})
		}},
		"they cancel out, and both prompts stay hot": {scenario: func(r *simRig) {
			r.server.Serve(simPrompt(1))
			r.hot = []int{1, 2}
			r.lose(func() {
				r.server.Evict(simPrompt(1))
				r.server.Serve(simPrompt(2))
			})
			r.serve(3 * simCapacity)
		}},
		"new prompts are deleted before any eviction": {scenario: func(r *simRig) {
			r.lose(func() { r.server.Serve(simPrompt(1)) })
			for range simCapacity {
				r.server.Evict(simPrompt(r.nextPrompt))
				r.serve(1)
			}
		}},
		"a locked prompt survives, and an absent prompt of the same size is hot": {scenario: func(r *simRig) {
			r.hot = []int{2}
			r.lose(func() {
				r.server.Serve(simPrompt(1))
				r.server.Lookup(simPrompt(1))
			})
			r.serve(3 * simCapacity)
		}},
		"prefetches are disabled, and one of two hot prompts is resident": {noPrefetch, func(r *simRig) {
			r.server.Serve(simPrompt(1))
			r.hot = []int{1, 2}
			r.lose(func() { r.serve(5) })
			r.serve(3 * simCapacity)
		}},
		"the server is drained, so a probe must not load the prompt that it lacks": {scenario: func(r *simRig) {
			process, _ := r.dir.Process(simID)
			drain := directory.Job{ID: "drain", Kind: registry.CommandDrain, Server: process}
			r.log.Commit(r.t, mpfsm.EncodeCreateJob(drain))
			r.server.Serve(simPrompt(1))
			r.hot = []int{1, 2}
			r.lose(func() { r.serve(5) })
			r.serve(3 * simCapacity)
			if got := r.prefetches.Load(); got > 0 {
				r.t.Errorf("got %d prefetches, want none", got)
			}
		}},
		"the server's HTTP port is closed": {scenario: func(r *simRig) {
			r.portClosed.Store(true)
			r.lose(func() { r.serve(5) })
			r.serve(3 * simCapacity)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withSimRig(t, c.configure, func(r *simRig) {
				c.scenario(r)
				r.settle()
				r.wantGap(true)
			})
		})
	}
}

func TestL1Repair_ClosesTheGapOfAnEmptiedServerWithoutATurnover(t *testing.T) {
	withSimRig(t, nil, func(r *simRig) {
		r.lose(func() {
			for n := range 2 * simCapacity {
				r.server.Evict(simPrompt(r.nextPrompt - n))
			}
		})
		r.settle()
		r.wantRepaired()
	})
}

func TestL1Repair_SamplesASlowServerLessOften(t *testing.T) {
	withSimRig(t, nil, func(r *simRig) {
		r.slow.Store(true)
		r.lose(func() { r.serve(5) })
		before := r.slowRequests.Load()
		time.Sleep(55 * time.Second)
		if got := r.slowRequests.Load() - before; got < 5 || got > 11 {
			r.t.Errorf("got %d status requests in 55 s, want 5 to 11", got)
		}
		r.serve(3 * simCapacity)
		r.settle()
		r.wantRepaired()
	})
}

func TestL1Repair_ReopensAGapThatWasClosedWhileReportsWereDelayed(t *testing.T) {
	withSimRig(t, nil, func(r *simRig) {
		emptyL1 := func() {
			for n := range 2 * simCapacity {
				r.server.Evict(simPrompt(r.nextPrompt - n))
			}
		}
		r.lose(func() {
			emptyL1()
			r.server.Serve(simPrompt(1))
		})
		r.settle()
		r.wantGap(true)

		// The delayed delete makes the count look as if prompt 1 had never been stored.
		release := r.holdReports()
		r.server.Evict(simPrompt(r.nextPrompt))
		r.server.Report(r.t.Context())
		r.settle()
		r.wantGap(false)
		release()
		r.settle()
		r.wantGap(true)
	})
}
