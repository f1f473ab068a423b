package ingest

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

func portsRefuse(ctx context.Context, _, command string) error { return probeRefused(ctx, command) }

// watchedEngine is an engine of an expiryFleet, with one rank.
type watchedEngine struct {
	ip      string
	beats   bool      // It sends heartbeats, and has no P2P port.
	isBusy  bool      // It sends cache events.
	isMuted bool      // Its messages do not arrive.
	ports   probeFunc // nil if they respond
}

// expiryFleet runs LivenessTask with the default timeout. It needs a synctest bubble.
type expiryFleet struct {
	t       *testing.T
	log     *memlog.Log
	mu      sync.Mutex
	engines map[string]*watchedEngine
}

func newExpiryFleet(t *testing.T) *expiryFleet {
	f := &expiryFleet{t: t, log: memlog.New(), engines: map[string]*watchedEngine{}}
	task := LivenessTask(LivenessOptions{Log: f.log, State: f.log, TakeLastSeen: f.takeLastSeen, Probe: f.probe,
		HealthCheckInterval: time.Minute, Now: time.Now})
	var running sync.WaitGroup
	running.Go(func() { testutil.Must(t, task.Run(t.Context(), 1)) })
	t.Cleanup(running.Wait)
	return f
}

func (f *expiryFleet) add(name string, e watchedEngine) {
	f.mu.Lock()
	defer f.mu.Unlock()
	e.ip = cmp.Or(e.ip, name)
	f.engines[name] = &e
	r := registry.Registration{WorkerRef: workerRef(name), IP: e.ip, Port: 1, At: micros(time.Now())}
	if !e.beats {
		r.PeerInitURL = new(e.ip + ":2")
	}
	f.log.Registry().Register(r)
}

func (f *expiryFleet) takeLastSeen(context.Context) (seen []registry.LastSeen) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := micros(time.Now())
	for name, e := range f.engines {
		if e.beats && !e.isMuted {
			seen = append(seen, lastSeen(name, now, now))
		} else if e.isBusy && !e.isMuted {
			seen = append(seen, lastSeen(name, now, 0))
		}
	}
	return seen
}

func (f *expiryFleet) probe(ctx context.Context, _, command string) error {
	f.mu.Lock()
	var ports probeFunc
	for _, e := range f.engines {
		if e.ip+":1" == command {
			if ports = e.ports; ports == nil {
				break
			}
		}
	}
	f.mu.Unlock()
	if ports == nil {
		return nil
	}
	return ports(ctx, command)
}

// set changes whether the messages of some engines are lost, and how their ports behave.
func (f *expiryFleet) set(isMuted bool, ports probeFunc, names ...string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, name := range names {
		f.engines[name].isMuted, f.engines[name].ports = isMuted, ports
	}
}

func (f *expiryFleet) wantAfter(d time.Duration, want ...string) {
	f.t.Helper()
	time.Sleep(d)
	var got []string
	for _, w := range f.log.Registry().Workers("") {
		got = append(got, w.Instance)
	}
	if slices.Sort(got); !slices.Equal(got, want) {
		f.t.Errorf("after %s: got the engines %q, want %q", d, got, want)
	}
}

// TestExpiry tests that an engine expires if and only if it cannot be reached for the whole timeout, and the network is
// not to blame. Each case begins with the engines a and b, which are healthy.
func TestExpiry(t *testing.T) {
	const (
		almost = 5*time.Minute - 10*time.Second
		// late is the time from almost to the expiry, which includes the minute until an idle engine's first probe.
		late = 90 * time.Second
	)
	for name, test := range map[string]func(*expiryFleet){
		"the load balancer is down": func(f *expiryFleet) {
			f.set(true, nil, "a", "b")
			f.wantAfter(time.Hour, "a", "b")
		},
		"the messages of one engine are lost": func(f *expiryFleet) {
			f.set(true, nil, "a")
			f.wantAfter(time.Hour, "a", "b")
		},
		"the leader is cut off from the fleet": func(f *expiryFleet) {
			f.set(true, probeHangs, "a", "b")
			f.wantAfter(time.Hour, "a", "b")
		},
		"the timeout starts again after such an outage": func(f *expiryFleet) {
			f.set(true, probeHangs, "a", "b")
			time.Sleep(time.Hour)
			f.set(false, nil, "b")
			f.wantAfter(almost, "a", "b")
			f.wantAfter(late, "b")
		},
		"a silent engine is cut off for less than the timeout": func(f *expiryFleet) {
			f.set(true, nil, "a")
			for _, ports := range []probeFunc{probeHangs, probeRefused, probeHangs} {
				time.Sleep(10 * time.Minute)
				f.set(true, ports, "a")
				f.wantAfter(almost, "a", "b")
				f.set(true, nil, "a")
			}
		},
		"a machine is lost": func(f *expiryFleet) {
			f.set(true, probeHangs, "a")
			f.wantAfter(almost, "a", "b")
			f.wantAfter(late, "b")
		},
		"a machine is lost while the load balancer is down": func(f *expiryFleet) {
			f.set(true, nil, "b")
			f.set(true, probeHangs, "a")
			f.wantAfter(almost+late, "b")
		},
		"the last engines have exited": func(f *expiryFleet) {
			f.set(true, probeRefused, "a", "b")
			f.wantAfter(almost, "a", "b")
			f.wantAfter(late)
		},
	} {
		for _, beats := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s, heartbeats: %t", name, beats), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := newExpiryFleet(t)
					f.add("a", watchedEngine{beats: beats})
					time.Sleep(20 * time.Second) // The two are not probed in the same rounds.
					f.add("b", watchedEngine{beats: beats})
					f.wantAfter(10*time.Minute, "a", "b")
					test(f)
				})
			})
		}
	}
}

// If a firewall drops all probes, only missing heartbeats can show that an engine has exited.
func TestExpiry_BehindFirewall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newExpiryFleet(t)
		f.add("busy", watchedEngine{isBusy: true})
		f.add("idle", watchedEngine{})
		f.add("lost", watchedEngine{beats: true})
		time.Sleep(10 * time.Minute)
		f.set(false, probeHangs, "busy", "idle")
		f.set(true, probeHangs, "lost")
		f.wantAfter(5*time.Minute+20*time.Second, "busy", "idle")
		f.wantAfter(time.Hour, "busy", "idle")
	})
}

// A container that restarts under a new ID responds at the address of its predecessor.
func TestExpiry_AddressIsTaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newExpiryFleet(t)
		f.add("old", watchedEngine{ip: "172.17.0.2", beats: true})
		time.Sleep(time.Minute)
		f.set(true, probeRefused, "old")
		f.add("new", watchedEngine{ip: "172.17.0.2", beats: true})
		f.wantAfter(6*time.Minute, "new")
	})
}
