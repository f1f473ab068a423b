package p2p

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"
)

// process is one process of an MP server. It keeps its peers by the rules in the package comment.
type process struct {
	Server
	running, registered bool
	phase               time.Duration // of its heartbeats and polls
	lastHeartbeat       time.Duration
	busyUntil           time.Duration // It does not poll while it is dropping a dead peer.
	// muted loses its heartbeats. result is what a probe finds while the process runs.
	muted  bool
	result ProbeResult
	// reportsAt is when its first report after the registration arrives.
	reportsAt time.Duration

	peers       map[string]*adapter // by server ID
	connections map[string]*process // by URL
}

// adapter is a process's entry for one of its peers.
type adapter struct {
	url        string
	port       int
	misses     int      // consecutive polls that did not list the peer
	connection *process // nil once the connection is closed
}

// world is a fleet with one replica, in steps of a second.
type world struct {
	t        *testing.T
	rand     *rand.Rand
	roster   Roster
	now      time.Duration
	interval time.Duration
	// whenDead is what a probe of a dead server finds.
	whenDead   ProbeResult
	leaderless bool
	// randomPorts gives each process another lookup port, as LMCache 0.5.8 does.
	randomPorts bool
	// reportDelay is how long after a registration the roster learns the incarnation.
	reportDelay   time.Duration
	registrations uint64
	// removalTime is how long a server takes to drop a dead peer.
	removalTime time.Duration
	processes   []*process
	ports       map[uint64]int // as listed, by registration ID
	drops       int            // of running processes
}

func newWorld(t *testing.T, seed uint64, interval time.Duration) *world {
	return &world{t: t, rand: rand.New(rand.NewPCG(seed, 0)), interval: interval, whenDead: Closed,
		reportDelay: time.Duration(1+seed%2) * time.Second}
}

// forSeeds runs a scenario with three servers whose timers have different phases. They have been peers for a while.
func forSeeds(t *testing.T, interval time.Duration, scenario func(w *world, a *process)) {
	t.Helper()
	for seed := range uint64(25) {
		w := newWorld(t, seed, interval)
		a := w.start("a", "a:1")
		w.start("b", "b:1")
		w.start("c", "c:1")
		w.pass(4*interval + time.Duration(seed)*time.Second)
		w.wantConnected(0)
		w.drops = 0
		scenario(w, a)
		if t.Failed() {
			t.Fatalf("seed %d", seed)
		}
	}
}

// start starts a process, which replaces the registrations with its ID or URL.
func (w *world) start(id, url string) *process {
	p := &process{
		ID: id, URL: url, LookupAddress: "5555", Incarnation: int64(len(w.processes)),
		running: true,
		phase:   w.now + time.Duration(w.rand.IntN(3))*time.Second,
		peers:   map[string]*adapter{}, connections: map[string]*process{},
	}
	if w.randomPorts {
		p.LookupAddress = strconv.Itoa(6000 + len(w.processes))
	}
	w.processes = append(w.processes, p)
	w.register(p)
	return p
}

// register gives a process a new registration.
func (w *world) register(p *process) {
	p.Again = false
	for _, old := range w.processes {
		if old.registered && old.ID == p.ID {
			p.Again = true
		}
		if old.ID == p.ID || old.URL == p.URL {
			old.registered = false
		}
	}
	w.registrations++
	p.RegistrationID = w.registrations
	p.RegisteredAt = w.time()
	p.Unverified = false
	p.registered = true
	p.lastHeartbeat = w.now
	p.reportsAt = w.now + w.reportDelay
}

// restore replaces the registrations with unverified ones. Those of an old backup have other registration IDs.
func (w *world) restore(oldBackup bool) {
	for _, p := range w.processes {
		p.Unverified = true
		if oldBackup {
			w.registrations++
			p.RegistrationID, p.RegisteredAt = w.registrations, w.time().Add(-time.Hour)
		}
	}
}

// registerAll registers the running processes again, as after their next heartbeats.
func (w *world) registerAll() {
	for _, p := range w.processes {
		if p.running {
			w.pass(2 * time.Second)
			w.register(p)
		}
	}
}

func (w *world) time() time.Time { return time.Unix(1e9, 0).Add(w.now) }

// pass advances the time. Each running process sends a heartbeat and polls once per interval.
func (w *world) pass(d time.Duration) {
	for range d / time.Second {
		w.now += time.Second
		for _, p := range w.processes {
			if p.running && (w.now-p.phase)%w.interval == 0 {
				if !p.muted {
					p.lastHeartbeat = w.now
				}
				if w.now >= p.busyUntil {
					w.poll(p)
				}
			}
		}
		w.tick()
	}
}

// tick does the work of package liveness.
func (w *world) tick() {
	var servers []Server
	ages, byRegistration := map[uint64]time.Duration{}, map[uint64]*process{}
	for _, p := range w.processes {
		if expired := !p.running && w.now-p.lastHeartbeat >= 8*w.interval; expired {
			p.registered = false
		}
		if p.registered {
			server := p.Server
			if p.Unverified || w.now < p.reportsAt {
				server.Incarnation = UnknownIncarnation
			}
			servers = append(servers, server)
			byRegistration[p.RegistrationID] = p
			ages[p.RegistrationID] = w.now - p.lastHeartbeat
		}
	}
	if w.leaderless {
		ages = nil
	}
	for _, id := range w.roster.Observe(servers, ages, w.time()) {
		result := w.whenDead
		if p := byRegistration[id]; p.Unverified {
			w.t.Errorf("%s is probed although it is unverified", p.ID)
		} else if p.running {
			result = p.result
		}
		w.roster.RecordProbe(id, result, w.time())
	}
	withdrawn, dropping := w.roster.Decide(w.time())
	w.ports = map[uint64]int{}
	for _, s := range servers {
		switch {
		case dropping[s.RegistrationID]:
			w.ports[s.RegistrationID] = DropPort
		case !withdrawn[s.RegistrationID] && !s.Drained:
			w.ports[s.RegistrationID], _ = strconv.Atoi(s.LookupAddress)
		}
	}
}

// poll updates a process's peers from the list, as LMCache does.
func (w *world) poll(p *process) {
	for _, a := range p.peers {
		a.misses++
	}
	for _, peer := range w.processes {
		port := w.ports[peer.RegistrationID]
		if peer == p || port == 0 || peer.ID == p.ID {
			continue
		}
		if a := p.peers[peer.ID]; a != nil && a.url == peer.URL && a.port == port {
			a.misses = 0
			continue
		}
		// The peer is new, or its entry has changed. The process drops it, and tries to connect again.
		w.drop(p, peer.ID)
		unreachable := p.connections[peer.URL] == nil && !peer.running
		if port == DropPort || unreachable {
			continue
		}
		if p.connections[peer.URL] == nil {
			p.connections[peer.URL] = peer
			if peer.connections[p.URL] == nil {
				peer.connections[p.URL] = p // A connection also creates one in the opposite direction.
			}
		}
		p.peers[peer.ID] = &adapter{url: peer.URL, port: port, connection: p.connections[peer.URL]}
	}
	for id, a := range p.peers {
		if a.misses > 3 {
			w.drop(p, id)
		}
	}
}

// drop removes one of a process's peers, and closes the connection to that peer's URL.
func (w *world) drop(p *process, id string) {
	dropped := p.peers[id]
	if dropped == nil {
		return
	}
	if dropped.connection != nil && dropped.connection.running {
		w.drops++
	} else {
		p.busyUntil = w.now + w.removalTime
	}
	delete(p.peers, id)
	delete(p.connections, dropped.url)
	for _, a := range p.peers {
		if a.url == dropped.url {
			a.connection = nil
		}
	}
}

// wantDropped checks that no running process has a server as its peer after the given time.
func (w *world) wantDropped(id string, after time.Duration) {
	w.t.Helper()
	w.pass(after)
	for _, p := range w.processes {
		if p.running && p.peers[id] != nil {
			w.t.Errorf("%s has not dropped %s after %v", p.ID, id, after)
		}
	}
}

// wantConnected checks that all running processes can read from each other after the given time.
func (w *world) wantConnected(after time.Duration) {
	w.t.Helper()
	w.pass(after)
	for _, p := range w.processes {
		for _, peer := range w.processes {
			if a := p.peers[peer.ID]; p != peer && p.running && peer.running && (a == nil || a.connection != peer) {
				w.t.Errorf("%s cannot read from %s after %v", p.ID, peer.ID, after)
			}
		}
	}
}

func TestRoster_PeersDropADeadServer(t *testing.T) {
	for result, limit := range map[ProbeResult]time.Duration{
		Closed:       11 * time.Second,
		Unresponsive: 18 * time.Second, // A proxy accepts the connections of a dead server.
	} {
		forSeeds(t, defaultInterval, func(w *world, a *process) {
			a.running, w.whenDead = false, result
			w.wantDropped("a", limit)
			a.lastHeartbeat = w.now // as after a failover
			for range 30 {
				w.pass(time.Second)
				if w.ports[a.RegistrationID] > 0 {
					t.Fatal("the dead server is offered again")
				}
			}
			if port := w.ports[a.RegistrationID]; port != 0 {
				t.Errorf("got port %d long after the crash, want 0", port)
			}
		})
	}
}

func TestRoster_PeersDropADrainedServerInOnePoll(t *testing.T) {
	forSeeds(t, defaultInterval, func(w *world, a *process) {
		a.Drained = true
		w.wantDropped("a", 6*time.Second)
		a.Drained = false
		w.wantConnected(6 * time.Second)
	})
}

func TestRoster_PeersReconnectAfterARestart(t *testing.T) {
	for _, tt := range []struct {
		name, id   string
		deregister bool
		newPort    bool
		interval   time.Duration
		limit      time.Duration
	}{
		{name: "crash", id: "a", interval: defaultInterval, limit: 18 * time.Second},
		{name: "shutdown", id: "a", deregister: true, interval: defaultInterval, limit: 18 * time.Second},
		{name: "new ID", id: "new", interval: defaultInterval, limit: time.Minute},
		{name: "new port", id: "a", newPort: true, interval: defaultInterval, limit: 6 * time.Second},
		{name: "long interval", id: "a", interval: 20 * time.Second, limit: 63 * time.Second},
	} {
		for _, downtime := range []time.Duration{0, 2, 7, 12, 15, 19, 26, 60} {
			t.Run(fmt.Sprint(tt.name, "/", downtime*time.Second), func(t *testing.T) {
				forSeeds(t, tt.interval, func(w *world, a *process) {
					w.randomPorts = tt.newPort
					a.running, a.registered = false, !tt.deregister
					w.pass(downtime * time.Second)
					w.start(tt.id, a.URL)
					w.wantConnected(tt.limit)
					w.drops = 0
					w.wantConnected(5 * time.Minute)
					if w.drops > 0 {
						t.Errorf("%d connections were dropped later", w.drops)
					}
				})
			})
		}
	}
}

// shutDown ends a process as SIGTERM does: it runs on until its peers have dropped it, or the hold has timed out.
func (w *world) shutDown(p *process) (dropped bool) {
	p.Departing, p.muted = true, true
	w.tick()
	for waited := 0; !dropped && waited < 6; waited++ {
		w.pass(time.Second)
		dropped = !slices.ContainsFunc(w.processes, func(peer *process) bool {
			return peer.running && peer.peers[p.ID] != nil
		})
	}
	if dropped {
		w.roster.RecordDropped(p.RegistrationID)
	}
	p.running, p.registered = false, false
	return dropped
}

func TestRoster_SuccessorOfADroppedServerIsOfferedAtOnce(t *testing.T) {
	for _, id := range []string{"a", "new"} {
		for _, downtime := range []time.Duration{0, 2 * time.Second, 15 * time.Second} {
			forSeeds(t, defaultInterval, func(w *world, a *process) {
				if !w.shutDown(a) {
					t.Error("the peers have not dropped the server during the hold")
				}
				w.pass(downtime)
				w.drops = 0
				w.start(id, a.URL)
				w.wantOffered(6 * time.Second)
				w.wantConnected(0)
				w.wantOffered(time.Minute)
				if w.drops > 0 {
					t.Errorf("%d connections were dropped later", w.drops)
				}
			})
		}
	}
}

func TestRoster_PeerThatMissesADepartureStillReconnects(t *testing.T) {
	forSeeds(t, defaultInterval, func(w *world, a *process) {
		w.processes[1].busyUntil = w.now + 8*time.Second
		if w.shutDown(a) {
			t.Error("a peer that does not poll has dropped the server")
		}
		w.start("a", a.URL)
		w.wantConnected(20 * time.Second)
	})
}

// withoutReports makes the fleet one without event reporting, and starts a new roster.
func (w *world) withoutReports() {
	const never = 1000 * time.Hour
	w.roster, w.reportDelay = Roster{}, never
	for _, p := range w.processes {
		p.reportsAt = never
	}
	w.pass(time.Minute)
}

// wantOffered checks that every running process is offered at every step of a period.
func (w *world) wantOffered(period time.Duration) {
	w.t.Helper()
	for range period / time.Second {
		w.pass(time.Second)
		for _, p := range w.processes {
			if port := w.ports[p.RegistrationID]; p.running && port <= 0 {
				w.t.Fatalf("%s has port %d at %v, want it to be offered", p.ID, port, w.now)
			}
		}
	}
}

func TestRoster_RunningServerThatRegistersAgainKeepsItsPeers(t *testing.T) {
	for name, event := range map[string]func(w *world, a *process){
		"restore":                  func(w *world, _ *process) { w.restore(false); w.registerAll() },
		"restore of an old backup": func(w *world, _ *process) { w.restore(true); w.registerAll() },
		"restore without event reporting": func(w *world, _ *process) {
			w.withoutReports()
			w.restore(true)
			w.registerAll()
		},
		"restore behind a backlog": func(w *world, _ *process) {
			w.reportDelay = time.Minute
			w.restore(false)
			w.registerAll()
		},
		"restore into a new cluster": func(w *world, _ *process) {
			w.roster = Roster{}
			w.restore(true)
			w.registerAll()
		},
		"registration repeated after a leader change": func(w *world, a *process) {
			w.leaderless = true
			w.pass(3 * time.Second)
			w.register(a)
			w.leaderless = false
		},
		"restart of the replica": func(w *world, _ *process) { w.roster = Roster{} },
		"replica replays an old restart": func(w *world, a *process) {
			w.pass(time.Minute)
			old := a.Server
			old.RegistrationID, old.Incarnation, a.Again = 1000, 1000, true
			w.roster = Roster{}
			w.roster.Observe([]Server{old}, nil, w.time())
			w.roster.Decide(w.time())
		},
	} {
		t.Run(name, func(t *testing.T) {
			forSeeds(t, defaultInterval, func(w *world, a *process) {
				event(w, a)
				w.wantOffered(2 * time.Minute)
				if w.drops > 0 {
					w.t.Errorf("%d connections were dropped", w.drops)
				}
			})
		})
	}
}

func TestRoster_ExpiredServerIsOfferedAsSoonAsItReports(t *testing.T) {
	for _, result := range []ProbeResult{Responds, Closed} {
		for _, absence := range []time.Duration{5 * time.Second, 15 * time.Second, time.Minute} {
			forSeeds(t, defaultInterval, func(w *world, a *process) {
				a.muted, a.result = true, result
				w.pass(30 * time.Second)
				a.registered = false
				w.pass(absence)
				a.muted, a.result = false, Responds
				w.register(a)
				w.pass(w.reportDelay)
				w.wantOffered(2 * time.Minute)
				w.wantConnected(0)
			})
		}
	}
}

func TestRoster_NoticesARestartThatIsHardToSee(t *testing.T) {
	for name, before := range map[string]func(w *world){
		"without event reporting":    (*world).withoutReports,
		"behind a backlog":           func(w *world) { w.reportDelay = time.Minute },
		"during a restore":           func(w *world) { w.restore(true); w.pass(2 * time.Second) },
		"while the replica was down": func(w *world) { w.roster = Roster{} },
	} {
		t.Run(name, func(t *testing.T) {
			forSeeds(t, defaultInterval, func(w *world, a *process) {
				before(w)
				a.running = false
				w.start("a", a.URL)
				w.wantConnected(20 * time.Second)
			})
		})
	}
}

func TestRoster_PeerThatIsBusyWithOneCrashStillNoticesARestart(t *testing.T) {
	forSeeds(t, defaultInterval, func(w *world, a *process) {
		w.removalTime, a.running = 25*time.Second, false
		w.wantDropped("a", 11*time.Second)
		w.processes[1].running = false
		w.start("b", "b:1")
		w.wantConnected(2 * time.Minute)
	})
}

func TestRoster_OneSignOfDeathDropsNothing(t *testing.T) {
	for name, fault := range map[string]func(w *world, a *process){
		"heartbeats go to a lost replica": func(_ *world, a *process) { a.muted = true },
		"a firewall rejects the probes":   func(_ *world, a *process) { a.result = Closed },
		"no leader":                       func(w *world, a *process) { w.leaderless, a.result = true, Closed },
		"a busy server is late once": func(w *world, a *process) {
			a.muted, a.result = true, Unresponsive
			w.pass(defaultInterval)
			a.muted = false
		},
	} {
		for _, interval := range []time.Duration{defaultInterval, 20 * time.Second} {
			forSeeds(t, interval, func(w *world, a *process) {
				fault(w, a)
				w.wantConnected(5 * time.Minute)
				if w.drops > 0 {
					t.Errorf("%s: %d connections were dropped", name, w.drops)
				}
			})
		}
	}
}

func TestRoster_HeartbeatEndsAFalseDeathWithoutALeader(t *testing.T) {
	forSeeds(t, defaultInterval, func(w *world, a *process) {
		a.muted, a.result = true, Closed
		w.wantDropped("a", 11*time.Second)
		w.leaderless = true
		w.roster.RecordHeartbeat(a.RegistrationID, w.time())
		w.wantConnected(6 * time.Second)
		w.wantConnected(time.Minute)
	})
}

// Whatever has happened, all servers can read from each other once it is over.
func TestRoster_RandomFaultsDoNoLastingHarm(t *testing.T) {
	for seed := range uint64(500) {
		w := newWorld(t, seed, defaultInterval)
		w.randomPorts = seed%3 == 0
		slots := []*process{w.start("a", "a:1"), w.start("b", "b:1"), w.start("c", "c:1")}
		restart := func(i int) {
			id := slots[i].ID
			if w.rand.IntN(3) == 0 {
				id = fmt.Sprint("new-", len(w.processes))
			}
			slots[i].running = false
			slots[i] = w.start(id, slots[i].URL)
		}
		for range 12 {
			w.pass(time.Duration(1+w.rand.IntN(25)) * time.Second)
			i := w.rand.IntN(len(slots))
			switch p := slots[i]; w.rand.IntN(12) {
			case 0: // The server crashes.
				p.running = false
			case 1: // It ends, and is deregistered at once.
				p.running, p.registered = false, false
			case 2:
				p.Drained = !p.Drained
			case 3: // Its heartbeats stop or resume.
				p.muted, p.result = !p.muted, ProbeResult(w.rand.IntN(3))
			case 4: // The cluster loses or regains its leader.
				w.leaderless, w.whenDead = !w.leaderless, Unresponsive+ProbeResult(w.rand.IntN(2))
			case 5:
				if p.running {
					w.register(p)
				}
			case 6:
				w.restore(w.rand.IntN(2) == 0)
				w.registerAll()
			case 7, 8:
				if p.running {
					w.shutDown(p)
				}
			default:
				restart(i)
			}
		}
		w.pass(time.Second)
		w.leaderless = false
		for i, p := range slots {
			p.muted, p.Drained = false, false
			if !p.running {
				restart(i)
			}
		}
		w.wantConnected(5 * time.Minute)
		if t.Failed() {
			t.Fatalf("seed %d", seed)
		}
	}
}
