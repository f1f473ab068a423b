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

	"github.com/kvctrl/kvctrl/internal/health/addresses"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

func portsRefuse(ctx context.Context, _, command string) error { return probeRefused(ctx, command) }

func identifyAsWorker(context.Context, registry.WorkerInfo) addresses.Occupant {
	return addresses.Worker
}

// watchedEngine is an engine of an expiryFleet, with one rank.
type watchedEngine struct {
	ip      string
	beats   bool      // It sends heartbeats, and has no P2P port by default.
	peerURL string    // default: port 2 of ip, unless it sends heartbeats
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
	// occupants has what the processes at the engines' command ports show of themselves, if not addresses.Worker.
	occupants map[string]addresses.Occupant
	// greeters are the P2P addresses that greet whatever the state of their engines.
	greeters map[string]bool
}

func newExpiryFleet(t *testing.T) *expiryFleet {
	f := &expiryFleet{t: t, log: memlog.New(), engines: map[string]*watchedEngine{},
		occupants: map[string]addresses.Occupant{}, greeters: map[string]bool{}}
	task := LivenessTask(LivenessOptions{Log: f.log, State: f.log, TakeLastSeen: f.takeLastSeen, Probe: f.probe,
		Identify: f.identify, PutBack: func([]registry.LastSeen) {}, HealthCheckInterval: time.Minute, Now: time.Now})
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
	if !e.beats || e.peerURL != "" {
		r.PeerInitURL = new(cmp.Or(e.peerURL, e.ip+":2"))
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

func (f *expiryFleet) probe(ctx context.Context, url, command string) error {
	f.mu.Lock()
	greets := f.greeters[url]
	var ports probeFunc
	for _, e := range f.engines {
		if e.ip+":1" == command {
			if ports = e.ports; ports == nil {
				break
			}
		}
	}
	f.mu.Unlock()
	if ports == nil || greets {
		return nil
	}
	return ports(ctx, command)
}

func (f *expiryFleet) identify(ctx context.Context, w registry.WorkerInfo) addresses.Occupant {
	f.mu.Lock()
	occupant, isSet := f.occupants[w.Instance]
	f.mu.Unlock()
	if !isSet {
		return addresses.Worker
	}
	if occupant == addresses.Unknown {
		<-ctx.Done()
	}
	return occupant
}

// occupy silences an engine, and sets what the process at its command port shows of itself.
func (f *expiryFleet) occupy(name string, occupant addresses.Occupant) {
	f.set(true, nil, name)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.occupants[name] = occupant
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
//
//test:race nightly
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
		"an engine is too busy to respond": func(f *expiryFleet) {
			f.occupy("a", addresses.Unknown)
			f.wantAfter(time.Hour, "a", "b")
		},
		"an engine with the plugin has taken the address": func(f *expiryFleet) {
			f.occupy("a", addresses.Stranger)
			f.wantAfter(almost, "a", "b")
			f.wantAfter(late, "b")
		},
		"it has done so while the load balancer is down": func(f *expiryFleet) {
			f.set(true, nil, "b")
			f.occupy("a", addresses.Stranger)
			f.wantAfter(almost+late, "b")
		},
		"it is then too busy to respond": func(f *expiryFleet) {
			f.occupy("a", addresses.Stranger)
			time.Sleep(late)
			f.occupy("a", addresses.Unknown)
			f.wantAfter(almost, "b")
		},
		"another kind of process has taken the address": func(f *expiryFleet) {
			f.add("c", watchedEngine{ip: "10.0.0.3", isBusy: true})
			f.occupy("a", addresses.Mismatch)
			f.wantAfter(almost, "a", "b", "c")
			f.wantAfter(late, "b", "c")
		},
		"only a rejection counts while the load balancer is down": func(f *expiryFleet) {
			f.set(true, nil, "b")
			f.occupy("a", addresses.Mismatch)
			f.wantAfter(time.Hour, "a", "b")
		},
		"the address leads elsewhere for less than the timeout": func(f *expiryFleet) {
			f.occupy("a", addresses.Stranger)
			time.Sleep(3 * time.Minute)
			f.occupy("a", addresses.Worker)
			time.Sleep(late)
			f.occupy("a", addresses.Unknown)
			f.wantAfter(time.Hour, "a", "b")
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

// From the leader, the address of a container on another machine may lead to any process. Only missing heartbeats then
// show that the engine has exited.
func TestExpiry_StrangerAtAmbiguousAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newExpiryFleet(t)
		f.add("beats", watchedEngine{ip: "172.17.0.2", beats: true})
		f.add("idle", watchedEngine{ip: "172.17.0.3"})
		f.add("other", watchedEngine{beats: true})
		time.Sleep(time.Minute)
		f.set(true, nil, "other")
		f.occupy("beats", addresses.Stranger)
		f.occupy("idle", addresses.Stranger)
		f.wantAfter(time.Hour, "beats", "idle", "other")
		f.set(false, nil, "other")
		f.wantAfter(time.Hour, "idle", "other")
	})
}

// TestExpiry_OnlyPeerPortGreets tests when a greeting at the P2P port keeps an engine whose command port fails.
func TestExpiry_OnlyPeerPortGreets(t *testing.T) {
	const owner, copier, url = "10.0.0.1", "10.0.0.9", "10.0.0.1:2"
	for name, test := range map[string]struct {
		beats, wasBlocked, isOutage bool
		ip, rivalIP                 string // of the engine, and of another one with the same P2P address
		stays                       bool
	}{
		"it may be idle behind a firewall":         {stays: true},
		"its heartbeats have stopped":              {beats: true},
		"the load balancer is down":                {beats: true, isOutage: true, stays: true},
		"its command port was always blocked":      {beats: true, wasBlocked: true, stays: true},
		"its successor has another command port":   {rivalIP: owner},
		"the same while the load balancer is down": {beats: true, isOutage: true, rivalIP: owner},
		"another engine has copied its p2p_host":   {rivalIP: copier, stays: true},

		"its p2p_host was copied":                 {ip: copier, rivalIP: owner},
		"the same with heartbeats and a firewall": {ip: copier, rivalIP: owner, beats: true, wasBlocked: true},
		"the same when idle behind a firewall":    {ip: copier, rivalIP: owner, wasBlocked: true, stays: true},
	} {
		for failure, ports := range map[string]probeFunc{"refused": probeRefused, "dropped": probeHangs} {
			t.Run(name+", "+failure, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := newExpiryFleet(t)
					f.greeters[url] = true
					f.add("a", watchedEngine{ip: cmp.Or(test.ip, owner), peerURL: url, beats: test.beats})
					f.add("other", watchedEngine{beats: true})
					reg := f.log.Registry()
					if test.wasBlocked {
						block := func(h *registry.AddressHints) { h.Unreachable = failure }
						reg.UpdateAddressHints(workerRef("a"), block)
					}
					time.Sleep(time.Minute)
					f.set(true, ports, "a")
					f.set(test.isOutage, nil, "other")
					if test.rivalIP != "" {
						time.Sleep(10 * time.Second)
						reg.Register(registry.Registration{WorkerRef: workerRef("rival"), IP: test.rivalIP, Port: 3,
							PeerInitURL: new(url), At: micros(time.Now())})
					}
					time.Sleep(10 * time.Minute)
					if stays := len(reg.Workers("a")) > 0; stays != test.stays {
						t.Errorf("the engine is registered: %t, want %t", stays, test.stays)
					}
				})
			})
		}
	}
}
