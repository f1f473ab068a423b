package simulation

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// ChunkSize is the number of tokens in a chunk of a Fleet.
const ChunkSize = chunkSize

// Fleet is a world without random faults, in which the tests of the planners script their scenarios. Time passes only
// in Run and the methods that say so. A violation of the oracle's invariants fails the test at once.
//
// The leader runs no L1 repair, so an index that a test has made incomplete stays so.
type Fleet struct {
	t        testing.TB
	w        *world
	operator *client
	stores   int // the number of calls to NewStore
}

// ServerOptions are the settings of one server of a Fleet.
type ServerOptions struct {
	mpmodel.Config
	// ClockSkew is the error of the server's clock.
	ClockSkew time.Duration
	// PeerDiscovery is the time between two polls for P2P peers. The default is LMCache's.
	PeerDiscovery time.Duration
}

// DefaultServer returns the settings of a server with LMCache's defaults, P2P and no L2.
func DefaultServer(engine mpmodel.Engine, l1Objects int, objectBytes int64) ServerOptions {
	return ServerOptions{Config: baseConfig([]mpmodel.Engine{engine}, l1Objects, objectBytes)}
}

// NewFleet starts a leader and the servers mp-0, mp-1 and so on. With trace, it logs every event when the test ends.
func NewFleet(t testing.TB, servers []ServerOptions, trace bool) *Fleet {
	w := newWorld(1, chunkSize, trace)
	t.Cleanup(w.close)
	w.oracle = newOracle(w)
	w.noL1Repair = true
	w.cluster.elect(0)
	for _, options := range servers {
		s := w.addServer(options.Config)
		s.clockOffset = options.ClockSkew
		s.peerDiscovery = options.PeerDiscovery
		s.start()
	}
	if trace {
		t.Cleanup(func() { t.Log("\n" + w.trace.String()) })
	}
	return &Fleet{t: t, w: w, operator: w.newClient("operator")}
}

// Now returns the true time, which is also the leader's.
func (f *Fleet) Now() time.Time { return f.w.time() }

// Run lets time pass.
func (f *Fleet) Run(d time.Duration) {
	f.t.Helper()
	f.RunUntil(d, func() bool { return false })
}

// RunUntil lets time pass until done returns true, and reports whether that happened before the timeout.
func (f *Fleet) RunUntil(timeout time.Duration, done func() bool) bool {
	f.t.Helper()
	ok := f.w.await(timeout, done)
	if f.w.violation != "" {
		f.t.Fatal(f.w.violation)
	}
	return ok
}

// After schedules a function, which must not let time pass.
func (f *Fleet) After(delay time.Duration, run func()) { f.w.after(delay, run) }

// Directory returns the leader's directory.
func (f *Fleet) Directory() *directory.Directory { return f.w.directory() }

// Elect discards the planners and begins a new term.
func (f *Fleet) Elect() {
	f.w.cluster.depose()
	f.w.cluster.elect(0)
}

// SetPageSize sets jobs.Env.PageSize, which takes a new term.
func (f *Fleet) SetPageSize(chunks int) {
	f.w.pageSize = chunks
	f.Elect()
}

// Commit lets time pass until a log entry is applied, and returns its result.
func (f *Fleet) Commit(entry []byte) (result any) {
	f.t.Helper()
	applied := false
	f.w.cluster.submit(func() []byte { return entry }, func(r any) {
		result = r
		applied = true
	})
	f.RunUntil(time.Minute, func() bool { return applied })
	return result
}

// Intercept shows each action of a planner to a function before it is performed. If the function returns true, it has
// set the action's result, and the action is not performed. A nil function ends the interception.
func (f *Fleet) Intercept(intercept func(plan.Action) (handled bool)) { f.w.intercept = intercept }

// StartCopy lets time pass until a drain or a warm-up is created, and returns its ID.
func (f *Fleet) StartCopy(kind registry.CommandKind, server int, spec directory.CopySpec) string {
	f.t.Helper()
	return f.awaitCreation(f.operator.copy(kind, f.w.servers[server], spec, func(directory.Job) {}))
}

// StartRestartDrain is like StartCopy, for a drain that counts the server's own persistent L2 as safe.
func (f *Fleet) StartRestartDrain(server int, spec directory.CopySpec) string {
	f.t.Helper()
	options := drainOptions{CopySpec: spec, restart: true}
	return f.awaitCreation(f.operator.drain(f.w.servers[server], options, func(directory.Job) {}))
}

// MoveOptions are the settings of a move. The zero value has the defaults of the REST API.
type MoveOptions struct {
	KeepSource bool
	Timeout    time.Duration
}

// StartMove is like StartCopy, for the move of a prompt of the source's first engine.
func (f *Fleet) StartMove(from, to int, tokens []int64, options MoveOptions) string {
	f.t.Helper()
	job, possible := f.operator.moveJob(f.Server(from).prompt(tokens), f.w.servers[from], f.w.servers[to])
	if !possible {
		f.t.Fatalf("server %d cannot be the target of a move", to)
	}
	job.Move.KeepSource = options.KeepSource
	if options.Timeout != 0 {
		job.Move.TimeoutSeconds = int64(options.Timeout / time.Second)
	}
	f.operator.createJob(job, func(directory.Job) {})
	return f.awaitCreation(job.ID)
}

func (f *Fleet) awaitCreation(id string) string {
	f.t.Helper()
	if !f.RunUntil(time.Second, func() bool { _, created := f.Directory().Job(id); return created }) {
		f.t.Fatalf("job %s was rejected", id)
	}
	return id
}

// Server returns a server, with its first engine selected.
func (f *Fleet) Server(i int) Server {
	s := f.w.servers[i]
	return Server{f: f, s: s, engine: s.config.Engines[0]}
}

// Server controls one server of a Fleet, and one of its engines.
type Server struct {
	f      *Fleet
	s      *server
	engine mpmodel.Engine
	salt   string
}

// Engine selects the engine of a model.
func (s Server) Engine(model string) Server {
	s.engine = s.s.engine(model)
	return s
}

// Cache returns the model of the server's latest process, advanced to the present.
func (s Server) Cache() *mpmodel.Server {
	s.f.w.advanceCaches()
	return s.s.latest.cache
}

func (s Server) prompt(tokens []int64) *prompt { return s.f.w.newPrompt(s.engine, s.salt, tokens) }

// Store stores a prompt without a lookup, so that the server gets a permanent copy.
func (s Server) Store(tokens []int64) { s.Cache().Store(s.f.Now(), s.prompt(tokens).Prompt) }

// Serve runs a request. What it finds at a peer is not stored.
func (s Server) Serve(tokens []int64) {
	s.Cache().Lookup(s.f.Now(), s.prompt(tokens).Prompt).Finish(s.f.Now())
}

// Lookup starts a request, which keeps its locks and temporary copies until abort is called.
func (s Server) Lookup(tokens []int64) (abort func()) {
	request := s.Cache().Lookup(s.f.Now(), s.prompt(tokens).Prompt)
	return func() { request.Abort(s.f.Now()) }
}

// Evict removes the unlocked objects of a prompt from L1.
func (s Server) Evict(tokens []int64) { s.EvictSuffix(tokens, 0) }

// EvictSuffix is like Evict, but keeps the chunks that begin within the first keepTokens tokens.
func (s Server) EvictSuffix(tokens []int64, keepTokens int) {
	s.Cache().Evict(s.f.Now(), s.prompt(tokens).Prompt, keepTokens)
}

// Objects returns the objects of a prompt, chunk by chunk.
func (s Server) Objects(tokens []int64) []mpmodel.Object { return objectsOf(s.prompt(tokens).Parts) }

// Holds reports whether the server has a permanent copy of a whole prompt in L1.
func (s Server) Holds(tokens []int64) bool { return s.s.hasInL1(s.prompt(tokens)) }

// SetConnected connects or disconnects the engine.
func (s Server) SetConnected(connected bool) { s.Cache().SetConnected(s.engine.Model, connected) }

// HangPrefetches makes the server's prefetches stay pending.
func (s Server) HangPrefetches() { s.Cache().HangPrefetches(s.f.Now(), true) }

// LoseReports makes the server lose all reports, or ends that fault.
func (s Server) LoseReports(on bool) { s.setReportFault(reportsLost, on) }

// DelayReports holds back all events, or ends that fault.
func (s Server) DelayReports(on bool) { s.setReportFault(reportsHeldBack, on) }

func (s Server) setReportFault(fault reportFault, on bool) {
	s.s.reportFault = reportsDelivered
	if on {
		s.s.reportFault = fault
	}
}

// DelayNextDelete makes the next delete request wait inside the server.
func (s Server) DelayNextDelete(delay time.Duration) { s.s.deleteDelay = delay }

// SetWithdrawn makes the leader withhold the server from its P2P peers, as it does after a restart.
func (s Server) SetWithdrawn(withdrawn bool) {
	registration, _ := s.f.Directory().Server(s.s.id)
	s.f.Directory().SetUnresponsive(map[uint64]bool{registration.RegistrationID: withdrawn})
}

// Kill ends the server's process without a deregistration.
func (s Server) Kill() { s.s.stop(false) }

// Restart kills the process, and lets time pass until the next one has registered.
func (s Server) Restart() {
	s.f.t.Helper()
	s.Kill()
	s.s.start()
	s.f.RunUntil(time.Minute, func() bool { return s.s.process.registered })
}

// Expire lets time pass until the server's registration is removed, as if it had missed its heartbeats.
func (s Server) Expire() {
	s.f.t.Helper()
	registration, _ := s.f.Directory().Server(s.s.id)
	s.f.Commit(mpfsm.EncodeExpire([]uint64{registration.RegistrationID}, nil, s.f.w.cluster.stamp(0)))
}
