package ingest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// checkFixture runs an addressChecker in virtual time, with a simulated network.
type checkFixture struct {
	*testing.T
	probes atomic.Int64
	reg    *registry.Registry
	open   sync.Map // the addresses that accept connections
}

func runAddressChecks(t *testing.T, test func(*checkFixture)) {
	synctest.Test(t, func(t *testing.T) {
		log := memlog.New()
		f := &checkFixture{T: t, reg: log.Registry()}
		opts := Options{State: log, Now: time.Now, PeerResponds: func(_ context.Context, _, address string) error {
			f.probes.Add(1)
			if _, ok := f.open.Load(address); !ok {
				return syscall.ECONNREFUSED
			}
			return nil
		}}
		var checker sync.WaitGroup
		ctx, stop := context.WithCancel(t.Context())
		checker.Go(func() { (&addressChecker{opts: opts}).run(ctx) })
		defer checker.Wait()
		defer stop()
		test(f)
	})
}

func (f *checkFixture) start(name string, port int, reachable bool) {
	if reachable {
		f.open.Store(fmt.Sprint("host:", port), true)
	}
	f.reg.Register(registry.Registration{WorkerRef: workerRef(name), IP: "host", Port: int64(port),
		At: micros(time.Now())})
}

// pass lets time pass, in which the named workers send heartbeats.
func (f *checkFixture) pass(d time.Duration, beating ...string) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
		report := registry.LivenessReport{At: micros(time.Now())}
		for _, name := range beating {
			report.LastSeen = append(report.LastSeen,
				registry.LastSeen{WorkerRef: workerRef(name), Heartbeat: report.At})
		}
		f.reg.ApplyLivenessReport(report)
	}
	synctest.Wait()
}

func (f *checkFixture) wantUnreachable(when string, want int) {
	f.Helper()
	got := 0
	for claim := range f.reg.Claims() {
		if claim.Unreachable != "" {
			got++
		}
	}
	if got != want {
		f.Fatalf("%s: got %d unreachable workers, want %d", when, got, want)
	}
}

// A P2P port counts as unreachable only while the command port shows that the engine is running.
func TestAddressChecks_PeerPort(t *testing.T) {
	runAddressChecks(t, func(f *checkFixture) {
		want := func(when string, want ...string) {
			f.Helper()
			f.pass(maxAddressRetry + 2*addressCheckInterval)
			var got []string
			for claim := range f.reg.Claims() {
				if claim.PeerUnreachable != "" {
					got = append(got, claim.Instance)
				}
			}
			if !slices.Equal(got, want) {
				f.Errorf("%s: got unreachable P2P ports for %q, want %q", when, got, want)
			}
		}
		for name, url := range map[string]string{"a": "a:2", "local": "localhost:2"} {
			f.open.Store(name+":1", true)
			f.reg.Register(registry.Registration{WorkerRef: workerRef(name), IP: name, Port: 1, PeerInitURL: &url,
				At: micros(time.Now())})
		}
		want("at first", "a")
		f.pass(10 * time.Minute)
		want("while it is idle", "a")
		f.open.Store("a:2", true)
		want("once the port is open")

		f.open.Store("b:1", true)
		f.reg.Register(registry.Registration{WorkerRef: workerRef("b"), IP: "b", Port: 1, PeerInitURL: new("b:2"),
			At: micros(time.Now())})
		want("with another engine", "b")
		f.open.Delete("b:1")
		want("once it has stopped")
	})
}

func TestAddressChecks_ReportAndRecover(t *testing.T) {
	runAddressChecks(t, func(f *checkFixture) {
		f.start("beats", 1, false)
		f.start("idle", 2, false)
		f.start("crashes", 3, false)
		f.pass(time.Second, "beats", "crashes")
		f.pass(5*time.Second, "beats")
		f.wantUnreachable("after a heartbeat", 1)
		f.pass(10*time.Minute, "beats")
		f.wantUnreachable("later", 2)

		f.open.Store("host:1", true)
		f.open.Store("host:2", true)
		f.pass(maxAddressRetry+2*addressCheckInterval, "beats")
		f.wantUnreachable("after the firewall was opened", 0)
	})
}

// A healthy fleet is checked once, and its rolling restart raises nothing, even for engines that stop before the check.
//
//test:race nightly
func TestAddressChecks_RollingRestart(t *testing.T) {
	runAddressChecks(t, func(f *checkFixture) {
		const engines, batch = 1000, 250
		running := make([]string, engines)
		for i := range running {
			running[i] = fmt.Sprint("old-", i)
			f.start(running[i], 1+i, true)
		}
		f.pass(time.Second, running...)
		for first := 0; first < engines; first += batch {
			for i := first; i < first+batch; i++ {
				f.open.Delete(fmt.Sprint("host:", 1+i))
				running[i] = fmt.Sprint("new-", i)
			}
			for range 20 {
				f.pass(time.Second, running...)
				f.wantUnreachable("during the restart", 0)
			}
			for i := first; i < first+batch; i++ {
				f.start(running[i], 1+engines+i, true)
			}
		}
		f.pass(10*time.Second, running...)
		f.probes.Store(0)
		f.pass(time.Minute, running...)
		f.wantUnreachable("afterwards", 0)
		if got := f.probes.Load(); got != 0 {
			t.Errorf("got %d more checks of a healthy fleet, want none", got)
		}
	})
}

// An idle worker without heartbeats shows through its connection that a later one has not replaced it.
func TestContestedWorker_IsSeenWhileConnected(t *testing.T) {
	t.Parallel()
	var ahead atomic.Int64
	ts := startServer(t, func(o *Options) {
		o.LastSeenInterval = time.Millisecond
		o.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	})
	url, worker := "p2p:1", ts.dialReply()
	worker.call(&lmcache.RegisterMsg{InstanceID: "idle", IP: "10.0.0.1", Port: 1, PeerInitURL: &url})
	ts.dialReply().call(&lmcache.RegisterMsg{InstanceID: "later", IP: "10.0.0.2", Port: 1, PeerInitURL: &url})
	ahead.Store(int64(time.Minute))
	want := micros(time.Now().Add(time.Minute))
	eventually(t, "the idle worker is heard from", func() bool {
		heard := ts.server.TakeLastSeen(t.Context())
		return len(heard) == 1 && heard[0].Instance == "idle" && heard[0].Any >= want
	})

	connection := ts.server.senders.get(registry.WorkerRef{Instance: "idle"}).connection
	worker.sock.Close()
	eventually(t, "its connection no longer responds", func() bool { return !connection.responds() })
}
