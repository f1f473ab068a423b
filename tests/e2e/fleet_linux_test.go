package e2e

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/pebbe/zmq4"

	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

var (
	fleetBinary   = flag.String("fleet-binary", "", "another kvctrld for the fleet benchmarks to measure")
	fleetProfiles = flag.String("fleet-profiles", "", "directory in which BenchmarkFleetAtRealSize keeps CPU profiles")
)

// chunksPerQuery is the number of new chunks for each query of the fleet benchmark. The ratio is fixed, so that the CPU
// time per chunk does not depend on the speed of the machine.
const chunksPerQuery = 100

func TestFleetAtRealSize_Small(t *testing.T) {
	t.Parallel()
	m := measureFleet(t, 4, 4000)
	if m.published != 1 || m.saved < 0.99 || m.queries == 0 {
		t.Errorf("got %+v, want routers to know exactly the copies, the drain to save 99%%, "+
			"and successful queries", m)
	}
}

// BenchmarkFleetAtRealSize runs 16 MP servers with interleaved conversations against one replica with default flags,
// while a router follows the KV events and sends queries. It then kills the replica, restarts it and drains a server.
// Run it with -benchtime 1x, and set the size with -fleet-chunks.
func BenchmarkFleetAtRealSize(b *testing.B) {
	// The simulated servers run in this process, whose garbage collector would take CPU time from the replica.
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	for b.Loop() {
		m := measureFleet(b, 16, *fleetChunks)
		b.ReportMetric(100*m.published, "published-%")
		b.ReportMetric(m.chunksPerSecond, "chunks/s")
		b.ReportMetric(m.cpuPerChunk.Seconds()*1e6, "cpu-us/chunk")
		b.ReportMetric(gcPercent(b, m.profiles), "gc-%")
		b.ReportMetric(m.queryP99.Seconds()*1e3, "query-p99-ms")
		b.ReportMetric(float64(m.settled.memory>>20), "anon-MiB")
		b.ReportMetric(float64(m.peak.memory>>20), "peak-anon-MiB")
		b.ReportMetric(float64(m.settled.disk>>20), "disk-MiB")
		b.ReportMetric(float64(m.peak.disk>>20), "peak-disk-MiB")
		b.ReportMetric(m.readyTime.Seconds(), "ready-s")
		b.ReportMetric(m.restartCPU.Seconds(), "restart-cpu-s")
		b.ReportMetric(m.restartTime.Seconds(), "restart-s")
		b.ReportMetric(100*m.saved, "drain-saved-%")
		b.ReportMetric(m.drainTime.Seconds(), "drain-s")
	}
}

type fleetMeasurement struct {
	published, saved float64 // shares of all copies, and of the drained server's chunks

	// Under load.
	chunksPerSecond float64
	cpuPerChunk     time.Duration // for each new chunk, with its accesses, its eviction and its share of the queries
	profiles        []string      // paths of CPU profiles
	queries         uint64
	queryP99        time.Duration
	settled, peak   resourceUsage // when the load has ended, and the highest during the load

	// From kill -9 on.
	readyTime   time.Duration // until the replica is ready
	restartTime time.Duration // until routers know the copies again
	restartCPU  time.Duration // in the same period

	drainTime time.Duration
}

func measureFleet(t testing.TB, servers, chunks int) (m fleetMeasurement) {
	mapFile, endpoints := writeEventsMap(t, servers)
	r := Start(t, Options{Binary: *fleetBinary, Coordinator: true,
		Args: []string{"--kv-events-map", mapFile, "--health-check-interval", "0"}})
	router := countEvents(t, endpoints)
	f := startChatFleet(t, servers, r)

	newChunks := chunks * 3 / 2
	load := func() {
		began := time.Now()
		latencies := f.withQueries(r, func() { f.chat(chunks, 1024) })
		m.chunksPerSecond = float64(newChunks) / time.Since(began).Seconds()
		m.queries, m.queryP99 = latencies.Count(), latencies.Percentile(99)
	}
	m.profiles = profileCPU(t, r, cmp.Or(*fleetProfiles, t.TempDir()), func() { m.peak = peakUsage(t, r, load) })

	patience := fleetTimeout(chunks)
	m.published = router.await(t.Context(), f.copies(), patience)
	m.cpuPerChunk = processCPU(t, r) / time.Duration(newChunks)
	m.settled = usageOf(r)
	t.Logf("under load: %v of CPU time per chunk, %+v", m.cpuPerChunk, m.settled)

	r.Kill()
	killed := time.Now()
	router.stop()
	r.Relaunch()
	router = countEvents(t, endpoints) // a router that knows nothing yet
	Eventually(t, patience, "readiness after the restart", r.awaitReady)
	m.readyTime = time.Since(killed)
	m.published = min(m.published, router.await(t.Context(), f.copies(), patience))
	m.restartTime = time.Since(killed)
	m.restartCPU = processCPU(t, r)
	t.Logf("restart: ready after %v, %v of CPU time", m.readyTime, m.restartCPU)

	began := time.Now()
	m.saved = f.drain(0, r)
	m.drainTime = time.Since(began)
	return m
}

// fleetTimeout limits the wait for a step whose duration grows with the number of chunks.
func fleetTimeout(chunks int) time.Duration {
	return readyTimeout + time.Duration(chunks)*100*time.Microsecond
}

// writeEventsMap writes a pod map with one pod for each server, and returns the endpoints of their KV events.
func writeEventsMap(t testing.TB, servers int) (path string, endpoints []string) {
	podMap := "servers:\n"
	for i, port := 0, FreePorts(t, servers); i < servers; i++ {
		endpoints = append(endpoints, "tcp://"+addr(port+i))
		podMap += fmt.Sprintf("  mp-%d:\n    pods:\n      - {address: %q, events: %q}\n", i, addr(port+i), endpoints[i])
	}
	path = filepath.Join(t.TempDir(), "map.yml")
	if err := os.WriteFile(path, []byte(podMap), 0o600); err != nil {
		t.Fatal(err)
	}
	return path, endpoints
}

// withQueries runs load, and meanwhile sends some of the fleet's prompts to POST /query. It returns the latencies.
func (f *chatFleet) withQueries(r *Replica, load func()) *loadgen.Latencies {
	prompts, latencies := make(chan []int64, 64), new(loadgen.Latencies)
	unqueried := 0
	f.onTurn = func(prompt []int64, newChunks int) {
		unqueried += newChunks
		if unqueried >= chunksPerQuery {
			unqueried -= chunksPerQuery
			prompts <- prompt
		}
	}
	var router sync.WaitGroup
	router.Go(func() {
		client := r.opts.security.client(requestTimeout, &http.Transport{IdleConnTimeout: idleConnTimeout})
		defer client.CloseIdleConnections()
		for prompt := range prompts {
			body := queryBody("sim", prompt)
			sent := time.Now()
			response, err := client.Post(r.URL("/query"), "application/json", bytes.NewReader(body))
			if err != nil {
				f.t.Errorf("query: %v", err)
				continue
			}
			text, err := io.ReadAll(response.Body)
			response.Body.Close()
			switch {
			case err == nil && response.StatusCode == http.StatusOK:
				latencies.Record(time.Since(sent))
			case response.StatusCode != http.StatusNotFound: // The model is unknown until the first report.
				f.t.Errorf("query: %d %.200s, %v", response.StatusCode, text, err)
			}
		}
	})
	defer router.Wait()
	defer close(prompts)
	load()
	f.onTurn = nil
	return latencies
}

// resourceUsage is a replica's anonymous memory and the size of its data directory, in bytes.
type resourceUsage struct{ memory, disk int64 }

var rssAnonLine = regexp.MustCompile(`RssAnon:\s+(\d+) kB`)

// usageOf returns the current usage of a replica. A process that has ended has no memory.
func usageOf(r *Replica) resourceUsage {
	usage := resourceUsage{disk: directorySize(r.DataDir)}
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", r.Pid()))
	if match := rssAnonLine.FindSubmatch(status); match != nil {
		kiB, _ := strconv.ParseInt(string(match[1]), 10, 64)
		usage.memory = kiB << 10
	}
	return usage
}

// peakUsage returns the highest usage of a replica while work runs. work must not restart the replica.
func peakUsage(t testing.TB, r *Replica, work func()) (peak resourceUsage) {
	ctx, stop := context.WithCancel(t.Context())
	var sampler sync.WaitGroup
	defer stop()
	sampler.Go(func() {
		for more := true; more; {
			more = backoff.Sleep(ctx, 200*time.Millisecond)
			now := usageOf(r)
			peak = resourceUsage{max(peak.memory, now.memory), max(peak.disk, now.disk)}
		}
	})
	work()
	stop()
	sampler.Wait()
	return peak
}

// profileCPU records CPU profiles of a replica in dir while work runs, and returns their paths.
func profileCPU(t testing.TB, r *Replica, dir string, work func()) (paths []string) {
	ctx, stop := context.WithCancel(t.Context())
	var recorder sync.WaitGroup
	defer stop()
	recorder.Go(func() {
		for ctx.Err() == nil { // A canceled request would lose its samples, so the profiles are short.
			path := filepath.Join(dir, fmt.Sprintf("cpu-%04d.pprof", len(paths)))
			response, err := r.client.Get(r.URL("/debug/pprof/profile?seconds=5"))
			if err != nil {
				t.Errorf("profile: %v", err)
				return
			}
			profile, err := io.ReadAll(response.Body)
			response.Body.Close()
			if err = errors.Join(err, os.WriteFile(path, profile, 0o600)); err != nil ||
				response.StatusCode != http.StatusOK {
				t.Errorf("profile: status %d, %v", response.StatusCode, err)
				return
			}
			paths = append(paths, path)
		}
	})
	work()
	stop()
	recorder.Wait()
	return paths
}

var focusedShare = regexp.MustCompile(`Showing nodes accounting for \S+, ([\d.]+)% of`)

// gcPercent returns the share of the samples in CPU profiles that belong to the garbage collector. The runtime's own
// figures are not used, because they include the time for which its threads waited for a core.
func gcPercent(t testing.TB, profiles []string) float64 {
	const collector = `^runtime\.(gcBgMarkWorker|gcAssistAlloc|gcStart|bgscavenge|wbBufFlush|.*sweep)`
	args := append([]string{"tool", "pprof", "-top", "-nodefraction=0", "-focus", collector}, profiles...)
	out, err := exec.Command("go", args...).CombinedOutput()
	match := focusedShare.FindSubmatch(out)
	if err != nil || match == nil {
		t.Fatalf("go tool pprof: %v: %s", err, tail(string(out), 1000))
	}
	percent, _ := strconv.ParseFloat(string(match[1]), 64)
	return percent
}

// processCPU returns the CPU time that a replica has used since it started.
func processCPU(t testing.TB, r *Replica) time.Duration { return cpuTimeOf(t, r.Pid()) }

// eventCounter follows KV events as a router does, and counts the chunks that it knows of.
type eventCounter struct {
	stop func()

	mu    sync.Mutex
	known map[podBlock]struct{} // the last block of each chunk
}

type podBlock struct {
	pod   int
	block uint64
}

// countEvents subscribes to the KV events of each pod until stop is called or the test ends.
func countEvents(t testing.TB, endpoints []string) *eventCounter {
	var readers sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	c := &eventCounter{known: map[podBlock]struct{}{}, stop: func() {
		cancel()
		readers.Wait()
	}}
	t.Cleanup(c.stop)
	for pod, endpoint := range endpoints {
		socket, err := zmq4.NewSocket(zmq4.SUB)
		if err == nil {
			err = errors.Join(socket.SetSubscribe(""), socket.SetLinger(0), socket.SetRcvtimeo(100*time.Millisecond),
				socket.Connect(endpoint))
		}
		if err != nil {
			t.Fatal(err)
		}
		readers.Go(func() {
			defer socket.Close()
			var batch kvevents.Batch
			for ctx.Err() == nil {
				frames, err := socket.RecvMessageBytes(0)
				if err != nil {
					continue // A timeout only lets the loop check the context.
				}
				if err := batch.Read(frames[len(frames)-1]); err != nil || batch.Lost > 0 {
					t.Errorf("the router cannot read %d events: %v", batch.Lost, err)
				}
				c.apply(pod, batch.Events)
			}
		})
	}
	return c
}

func (c *eventCounter) apply(pod int, events []kvevents.Event) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range events {
		for i, block := range e.Hashes {
			switch {
			case e.Medium != "CPU":
			case e.Kind == kvevents.Removed:
				delete(c.known, podBlock{pod, block})
			case (i+1)*e.BlockSize%tokensPerChunk == 0:
				c.known[podBlock{pod, block}] = struct{}{}
			}
		}
	}
}

func (c *eventCounter) count() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.known)
}

// await waits until the router knows exactly the given number of copies, and returns the share that it knows.
func (c *eventCounter) await(ctx context.Context, copies int, limit time.Duration) (share float64) {
	for end := time.Now().Add(limit); c.count() != copies && time.Now().Before(end); {
		if !tick(ctx, 50*time.Millisecond) {
			break
		}
	}
	return float64(c.count()) / float64(copies)
}
