package simulation

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/departure"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// LMCache's defaults.
const (
	heartbeatInterval = 5 * time.Second
	flushInterval     = time.Second
	reportTimeout     = 2 * time.Second
	loadTimeout       = 30 * time.Second
)

// server is an MP server across its restarts.
type server struct {
	w      *world
	id     string
	config mpmodel.Config
	// mount is nil unless the server has a store. ip and port replace the default address.
	mount *mount
	ip    string
	port  int64
	// network decides the fate of the leader's requests, and reporting that of the server's own.
	network, reporting random
	replica            int // the replica that the server talks to
	// peerDiscovery, unless it is 0, replaces heartbeatInterval as the time between two polls for peers.
	peerDiscovery time.Duration

	process *process // nil while the server is down
	latest  *process // the running process, or else the last one

	// The current faults.
	clockOffset    time.Duration
	partitioned    bool // from the replicas, but not from its peers
	reportFault    reportFault
	noMetrics      bool
	refusedScrapes int              // how many of the next requests for its metrics fail
	deleteDelay    time.Duration    // holds back the next delete request
	slowDeletes    time.Duration    // holds back every delete request
	rejectsDeletes bool             // with an HTTP error
	backlog        time.Duration    // delays every report, as a relay does that has fallen behind
	undeletable    []mpmodel.Object // stay in L2 when they are deleted

	// cleansNames makes the server's bucket list names as MinIO and SeaweedFS do.
	cleansNames bool
	// listsEmptyPages puts an empty page before every page of a listing, as S3 may.
	listsEmptyPages bool
	// relayedUntil is when the last report of a backlog arrives. No later report overtakes it.
	relayedUntil time.Duration
	// hasMissedReports is true once any of its cache events has been lost or delayed. A crash loses the latest ones.
	hasMissedReports bool
	// clockSetAt is when the server's clock last jumped, and clockSetBy how far.
	clockSetAt, clockSetBy time.Duration
	// lastHeartbeat and lastEvent are when the cluster last heard from the server.
	lastHeartbeat, lastEvent time.Duration
	// outOfService is true while routers send no requests to the server.
	outOfService bool
}

// reportFault is what happens to all event reports of a server for a while.
type reportFault int

const (
	reportsDelivered reportFault = iota
	reportsLost
	reportsHeldBack
)

// process is one run of a server.
type process struct {
	*server
	cache *mpmodel.Server
	// registered is true while the process believes that it is registered.
	registered bool
	// hasRegistered and hasReported are true once the cluster has received a registration and a report from it.
	hasRegistered, hasReported bool
	// departing is true from SIGTERM on. The process then has no HTTP port and sends no heartbeats.
	departing bool
	// busyUntil is when the report in flight ends. LMCache sends one at a time.
	busyUntil time.Duration
}

// baseConfig returns the settings of a server with LMCache's defaults, P2P and no L2.
func baseConfig(engines []mpmodel.Engine, l1Objects int, objectBytes int64) mpmodel.Config {
	return mpmodel.Config{
		Engines: engines, L1Objects: l1Objects, ObjectBytes: objectBytes, P2P: true,
		Watermark: 0.8, EvictionRatio: 0.2, EvictionInterval: time.Second, LoadTimeout: loadTimeout,
	}
}

// addServer adds a server that is down.
func (w *world) addServer(config mpmodel.Config) *server {
	id := fmt.Sprint("mp-", len(w.servers))
	config.ID = id
	s := &server{
		w: w, id: id, config: config, replica: len(w.servers) % replicas,
		network: w.random(id + " network"), reporting: w.random(id + " reporting"),
	}
	w.servers = append(w.servers, s)
	return s
}

// advanceCaches brings all caches up to the present, so that the oracle knows their contents.
func (w *world) advanceCaches() {
	now := w.time()
	for _, s := range w.servers {
		if s.process != nil {
			s.process.cache.Advance(now)
		}
	}
}

func (s *server) clock() time.Time { return s.w.time().Add(s.clockOffset) }

func (s *server) ranks() int { return s.config.Engines[0].Ranks }

// hasInL1 reports whether the server has a permanent copy of a prompt in L1.
func (s *server) hasInL1(p *prompt) bool {
	inL1 := func(r mpmodel.Residency) bool { return r.L1 }
	return s.process != nil && s.process.cache.HeldChunks(s.w.time(), p.Prompt, inL1) == len(p.Chunks)
}

// engine returns the engine of a model. If the server has none, it returns one that the server rejects.
func (s *server) engine(model string) mpmodel.Engine {
	for _, e := range s.config.Engines {
		if e.Model == model {
			return e
		}
	}
	return mpmodel.Engine{Model: model}
}

// start starts a process with an empty L1 and the previous L2.
func (s *server) start() {
	w := s.w
	config := s.config
	config.Incarnation = s.clock().Unix()
	if s.latest != nil && config.Incarnation == s.latest.cache.Config().Incarnation {
		config.Incarnation++
	}
	if w.oracle != nil {
		config.OnChange = func(change mpmodel.Change) {
			if change.Tier == mpmodel.L1 || !config.SharedL2 { // The oracle knows only private pools.
				w.oracle.recordChange(s, change)
			}
		}
	}
	p := &process{server: s, cache: mpmodel.New(w.time(), config)}
	if s.mount != nil {
		s.mount.attach(w, p.cache)
	} else if s.latest != nil {
		p.cache.InheritL2(s.latest.cache)
	}
	s.process = p
	s.latest = p
	w.tracef("%s starts with incarnation %d", s.id, config.Incarnation)
	w.oracle.recordStart(s)
	p.cache.Start()
	p.heartbeat()
	p.repeat(heartbeatInterval, p.heartbeat)
	if s.config.P2P {
		p.repeat(cmp.Or(s.peerDiscovery, heartbeatInterval), p.discoverPeers)
	}
	p.repeat(flushInterval, p.report)
}

// repeat calls step at slightly more than an interval, until the process ends.
func (p *process) repeat(interval time.Duration, step func()) {
	p.w.every(p.reporting.delays(interval, interval+interval/50), func() bool {
		if p.process == p {
			step()
		}
		return p.process == p
	})
}

// terminate is SIGTERM. The process deregisters, and serves its engines and peers until the response, which waits for
// the peers to drop it. It then stops and calls ended, unless it has been stopped meanwhile.
func (s *server) terminate(ended func()) {
	w := s.w
	p := s.process
	w.tracef("%s gets SIGTERM", s.id)
	s.deregister()
	p.departing = true
	deadline := w.now + departure.MaxHold
	w.every(fixed(300*time.Millisecond), func() bool {
		if s.process == p && (w.now >= deadline || !s.isPeerOfAny()) {
			s.stop(true)
			ended()
		}
		return s.process == p
	})
}

// isPeerOfAny reports whether any running server has s as a P2P peer.
func (s *server) isPeerOfAny() bool {
	return slices.ContainsFunc(s.w.servers, func(peer *server) bool {
		return peer.process != nil && slices.Contains(peer.process.cache.Status(s.w.time()).Peers, s.id)
	})
}

// deregister sends the server's deregistration, and reports whether a leader has received it.
func (s *server) deregister() bool {
	w := s.w
	if s.partitioned || w.cluster.leader == nil {
		return false
	}
	registration, _ := w.directory().Server(s.id)
	at := w.directory().NextChangeTime(s.id, w.cluster.stamp(s.replica))
	w.cluster.submit(func() []byte { return mpfsm.EncodeDeregister(s.id, registration.RegistrationID, at) }, nil)
	return true
}

// stop ends the process at once. A graceful stop deregisters, unless terminate has done so, and then reports the
// remaining events, in LMCache's order.
func (s *server) stop(graceful bool) {
	w := s.w
	p := s.process
	w.tracef("%s stops (graceful: %v)", s.id, graceful)
	w.advanceCaches()
	p.cache.Stop(w.time())
	w.oracle.recordStop(s)
	s.process = nil
	if graceful && (p.departing || s.deregister()) {
		if !p.hasReported {
			s.hasMissedReports = true // A first report after the deregistration looks like that of a new process.
		}
		p.report()
	} else {
		w.count("crashes")
		s.hasMissedReports = true
	}
	p.addCounters()
}

// addCounters adds what the process's cache has counted to the counts of the run.
func (p *process) addCounters() {
	counters := p.cache.Counters()
	counts := p.w.counts
	counts["lost cache events"] += counters.LostEvents
	counts["temporary copies"] += counters.TemporaryCopies
	counts["objects evicted from a full L1"] += counters.Evicted
	counts["locked keys skipped by deletes"] += counters.SkippedKeys
	counts["P2P lookups that timed out"] += counters.PeerTimeouts
	counts["P2P loads that timed out"] += counters.LoadTimeouts
}

// heartbeat sends a heartbeat, or registers if the previous heartbeat was rejected.
func (p *process) heartbeat() {
	c := p.w.cluster
	if p.partitioned || p.departing || c.leader == nil {
		return
	}
	if p.registered {
		_, p.registered = c.directory.Server(p.id)
		if p.registered {
			p.lastHeartbeat = p.w.now
		}
		return
	}
	registration := directory.Registration{
		ID: p.id, IP: cmp.Or(p.ip, p.id), HTTPPort: cmp.Or(p.port, 8080), P2PURL: p.id + ":7600", MQPort: 5555,
		RegistrationID: p.reporting.Uint64(), At: c.directory.NextChangeTime(p.id, c.stamp(p.replica)),
	}
	p.lastHeartbeat = p.w.now
	entry := mpfsm.EncodeRegister(registration, int64(p.w.hasher.ChunkSize()))
	c.submit(func() []byte { return entry }, func(result any) {
		outcome, err := mpfsm.DecodeRegistered(result)
		p.w.tracef("%s registers: %+v, error %v", p.id, outcome, err)
		p.registered = err == nil && !outcome.Late
		if p.registered {
			p.hasRegistered = true
			p.cache.DeclareCapacities()
			p.w.oracle.recordRegistration(p)
			if l := p.w.layout; l != nil && l.sidecars[p.server] != nil {
				l.sidecars[p.server].rescan()
			}
		}
	})
}

// discoverPeers polls GET /instances.
func (p *process) discoverPeers() {
	d := p.w.directory()
	_, registered := d.Server(p.id)
	var offered []*mpmodel.Server
	var signaled []string // listed with an address that makes their peers drop them
	for _, peer := range p.w.servers {
		_, listed := d.Server(peer.id)
		switch {
		case peer == p.server || peer.latest == nil:
		case peer.process != nil && peer.process.departing, listed && d.WithdrawnFromP2P(peer.id):
			signaled = append(signaled, peer.id)
		case listed:
			offered = append(offered, peer.latest.cache)
		}
	}
	p.cache.Discover(registered && !p.partitioned, offered)
	p.cache.DropPeers(signaled)
}

// report sends the pending events. A report that fails is lost, but one that only times out still arrives.
func (p *process) report() {
	w := p.w
	if p.config.NoEvents || p.reportFault == reportsHeldBack || w.now < p.busyUntil {
		return
	}
	report := p.cache.TakeReport(w.time())
	if report == nil {
		return
	}
	record := w.oracle.recordReport(p, report)
	first, last := report.Batches[0].Seq, report.Batches[len(report.Batches)-1].Seq
	if p.partitioned || p.reportFault == reportsLost || (w.flaky && p.reporting.oneIn(300)) {
		w.tracef("%s loses batches %d to %d", p.id, first, last)
		w.count("lost reports")
		p.hasMissedReports = true
		p.cache.ReportFailed(report)
		return
	}

	if w.tracing {
		for _, b := range report.Batches {
			w.tracef("%s sends batch %d: %s %s %v", p.id, b.Seq, b.Type, b.Tier, w.names(objectsOf(b.Parts)...))
		}
	}
	sent := p.clock()
	deliver := func() {
		p.lastEvent = w.now
		p.hasReported = true
		p.commitBatches(w.readReport(p, report, sent), func() { w.oracle.reportApplied(record) })
	}
	delay := p.reporting.between(time.Millisecond, 30*time.Millisecond)
	if w.flaky && p.reporting.oneIn(300) {
		delay = p.reporting.between(reportTimeout, 3*reportTimeout)
		w.count("late reports")
		p.hasMissedReports = true
		w.after(reportTimeout, func() { p.cache.ReportFailed(report) })
	}
	p.busyUntil = w.now + min(delay, reportTimeout)
	if p.backlog > 0 || p.relayedUntil > w.now {
		p.relayedUntil = max(p.relayedUntil, w.now+delay+p.backlog)
		delay = p.relayedUntil - w.now
	}
	w.after(delay, deliver)
	if w.flaky && p.reporting.oneIn(100) {
		w.count("duplicated reports")
		w.after(delay+p.reporting.between(0, 5*time.Second), deliver)
	}
}

// commitBatches does what the outbox of the server's replica does. It calls applied after the last entry, unless
// the directory has taken the process for one that has ended.
func (p *process) commitBatches(batches []directory.Batch, applied func()) {
	c := p.w.cluster
	c.directory.ResolveParents(batches)
	submit := func(parts []directory.Batch, then func()) {
		entry := func() []byte { return mpfsm.EncodeReportsAt(c.directory, c.clusterTime(p.replica), parts) }
		submittedAt := p.w.time()
		c.submit(entry, func(result any) {
			verdicts, _ := mpfsm.DecodeVerdicts(result)
			p.w.recordUses(parts, verdicts, submittedAt)
			p.w.tracef("%s: batches from %d on are committed with verdicts %v", p.id, parts[0].Seq, verdicts)
			if !slices.Contains(verdicts, directory.Stale) {
				then()
			}
		})
	}
	var parts []directory.Batch
	size := 0
	for _, batch := range batches {
		for _, part := range mpfsm.SplitBatch(batch, mpfsm.PartSize) {
			size += mpfsm.EventsSize(&part)
			if size > mpfsm.PartSize && len(parts) > 0 {
				submit(parts, func() {})
				parts = nil
				size = mpfsm.EventsSize(&part)
			}
			parts = append(parts, part)
		}
	}
	submit(parts, applied)
}

// parseReport passes a report through its JSON form and the production parser.
func parseReport(p *process, report *mpmodel.Report, sent time.Time) []directory.Batch {
	body := report.AppendJSON(make([]byte, 0, 256*(report.Events+len(report.Batches))), sent)
	batches, err := wire.ReadEvents(body, p.w.directory().Prefixes().Needs)
	if err != nil {
		p.w.violate("valid reports", "%v in %s", err, body)
	}
	return batches
}
