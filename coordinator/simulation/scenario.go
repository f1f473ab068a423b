package simulation

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	chunkSize   = 4
	objectBytes = 1 << 20
	// activePhase is how long requests arrive, jobs start and faults are injected.
	activePhase = 80 * time.Second
	// jobDeadline is how long after the active phase all jobs must have ended. It exceeds the timeout of a move.
	jobDeadline = 20 * time.Minute
)

// scenario is the random run of one seed.
type scenario struct {
	*world
	engines []mpmodel.Engine
	tenants []string // cache salts, some of them repeated
	// The actors.
	workload, faults random
	operator, pinner *client

	prompts     []*prompt // all that engines have seen
	nextToken   int64
	runningJobs int
	active      bool
}

// runScenario runs a seed, and returns the world at its end. It must be called in a synctest bubble.
func runScenario(seed uint64, tracing bool) *world {
	w := newWorld(seed, chunkSize, tracing)
	w.oracle = newOracle(w)
	s := &scenario{
		world: w, workload: w.random("workload"), faults: w.random("faults"),
		operator: w.newClient("operator"), pinner: w.newClient("pinner"), nextToken: 1000, active: true,
	}
	setup := w.random("setup")
	s.chooseStoragePolicy()
	s.createFleet(setup)
	w.runFor(2 * time.Second)
	for range 4 * len(w.servers) {
		s.serveRequest()
	}

	// Each run has its own mix, because some bugs need a busy fleet and others an idle one.
	if !setup.oneIn(4) {
		s.makeFlaky()
	}
	pace := func(choices ...time.Duration) time.Duration { return pick(setup, choices) }
	s.repeat(s.workload, pace(400*time.Millisecond, time.Second, 4*time.Second), s.serveRequest)
	s.repeat(s.operator.random, pace(4*time.Second, 8*time.Second), s.operate)
	s.repeat(s.pinner.random, pace(3*time.Second, 10*time.Second), s.pinOrRelease)
	s.repeat(s.faults, pace(3*time.Second, 8*time.Second, 30*time.Second), s.injectFault)
	if relays := w.random("relays"); relays.oneIn(4) {
		s.delayReports(pick(relays, s.servers), relays.between(3*time.Second, 30*time.Second), 2*activePhase)
	}
	defer s.startScans()()
	w.runFor(activePhase)

	s.active = false
	if !w.await(jobDeadline, func() bool { return s.runningJobs == 0 }) {
		var running []string
		for _, job := range w.directory().ActiveJobs() {
			if job.Running() {
				running = append(running, job.ID)
			}
		}
		w.violate("every job ends", "still running: %v", running)
	}
	s.awaitLimits()
	w.await(maxRequestDelay, func() bool { return w.lateDeletes == 0 })
	for _, server := range w.servers {
		if server.process != nil {
			server.process.addCounters()
		}
	}
	return w
}

// repeat calls step at random intervals with a given mean, until the active phase ends.
func (s *scenario) repeat(r random, mean time.Duration, step func()) {
	s.every(r.delays(0, 2*mean), func() bool {
		if s.active {
			s.advanceCaches()
			step()
		}
		return s.active
	})
}

// createFleet starts three to five servers. Most are ordinary ones, with or without an L2.
func (s *scenario) createFleet(r random) {
	s.tenants = []string{"", "", "a"}
	if r.oneIn(20) {
		s.tenants = append(s.tenants, `"b"`) // The quotation marks make a report take the slow parser.
	}
	ranks := 1 + r.IntN(2)
	s.engines = []mpmodel.Engine{{Model: "dense", Ranks: ranks}}
	switch r.IntN(8) {
	case 0:
		s.engines = append(s.engines, mpmodel.Engine{Model: "hybrid", Attention: mpmodel.SlidingWindow, Ranks: ranks})
	case 1:
		s.engines = append(s.engines, mpmodel.Engine{Model: "mamba", Attention: mpmodel.Recurrent, Ranks: ranks})
	case 2:
		s.engines = append(s.engines, mpmodel.Engine{Model: "other", Ranks: ranks})
	}
	if r.oneIn(3) {
		s.cluster.skew(r.IntN(replicas), r.clockOffset())
	}
	s.cluster.clocks.start()
	s.cluster.elect(r.IntN(replicas))

	capacity := ranks * pick(r, []int{30, 60, 400})
	for range 3 + r.IntN(3) {
		config := baseConfig(s.engines, capacity, objectBytes)
		config.Link = 16 * objectBytes
		if r.oneIn(3) {
			config.Adapter = "fs"
			config.L2Objects = 4 * capacity
		}
		switch r.IntN(20) {
		case 0:
			config.Adapter = "fs"
			config.BufferOnly = true
		case 1:
			config.NoTokenIDs = true
		case 2:
			config.RetainLookups = true
		case 3, 4:
			config.PeerUnlockDelay = 3 * time.Second
		case 5, 6:
			config.InitialL1Objects = capacity / 3
			config.L1Growth = float64(capacity) / 60
		}
		server := s.addServer(config)
		if r.oneIn(5) {
			server.clockOffset = r.clockOffset()
		}
		s.tracef("%s: %+v, clock offset %v", server.id, config, server.clockOffset)
		s.after(r.between(0, time.Second), server.start)
	}
}

// nextPrompt returns a repeated prompt, the next turn of a conversation, or a new prompt. Half of the new prompts start
// with one of three system prompts.
func (s *scenario) nextPrompt() *prompt {
	r := s.workload
	engine := s.engines[0]
	salt := pick(r, s.tenants)
	var tokens []int64
	switch kind := r.IntN(4); {
	case kind == 0 && len(s.prompts) > 0:
		return s.recentPrompt(r)
	case kind == 1 && len(s.prompts) > 0:
		earlier := s.recentPrompt(r)
		engine = earlier.Engine
		salt = earlier.salt
		tokens = slices.Clone(earlier.tokens)
	case kind == 2:
		first := int64(100 * r.IntN(3))
		for i := range int64(2 * chunkSize) {
			tokens = append(tokens, first+i)
		}
		fallthrough
	default:
		if r.oneIn(4) {
			engine = pick(r, s.engines)
		}
	}
	for range (1 + r.IntN(3)) * chunkSize {
		tokens = append(tokens, s.nextToken)
		s.nextToken++
	}
	p := s.newPrompt(engine, salt, tokens)
	s.prompts = append(s.prompts, p)
	return p
}

func (s *scenario) recentPrompt(r random) *prompt {
	return pick(r, s.prompts[max(0, len(s.prompts)-30):])
}

// promptInL1 returns a prompt of which a server has a permanent copy in L1, or nil.
func (s *scenario) promptInL1(r random, server *server) *prompt {
	first := r.IntN(len(s.prompts))
	for i := range s.prompts {
		p := s.prompts[(first+i)%len(s.prompts)]
		if server.hasInL1(p) {
			return p
		}
	}
	return nil
}

func (s *scenario) serveRequest() {
	server := pick(s.workload, s.servers)
	p := s.nextPrompt()
	var wait time.Duration
	if s.workload.oneIn(6) {
		wait = s.workload.between(time.Second, 15*time.Second)
	}
	s.serve(server, p, wait)
}

// serve runs a request that waits in the engine's queue for a while, with its locks and temporary copies.
func (s *scenario) serve(server *server, p *prompt, wait time.Duration) {
	if server.process == nil || server.outOfService || !server.process.cache.Connected(p.Engine.Model) {
		return
	}
	request := server.process.cache.Lookup(s.time(), p.Prompt)
	s.tracef("%s looks up %v, finds %d chunks (%d in L1), and waits %v",
		server.id, p, request.HitChunks, request.L1Chunks, wait)
	s.after(wait, func() {
		stored := request.Finish(s.time())
		s.tracef("%s finishes %v and stores %d chunks", server.id, p, stored/chunkSize)
	})
}

// operate starts a random job, or changes a quota.
func (s *scenario) operate() {
	r := s.operator.random
	server := pick(r, s.servers)
	switch kind := r.IntN(10); {
	case kind < 4:
		s.startMove(server)
	case kind < 7:
		s.startDrain(server)
	case kind < 8:
		s.operator.copy(registry.CommandWarm, server, s.randomSpec(), s.track(func(job directory.Job) {
			if job.CopyProgress.CopiedBytes > 0 {
				s.count("warm-ups that copied objects")
			}
		}))
	default:
		s.operator.setQuota(pick(r, s.tenants), int64(r.IntN(20))*objectBytes)
	}
}

// track counts a job as running until the returned function is called.
func (s *scenario) track(done func(directory.Job)) func(directory.Job) {
	s.runningJobs++
	return func(job directory.Job) {
		s.runningJobs--
		done(job)
	}
}

func (s *scenario) randomSpec() directory.CopySpec {
	r := s.operator.random
	spec := defaultCopySpec
	if r.oneIn(4) {
		spec.MaxRequests = 1
	}
	if r.oneIn(6) {
		spec.BytesPerSecond = 4 * objectBytes
	}
	return spec
}

// startMove moves a prompt, often in a way that invites a mistake.
func (s *scenario) startMove(source *server) {
	r := s.operator.random
	target := pick(r, s.servers)
	p := s.promptInL1(r, source)
	if target == source || p == nil {
		return
	}
	moveBack := func(directory.Job) {
		s.operator.move(p, target, source, false, s.track(func(directory.Job) {}))
	}
	done := func(directory.Job) {}
	switch r.IntN(6) {
	case 0: // The target has a temporary copy.
		s.serve(target, p, r.between(time.Second, 15*time.Second))
	case 1: // Two moves cross.
		s.after(r.between(0, 4*time.Second), func() { moveBack(directory.Job{}) })
	case 2, 3: // The second move may overtake a late delete of the first.
		done = moveBack
		if s.flaky && r.oneIn(2) {
			source.deleteDelay = r.between(requestTimeout, maxRequestDelay)
		}
	case 4: // The target evicts the prompt, and the report is lost.
		s.after(r.between(0, 4*time.Second), func() { s.evictSilently(target, p) })
	}
	s.operator.move(p, source, target, r.oneIn(8), s.track(done))
}

// startDrain drains a server, perhaps repeatedly, and then restarts it or returns it to service.
func (s *scenario) startDrain(server *server) {
	r := s.operator.random
	if _, marked := s.directory().MarkingJob(server.id); marked || server.outOfService {
		return
	}
	if r.oneIn(4) {
		s.leaveSystemPromptsToPeer(server, pick(r, s.servers))
	}
	if r.oneIn(4) {
		s.loseLastReport(server)
	}
	s.evictOnDelayedPeers(server)
	server.outOfService = !r.oneIn(4)
	s.drain(server, r.oneIn(3))
}

func (s *scenario) drain(server *server, restart bool) {
	r := s.operator.random
	options := drainOptions{CopySpec: s.randomSpec(), restart: restart}
	if r.oneIn(3) {
		options.MinSavedPPM = pick(r, []int64{500_000, 1_000_000})
	}
	s.operator.drain(server, options, s.track(func(job directory.Job) {
		if job.ID != "" && r.oneIn(4) {
			s.repeatDrain(server, restart != r.oneIn(5))
			return
		}
		server.outOfService = false
		switch {
		case job.ID == "":
		case r.oneIn(2):
			s.operator.cancel(job.ID)
		default:
			s.restart(server, true, r.between(time.Second, 5*time.Second))
		}
	}))
}

// repeatDrain drains a server again, often after another server has evicted a copy.
func (s *scenario) repeatDrain(server *server, restart bool) {
	r := s.operator.random
	s.advanceCaches()
	peer := pick(r, s.servers)
	p := s.promptInL1(r, server)
	if p != nil && peer != server && peer.hasInL1(p) {
		s.tracef("%s evicts %v", peer.id, p)
		peer.process.cache.Evict(s.time(), p.Prompt, 0)
	}
	done := s.track(func(directory.Job) {})
	s.after(r.between(0, 5*time.Second), func() {
		done(directory.Job{})
		s.drain(server, restart)
	})
}

// leaveSystemPromptsToPeer moves the first chunk of every prompt from a server's L1 to a peer. A server is in that
// state if it has always read its system prompts over P2P.
func (s *scenario) leaveSystemPromptsToPeer(server, peer *server) {
	if server == peer || server.process == nil || peer.process == nil {
		return
	}
	for _, p := range s.prompts {
		if head := s.newPrompt(p.Engine, p.salt, p.tokens[:chunkSize]); server.hasInL1(head) {
			peer.process.cache.Store(s.time(), head.Prompt)
			server.process.cache.Delete(s.time(), objectsOf(head.Parts), "l1", false)
		}
	}
	s.tracef("%s leaves the beginnings of its prompts to %s", server.id, peer.id)
}

func (s *scenario) pinOrRelease() {
	r := s.pinner.random
	switch r.IntN(4) {
	case 0:
		s.pinner.releaseAny()
	case 1:
		s.pinner.pin(pick(r, s.prompts), 0)
	default:
		s.pinner.pin(pick(r, s.prompts), time.Duration(5+r.IntN(60))*time.Second)
	}
}
