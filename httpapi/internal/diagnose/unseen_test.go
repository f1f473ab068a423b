package diagnose

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// reportingFleet is a single replica with its workers, in virtual time.
type reportingFleet struct {
	t         *testing.T
	reg       atomic.Pointer[registry.Registry]
	finder    *promptkeys.Finder
	collector *reports.Collector
	workers   map[registry.WorkerRef]*reportingWorker
	hasLeader atomic.Bool
}

// reportingWorker is one process. Its events are queued until deliver is called.
type reportingWorker struct {
	ref             registry.WorkerRef
	started         time.Time
	chunkSize       int
	probe           lmcache.Key
	sent, delivered int64
	hasOldPlugin    bool
	disk            *pluginwire.Disk
	ranks           []int64
	usage           *pluginwire.Usage
}

func (*reportingFleet) OtherMembers() []string { return nil }

func (*reportingFleet) CallMember(context.Context, string, string, []byte) ([]byte, error) {
	return nil, errors.ErrUnsupported
}

func withReportingFleet(t *testing.T, eventConnections int, test func(*testing.T, *reportingFleet)) {
	synctest.Test(t, func(t *testing.T) {
		f := &reportingFleet{t: t, workers: map[registry.WorkerRef]*reportingWorker{}}
		f.reg.Store(registry.New(registry.Options{}))
		f.hasLeader.Store(true)
		var err error
		f.finder, err = promptkeys.New(promptkeys.Options{})
		testutil.Must(t, err)
		f.collector = reports.New(reports.Options{Members: f, Registry: f.reg.Load,
			IsCurrent: f.hasLeader.Load, EventConnections: func() int { return eventConnections }})
		go f.collector.Serve(t.Context())
		test(t, f)
	})
}

func virtualMicros() registry.Micros { return registry.Micros(time.Now().UnixMicro()) }

func (f *reportingFleet) start(name string, rank int64, profile string, chunkSize int) *reportingWorker {
	p, err := lmcache.ParseProfile(profile)
	testutil.Must(f.t, err)
	hasher, err := p.NewHasher(chunkSize)
	testutil.Must(f.t, err)
	tokens := make([]int64, chunkSize)
	for i := range tokens {
		tokens[i] = int64(i)
	}
	hasher.Start(tokens, false)
	w := &reportingWorker{ref: registry.WorkerRef{Instance: name, Worker: rank}, started: time.Now(),
		chunkSize: chunkSize}
	w.probe, _, _ = hasher.Next()
	f.workers[w.ref] = w
	f.register(w, false)
	return w
}

func (f *reportingFleet) register(w *reportingWorker, byHeartbeat bool) {
	f.reg.Load().Register(registry.Registration{WorkerRef: w.ref, IP: w.ref.Instance, Port: 1 + w.ref.Worker,
		At: virtualMicros(), ByHeartbeat: byHeartbeat})
}

func (f *reportingFleet) deliver(w *reportingWorker) {
	f.reg.Load().ApplyOps(registry.Ops{Stream: registry.StreamRef{WorkerRef: w.ref, Location: registry.CPULocation},
		Keys: make([]registry.Key, w.sent-w.delivered), Evict: make(registry.Bitmap, w.sent-w.delivered),
		First: w.delivered, Numbered: true, At: virtualMicros()})
	w.delivered = w.sent
}

// run calls traffic before each round of heartbeats, and returns the findings after the last.
func (f *reportingFleet) run(d time.Duration, traffic func()) (found []problem.Finding) {
	const heartbeatInterval = 10 * time.Second
	for range d / heartbeatInterval {
		time.Sleep(heartbeatInterval)
		traffic()
		liveness := registry.LivenessReport{At: virtualMicros()}
		for _, w := range f.workers {
			liveness.LastSeen = append(liveness.LastSeen,
				registry.LastSeen{WorkerRef: w.ref, Any: liveness.At, Heartbeat: liveness.At})
			if !w.hasOldPlugin {
				report := pluginwire.Report{Run: uint64(w.started.UnixNano()),
					UptimeMs: time.Since(w.started).Milliseconds(), ChunkSize: w.chunkSize, ProbeKey: uint64(w.probe),
					Events: map[string]int64{registry.CPULocation: w.sent}, Disk: w.disk, Ranks: w.ranks}
				if w.usage != nil {
					report.Usage, report.Kind = new(*w.usage), "model"
				}
				f.collector.Receive(w.ref, report)
			}
		}
		f.reg.Load().ApplyLivenessReport(liveness)
	}
	ReportUnseen(f.collector, f.finder, f.reg.Load().Instances(), time.Now(),
		func(finding problem.Finding) { found = append(found, finding) })
	return found
}

func noTraffic() {}

func wantUnseen(t *testing.T, when string, found []problem.Finding, want ...string) {
	t.Helper()
	var got []string
	for _, f := range found {
		got = append(got, fmt.Sprint(f.Name, " ", f.Code, " ", problem.SeverityOf(f)))
	}
	if !slices.Equal(got, want) {
		t.Errorf("%s: got %q, want %q", when, got, want)
	}
}

// The hour has busy, rarely used and idle engines with two ranks, events that are still under way at a heartbeat, a
// rollout, two minutes without a leader, and an idle engine that expires and returns.
func TestReportUnseen_FindsNothingInAHealthyHour(t *testing.T) {
	withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
		rng := rand.New(rand.NewPCG(1, 0))
		percentBusy := map[string]int{"busy": 100, "rarely-used": 5, "idle": 0, "old-plugin": 50, "other-seed": 50}
		names := slices.Sorted(maps.Keys(percentBusy))
		start := func(name string) {
			profile := "builtin@0"
			if name == "other-seed" { // kvctrl tries this one too.
				profile = "sha256_cbor@seed=0"
			}
			for rank := range int64(2) {
				f.start(name, rank, profile, 256).hasOldPlugin = name == "old-plugin"
			}
		}
		for _, name := range names {
			start(name)
		}
		returning := f.start("returning", 0, "builtin@0", 256)
		returning.sent = 40
		for step := range 360 {
			f.hasLeader.Store(step < 60 || step >= 72)
			switch rolledOut := (step - 180) / 12; {
			case step == 120:
				f.reg.Load().Deregister(returning.ref, virtualMicros())
				f.register(returning, true)
			case step >= 180 && step%12 == 0 && rolledOut < len(names):
				start(names[rolledOut])
			}
			found := f.run(10*time.Second, func() {
				for _, w := range f.workers {
					if f.hasLeader.Load() {
						f.deliver(w)
					}
					if rng.IntN(100) < percentBusy[w.ref.Instance] {
						w.sent += 5
					}
				}
			})
			wantUnseen(t, fmt.Sprintf("after %d s", 10*step), found)
		}
	})
}

// The events of a young engine went to the cluster's former state, so none is missing until it sends another.
func TestReportUnseen_FindsNothingAfterAWipeOrRestore(t *testing.T) {
	for _, change := range []string{"wiped", "restored"} {
		withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
			w := f.start("a", 0, "builtin@0", 256)
			w.sent = 40
			f.deliver(w)
			time.Sleep(time.Minute)
			if change == "wiped" {
				f.reg.Store(registry.New(registry.Options{}))
			} else {
				f.reg.Load().MarkAllLossy(virtualMicros())
			}
			f.register(w, true)
			wantUnseen(t, change+", idle", f.run(10*time.Minute, noTraffic))
			wantUnseen(t, change+", blocked", f.run(80*time.Second, func() { w.sent++ }), "a events_missing problem")
		})
	}
}

func TestReportUnseen_FindsMissingEvents(t *testing.T) {
	withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
		healthy, blocked := f.start("healthy", 0, "builtin@0", 256), f.start("a", 1, "builtin@0", 256)
		store := func() {
			blocked.sent++
			healthy.sent++
			f.deliver(healthy)
		}
		wantUnseen(t, "idle behind a closed port", f.run(10*time.Minute, noTraffic))
		blocked.sent = 26
		wantUnseen(t, "no event has ever arrived", f.run(70*time.Second, noTraffic), "a events_missing problem")
		f.deliver(blocked)
		wantUnseen(t, "the port is open", f.run(0, noTraffic))

		f.run(time.Minute, noTraffic)
		wantUnseen(t, "closed for 50 s", f.run(50*time.Second, store))
		wantUnseen(t, "closed for 70 s", f.run(20*time.Second, store), "a events_missing problem")
		blocked = f.start("a", 1, "builtin@0", 256)
		wantUnseen(t, "restarted", f.run(0, noTraffic))

		blocked.sent = 10
		f.deliver(blocked)
		f.run(time.Minute, noTraffic)
		blocked.sent = 12
		wantUnseen(t, "its last events are lost", f.run(10*time.Minute, noTraffic), "a events_missing notice")
	})
}

func TestReportUnseen_FindsAClosedEventPortWithoutReports(t *testing.T) {
	withReportingFleet(t, 0, func(t *testing.T, f *reportingFleet) {
		f.start("a", 0, "builtin@0", 256).hasOldPlugin = true
		stopped := f.start("stopped", 0, "builtin@0", 256)
		stopped.hasOldPlugin = true
		wantUnseen(t, "after 50 s", f.run(50*time.Second, noTraffic))
		delete(f.workers, stopped.ref)
		wantUnseen(t, "after 80 s", f.run(30*time.Second, noTraffic), "a events_missing problem")
	})
}

func TestReportUnseen_FindsKeysThatNoLookupMatches(t *testing.T) {
	for _, tt := range []struct {
		replica    promptkeys.Options
		profile    string
		chunkSize  int
		wantAdvice string // "" if lookups match
	}{
		{profile: "sha256_cbor@seed=7777", chunkSize: 256, wantAdvice: "--hash-seeds"},
		{replica: promptkeys.Options{Seeds: []string{"7777"}}, profile: "sha256_cbor@seed=7777", chunkSize: 256},
		{profile: "builtin@0", chunkSize: 512, wantAdvice: "512 in --chunk-sizes"},
		{profile: "builtin@0", chunkSize: 48, wantAdvice: "48 in --chunk-sizes"},
		{replica: promptkeys.Options{ChunkSizes: []int{256, 48}}, profile: "builtin@0", chunkSize: 48},
		{replica: promptkeys.Options{Profile: "sha256_cbor@seed=0"}, profile: "builtin@0", chunkSize: 256,
			wantAdvice: "--hash builtin@0 --chunk-size 256"},
	} {
		withReportingFleet(t, 1, func(t *testing.T, f *reportingFleet) {
			var err error
			f.finder, err = promptkeys.New(tt.replica)
			testutil.Must(t, err)
			f.start("a", 0, tt.profile, tt.chunkSize)
			f.start("a", 1, tt.profile, tt.chunkSize)
			found := f.run(10*time.Second, noTraffic)
			if tt.wantAdvice == "" {
				wantUnseen(t, fmt.Sprint(tt), found)
				return
			}
			wantUnseen(t, fmt.Sprint(tt), found, "a keys_unknown problem")
			if len(found) > 0 && !strings.Contains(found[0].Advice, tt.wantAdvice) {
				t.Errorf("%v: got the advice %q", tt, found[0].Advice)
			}
		})
	}
}
