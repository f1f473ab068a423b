package e2e

import (
	"container/heap"
	"encoding/json"
	"flag"
	"fmt"
	"io/fs"
	"math"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

var fleetChunks = flag.Int("fleet-chunks", 256_000, "chunks that the fleet of BenchmarkFleetAtRealSize caches")

const (
	tokensPerChunk = 256
	systemChunks   = 2 // the system prompt, with which every conversation begins
)

// conversation is a prompt that grows with each turn.
type conversation struct {
	id     uint64
	server int
	chunks int     // without the system prompt
	due    float64 // simulated second of the next turn
	gone   bool    // evicted
}

// prompt returns the token IDs: the system prompt, which has a fixed seed, followed by tokens seeded with the ID.
func (c *conversation) prompt() []int64 {
	ids := make([]int64, (systemChunks+c.chunks)*tokensPerChunk)
	random := rand.NewPCG(0, 0)
	for i := range ids {
		if i == systemChunks*tokensPerChunk {
			random.Seed(c.id, 1)
		}
		ids[i] = 70_000 + int64(random.Uint64()%58_000)
	}
	return ids
}

// nextTurns is a heap of conversations by the time of their next turn.
type nextTurns []*conversation

func (h nextTurns) Len() int           { return len(h) }
func (h nextTurns) Less(i, j int) bool { return h[i].due < h[j].due }
func (h nextTurns) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *nextTurns) Push(c any)        { *h = append(*h, c.(*conversation)) }

func (h *nextTurns) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}

// chatFleet is a fleet of simulated MP servers that serve interleaved conversations.
type chatFleet struct {
	*simserver.Fleet
	t       testing.TB
	cached  [][]*conversation // by server, oldest first
	chunks  []int             // by server
	reports *Replica
	rounds  uint64 // number of calls of chat; each call serves different conversations
	// reportTicker paces the reports, and thereby the rate of new chunks. nil means no limit.
	reportTicker *time.Ticker
	// onTurn, if not nil, is called before a server serves a prompt with that many new chunks.
	onTurn func(prompt []int64, newChunks int)
}

func startChatFleet(t testing.TB, servers int, reports *Replica) *chatFleet {
	template := simserver.Options{
		Coordinators: []string{reports.URL("")}, MemoryOnly: true, LocalLookups: true,
		Heartbeat: time.Second, Flush: 100 * time.Millisecond, Patience: readyTimeout, PeerDiscovery: time.Second / 2,
		Capacity: 1 << 24, // The test evicts, so that the other servers have room for a drain.
	}
	fleet, err := simserver.NewFleet(simserver.FleetOptions{Servers: servers, Server: template})
	if err == nil {
		err = fleet.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = fleet.Stop() }) // The replicas may be gone by then.
	return &chatFleet{Fleet: fleet, t: t, reports: reports,
		cached: make([][]*conversation, servers), chunks: make([]int, servers)}
}

// chat serves conversations until a third of all chunks has been evicted again. The fleet then caches about capacity
// chunks. Servers send their events after every reportEvery new chunks.
func (f *chatFleet) chat(capacity, reportEvery int) {
	const (
		chunksPerSecond     = 8   // for each server, which is about 2,000 tokens per second
		nextTurnProbability = 0.8 // that a conversation continues after a turn
		// The pause between two turns is log-normal, with a median of about 60 seconds.
		pauseMu, pauseSigma = 4.1, 1.5
	)
	f.rounds++
	random := rand.New(rand.NewPCG(f.rounds, 2))
	servers := len(f.cached)
	var waiting nextTurns
	now := 0.0 // in simulated seconds
	unreported := 0
	for stored := 0; stored < capacity*3/2; {
		// Start a conversation with 2 to 20 chunks, unless an existing one is due. That one grows by 1 to 3 chunks.
		c := &conversation{id: random.Uint64(), server: random.IntN(servers)}
		newChunks := 2 + random.IntN(19)
		if len(waiting) > 0 && waiting[0].due <= now {
			c = heap.Pop(&waiting).(*conversation)
			newChunks = 1 + random.IntN(3)
		} else {
			f.cached[c.server] = append(f.cached[c.server], c)
		}
		if c.gone {
			continue
		}
		c.chunks += newChunks
		f.chunks[c.server] += newChunks
		prompt := c.prompt()
		if f.onTurn != nil {
			f.onTurn(prompt, newChunks)
		}
		f.Server(c.server).Serve(prompt)
		f.evict(c.server, capacity/servers)

		stored += newChunks
		now += float64(newChunks) / float64(chunksPerSecond*servers)
		if random.Float64() < nextTurnProbability {
			c.due = now + math.Exp(pauseMu+pauseSigma*random.NormFloat64())
			heap.Push(&waiting, c)
		}
		unreported += newChunks
		if unreported >= reportEvery {
			f.report()
			unreported = 0
			if f.reportTicker != nil {
				<-f.reportTicker.C
			}
		}
	}
	f.report()
}

// evict evicts a server's oldest conversations until it holds at most capacity chunks.
func (f *chatFleet) evict(server, capacity int) {
	for f.chunks[server] > capacity {
		oldest := f.cached[server][0]
		f.cached[server] = f.cached[server][1:]
		oldest.gone = true
		f.chunks[server] -= oldest.chunks
		// The system prompt is too hot to be evicted.
		f.Server(server).EvictSuffix(oldest.prompt(), systemChunks*tokensPerChunk)
	}
}

// copies returns the number of chunks that the servers hold, counted once for each server.
func (f *chatFleet) copies() int {
	copies := len(f.chunks) * systemChunks
	for _, n := range f.chunks {
		copies += n
	}
	return copies
}

func (f *chatFleet) report() {
	for i := range f.cached {
		f.Server(i).Report(f.t.Context())
	}
}

// drain drains a server, and returns the share of its conversations' chunks that the other servers then hold.
func (f *chatFleet) drain(server int, via *Replica) (saved float64) {
	Eventually(f.t, formTimeout, "the drain starts", func() error {
		out, err := exec.Command(Binary(f.t), "drain", f.Server(server).ID(), "--max-requests", "16",
			"--addr", via.URL("")).CombinedOutput()
		if err != nil {
			f.t.Logf("drain: %v: %s", err, tail(string(out), 1000))
		}
		if strings.Contains(string(out), "was not started") { // The server was registering again.
			return err
		}
		return nil
	})
	held := 0
	for _, c := range f.cached[server] {
		prompt, longest := c.prompt(), 0
		for i := 1; i < len(f.cached) && longest < len(prompt); i++ {
			longest = max(longest, f.Server((server+i)%len(f.cached)).Holds(prompt))
		}
		held += max(longest/tokensPerChunk-systemChunks, 0)
	}
	return float64(held) / float64(f.chunks[server])
}

// A drain needs the prefix store of the leader. However a replica has recovered its state, a drain must save the
// server's cache once that replica leads.
func TestPrefixStore_DrainAfterRecovery(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{Coordinator: true,
		Args: []string{"--instance-timeout", "600", "--log-bytes-snapshot", "1MiB"}})
	stable, others := c.Roles()
	victim := others[0]
	f := startChatFleet(t, 6, stable)
	backup := filepath.Join(t.TempDir(), "kvctrl.backup")
	mustRun := func(args ...string) string {
		t.Helper()
		code, out, errs := runCLI(t, stable.URL(""), args...)
		if code != 0 {
			t.Fatalf("%v: exit code %d: %s%s", args, code, out, errs)
		}
		return out
	}

	for server, recovery := range []struct {
		name string
		run  func()
	}{
		{"snapshot install", func() {
			victim.Kill()
			f.chat(4000, 32)
			for _, r := range c.Running() {
				c.mustPost(r, http.StatusOK, "/admin/snapshot", nil)
			}
			victim.Restart()
			c.Converge()
			if !strings.Contains(victim.Log(), "snapshot restored") {
				t.Error("the replica caught up from the log, want a snapshot install")
			}
		}},
		{"kill -9", func() {
			victim.Kill()
			victim.Restart()
		}},
		{"replacement", func() { c.Replace(victim) }},
		{"restore", func() {
			var saved struct {
				ClusterID string `json:"cluster_id"`
			}
			if err := json.Unmarshal([]byte(mustRun("backup", backup, "--json")), &saved); err != nil {
				t.Fatal(err)
			}
			mustRun("chunk-size", "128", "--yes") // This empties the prefix store of every replica.
			file, err := os.ReadFile(backup)
			if err != nil {
				t.Fatal(err)
			}
			url := stable.URL("/admin/restore?replace=" + saved.ClusterID)
			if status, response := doRequest(t, http.MethodPost, url, string(file)); status != http.StatusOK {
				t.Fatalf("restore: %d %s", status, response)
			}
			Eventually(t, readyTimeout, "the servers register again", func() error {
				_, list := doRequest(t, http.MethodGet, stable.URL("/instances"), "")
				if strings.Contains(list, "unverified") {
					return fmt.Errorf("instances: %s", list)
				}
				return nil
			})
		}},
	} {
		recovery.run()
		Eventually(t, formTimeout, "the recovered replica leads", func() error {
			if leader := c.Await(); leader != victim {
				status, _ := c.Status(victim)
				_, response, err := c.Post(leader, "/admin/transfer", map[string]string{"node_id": status.NodeID})
				return fmt.Errorf("another replica leads; transfer: %s %v", response, err)
			}
			return nil
		})
		if saved := f.drain(server, victim); saved < 0.99 {
			t.Errorf("after %s, the drain saved %.1f%%, want at least 99%%", recovery.name, 100*saved)
		}
	}
	c.Converge()
}

// BenchmarkDiskUnderChurn stores 2,000 new chunks per second for five phases, and fails if the data directory still
// grows in the last two. Each phase stores 4.5 times the fleet's capacity. Run it with -benchtime 1x, and set the size
// with -fleet-chunks.
func BenchmarkDiskUnderChurn(b *testing.B) {
	const (
		roundsPerPhase  = 3 // Each round stores 1.5 times the fleet's capacity.
		chunksPerReport = 1000
		reportInterval  = 500 * time.Millisecond
	)
	for b.Loop() {
		r := Start(b, Options{Coordinator: true, Args: []string{"--health-check-interval", "0"}})
		f := startChatFleet(b, 16, r)
		f.reportTicker = time.NewTicker(reportInterval)
		var peaks [5]int64
		for phase := range peaks {
			peaks[phase] = peakUsage(b, r, func() {
				for range roundsPerPhase {
					f.chat(*fleetChunks, chunksPerReport)
				}
			}).disk
			b.Logf("phase %d ended after %v with a peak of %d MiB", phase+1, b.Elapsed(), peaks[phase]>>20)
			b.ReportMetric(float64(peaks[phase]>>20), fmt.Sprintf("phase%d-peak-MiB", phase+1))
		}
		f.reportTicker.Stop()
		earlyPeak, latePeak := slices.Max(peaks[:3]), slices.Max(peaks[3:])
		if latePeak > earlyPeak*11/10 {
			b.Errorf("peak disk usage by phase is %d bytes, want at most 10%% growth in the last two phases", peaks)
		}
	}
}

func directorySize(dir string) (bytes int64) {
	_ = filepath.WalkDir(dir, func(_ string, entry fs.DirEntry, err error) error {
		if err != nil {
			return nil // A snapshot or a log segment was removed meanwhile.
		}
		if info, err := entry.Info(); err == nil {
			bytes += info.Size()
		}
		return nil
	})
	return bytes
}
