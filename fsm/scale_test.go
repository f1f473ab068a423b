//go:build linux

package fsm

import (
	"bytes"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/registry"
)

// These benchmarks measure how snapshots affect a replica: how long entries wait while it takes one, and how much time
// and memory it needs to install one while it serves reads.

const fleetWorkers = 1000

// fleet is an FSM with fleetWorkers workers, their keys, and 10 000 finished commands.
type fleet struct {
	*FSM
	batch   *Batch
	index   uint64
	number  uint64
	nextSeq [fleetWorkers]int64 // by worker
}

func fleetStream(w int) registry.StreamRef {
	return registry.StreamRef{Instance: fmt.Sprintf("vllm-%d", w), Worker: 0,
		Location: "LocalCPUBackend"}
}

func fleetKey(w int, i int64) registry.Key {
	return scatteredKey(uint64(w)<<32 + uint64(i))
}

func newFleet(b *testing.B, keys int) *fleet {
	b.Helper()
	f := &fleet{FSM: New(Options{}), batch: NewBatch(sampleSession)}
	for w := range fleetWorkers {
		f.batch.Register(registry.Registration{WorkerRef: fleetStream(w).WorkerRef, At: sampleAt})
	}
	f.apply(f.encodeEntry())
	for range keys / fleetWorkers / 100 {
		for w := 0; w < fleetWorkers; w += 100 {
			f.apply(f.admitEntry(w, 100, 100))
		}
	}
	for i := range 10_000 {
		id := "Clear-" + strconv.Itoa(i)
		f.apply(EncodeCreateEvent(registry.EventCreate{ID: id, Kind: registry.CommandClear, At: sampleAt}))
		f.apply(EncodeFinishEvent(registry.EventFinish{ID: id, State: registry.EventDone, At: sampleAt,
			Workers: []registry.WorkerOutcome{{WorkerRef: workerA, State: registry.EventDone}}}))
	}
	if t := f.Registry().Totals(); f.failure != nil || t.Keys != int64(keys) || t.Events != 10_000 {
		b.Fatalf("got failure %v, %d keys and %d events, want nil, %d and 10000", f.failure, t.Keys, t.Events, keys)
	}
	return f
}

// admitEntry returns an entry in which a range of workers admit new keys.
func (f *fleet) admitEntry(first, workers, keysPerWorker int) []byte {
	keys := make([]registry.Key, keysPerWorker)
	for w := first; w < first+workers; w++ {
		for i := range keys {
			keys[i] = fleetKey(w, f.nextSeq[w]+int64(i))
		}
		f.batch.Ops(registry.Ops{Stream: fleetStream(w), Keys: keys, Numbered: true, First: f.nextSeq[w], At: sampleAt})
		f.nextSeq[w] += int64(keysPerWorker)
	}
	return f.encodeEntry()
}

func (f *fleet) encodeEntry() []byte {
	f.number++
	entry := f.batch.Encode(f.number, sampleAt)
	f.batch.Reset()
	return entry
}

func (f *fleet) apply(entry []byte) {
	f.index++
	f.ApplyBatch([]*raft.Log{command(f.index, entry)})
}

// latencies records the time to apply each entry. On a shared machine, the CPU time is more reliable than the wall
// time.
type latencies struct{ wall, cpu []time.Duration }

// measure applies entries of 1 000 operations until stop returns true.
func (p *latencies) measure(f *fleet, stop func(n int) bool) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	for n := 0; !stop(n); n++ {
		entry := f.admitEntry(n*10%fleetWorkers, 10, 100)
		p.timeApply(f, entry)
	}
}

// timeApply applies an entry, and records how long that took. The goroutine must be locked to its thread.
func (p *latencies) timeApply(f *fleet, entry []byte) {
	start, cpu := time.Now(), threadTime()
	f.apply(entry)
	p.wall = append(p.wall, time.Since(start))
	p.cpu = append(p.cpu, threadTime()-cpu)
}

// threadTime is the processor time of this thread.
func threadTime() time.Duration {
	var t unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t); err != nil {
		panic(err)
	}
	return time.Duration(t.Nano())
}

func (p *latencies) report(b *testing.B, when string) {
	slices.Sort(p.wall)
	slices.Sort(p.cpu)
	b.ReportMetric(ms(p.wall[len(p.wall)/2]), "ms-entry-"+when)
	b.ReportMetric(ms(p.wall[len(p.wall)-1]), "ms-entry-"+when+"-max")
	b.ReportMetric(ms(p.cpu[len(p.cpu)-1]), "ms-cpu-"+when+"-max")
}

func ms(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// BenchmarkFSM_SnapshotPause measures the latency of entries before and while a snapshot is taken and persisted.
func BenchmarkFSM_SnapshotPause(b *testing.B) {
	for _, keys := range []int{4_000_000, 10_000_000} {
		b.Run(fmt.Sprintf("%dM keys", keys/1_000_000), func(b *testing.B) {
			f := newFleet(b, keys)
			var snapshotTimes []time.Duration
			var before, during latencies
			var persisting time.Duration
			for b.Loop() {
				before.measure(f, func(n int) bool { return n == 500 })
				start := time.Now()
				snap, err := f.Snapshot()
				snapshotTimes = append(snapshotTimes, time.Since(start))
				if err != nil {
					b.Fatal(err)
				}
				done := make(chan time.Duration, 1)
				go func() {
					start := time.Now()
					if err := snap.Persist(&discardSink{}); err != nil {
						b.Error(err)
					}
					snap.Release()
					done <- time.Since(start)
				}()
				during.measure(f, func(int) bool {
					select {
					case persisting = <-done:
						return true
					default:
						return false
					}
				})
			}
			slices.Sort(snapshotTimes)
			b.ReportMetric(ms(snapshotTimes[len(snapshotTimes)/2]), "ms-take")
			b.ReportMetric(ms(snapshotTimes[len(snapshotTimes)-1]), "ms-take-max")
			b.ReportMetric(ms(persisting), "ms-persist")
			before.report(b, "before")
			during.report(b, "during")
		})
	}
}

// BenchmarkFSM_Deregister measures the removal of a worker that holds one million of ten million keys: the latency of
// its entry, and the number of small entries until its memory is swept.
func BenchmarkFSM_Deregister(b *testing.B) {
	const big = 1_000_000
	f := newFleet(b, 9*big)
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var took latencies
	entries := 0
	for range b.N {
		for range big / 10_000 {
			f.apply(f.admitEntry(0, 1, 10_000))
		}
		f.batch.Deregister(fleetStream(0).WorkerRef, sampleAt)
		took.timeApply(f, f.encodeEntry())
		if dead := f.Registry().Totals().DeadSlots; dead < big/2 {
			b.Fatalf("got %d dead entries after the deregistration, want at least %d", dead, big/2)
		}
		for ; f.Registry().Totals().DeadSlots > 0; entries++ {
			f.apply(f.admitEntry(1+entries%(fleetWorkers-1), 1, 10))
		}
		f.batch.Register(registry.Registration{WorkerRef: fleetStream(0).WorkerRef, At: sampleAt})
		f.apply(f.encodeEntry())
		f.nextSeq[0] = 0
	}
	took.report(b, "deregister")
	b.ReportMetric(float64(entries)/float64(b.N), "entries-until-swept")
	b.ReportMetric(0, "ns/op")
}

// discardSink is a raft.SnapshotSink that discards its input.
type discardSink struct{}

func (*discardSink) Write(p []byte) (int, error) { return len(p), nil }
func (*discardSink) ID() string                  { return "discard" }
func (*discardSink) Close() error                { return nil }
func (*discardSink) Cancel() error               { return nil }

// BenchmarkFSM_RestoreUnderReaders measures the time and memory to restore a snapshot over a state of the same size,
// while two readers look up prompts of 100 chunks.
func BenchmarkFSM_RestoreUnderReaders(b *testing.B) {
	for _, keys := range []int{4_000_000, 10_000_000} {
		b.Run(fmt.Sprintf("%dM keys", keys/1_000_000), func(b *testing.B) {
			f := newFleet(b, keys)
			file := b.TempDir() + "/state.bin"
			saved := persist(b, f.FSM)
			if err := os.WriteFile(file, saved, 0o600); err != nil {
				b.Fatal(err)
			}
			saved = nil
			for b.Loop() {
				b.StopTimer()
				debug.FreeOSMemory()
				debug.FreeOSMemory()
				before, _ := residentBytes(b)
				slowest, lookups, stop := f.startReaders(2)
				b.StartTimer()
				src, err := os.Open(file)
				if err == nil {
					err = f.Restore(src)
				}
				b.StopTimer()
				if err != nil {
					b.Fatal(err)
				}
				src.Close()
				stop()
				_, peak := residentBytes(b)
				debug.FreeOSMemory()
				debug.FreeOSMemory() // the pools of searches hold on to a registry for one more collection
				after, _ := residentBytes(b)
				b.ReportMetric(float64(before)/1e6, "MB-before")
				b.ReportMetric(float64(peak)/1e6, "MB-peak")
				b.ReportMetric(float64(after)/1e6, "MB-after")
				b.ReportMetric(ms(*slowest), "ms-lookup-max")
				b.ReportMetric(float64(*lookups), "lookups")
				b.StartTimer()
			}
		})
	}
}

// startReaders runs lookups in n goroutines. The results are valid once stop has returned.
func (f *fleet) startReaders(n int) (slowest *time.Duration, lookups *int, stop func()) {
	slowest, lookups = new(time.Duration), new(int)
	done := make(chan struct{})
	var group sync.WaitGroup
	var mu sync.Mutex
	for r := range n {
		group.Go(func() { // until done is closed
			for w := r; ; w = (w + n) % fleetWorkers {
				select {
				case <-done:
					return
				default:
				}
				start := time.Now()
				s := f.Registry().NewSearch("")
				chunks := int64(0)
				for chunks < 100 && s.Next(fleetKey(w, chunks)) {
					chunks++
				}
				s.Close()
				took := time.Since(start)
				if chunks != 100 {
					panic(fmt.Sprintf("lookup found %d chunks, want 100", chunks))
				}
				mu.Lock()
				*slowest = max(*slowest, took)
				*lookups++
				mu.Unlock()
			}
		})
	}
	return slowest, lookups, func() { close(done); group.Wait() }
}

// residentBytes returns the process's resident memory, and its peak since the last call.
func residentBytes(b *testing.B) (now, peak uint64) {
	b.Helper()
	text, err := os.ReadFile("/proc/self/status")
	if err != nil {
		b.Fatal(err)
	}
	for line := range bytes.Lines(text) {
		name, value, _ := strings.Cut(string(line), ":")
		kb, _ := strconv.ParseUint(strings.TrimSuffix(strings.TrimSpace(value), " kB"), 10, 64)
		switch name {
		case "VmRSS":
			now = kb << 10
		case "VmHWM":
			peak = kb << 10
		}
	}
	if err := os.WriteFile("/proc/self/clear_refs", []byte("5"), 0); err != nil { // This resets the peak.
		b.Fatal(err)
	}
	return now, peak
}
