package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// The simulation runs the executor, its lifecycle and the registry against model engines. DESIGN.md describes it.

const (
	simChunk = lmcache.DefaultChunkSize
	// tagIndex is the token that tells which command a message belongs to. No key or mark depends on it.
	tagIndex = 100
)

// simulation is the run of one seed.
type simulation struct {
	*fleet
	conditions
	engines []*engine
	prompts [][]int64
	actors  sync.WaitGroup

	// Guarded by fleet.mu.
	leader    *Executor
	commands  []*simCommand
	commandOf map[*request]*simCommand // without health checks
	statuses  []statusSample
	elections []interval // the times without a leader
	shutdowns []shutdown
	trace     []traceLine
}

// conditions are the faults of a seed. Each is absent from many seeds, so that it does not mask the others. They
// implement timing with hashes, so that no delay depends on how goroutines are scheduled.
type conditions struct {
	seed     uint64
	eventLag time.Duration
	// slowWork is the longest time that an engine needs for a slow command, or 0.
	slowWork time.Duration
	// slowDisks is the time in which commits take up to slowCommit.
	slowDisks interval

	stalls         bool // engines stop for up to longestStall
	hangs          bool // engines hang, freeze or crash until they are repaired
	swaps          bool // engines restart at each other's addresses
	lostEvents     bool
	lostTransfers  bool
	leaderChanges  bool
	shortDeadlines bool
	cutOffs        bool // a leader is cut off from the engines shortly before its term ends
	scripts        bool // scripts send short commands while a leader shuts down
	steadyTraffic  bool // the first engine has periods in which it keeps storing new prompts
}

const (
	slowCommit = 2500 * time.Millisecond
	// longestStall is shorter than half of the default deadline, but a source with the plugin may give up.
	longestStall = 18 * time.Second
	// firstTrafficKey is the lowest key of the steady traffic. No other chunk has such a key.
	firstTrafficKey = 1 << 41
)

// simCommand is the record of a client's command.
type simCommand struct {
	Command
	keys                       []registry.Key
	submitted, accepted, ended time.Time
	decided                    time.Time  // when its entry "running" was proposed
	commits                    []interval // of its entries
	runEntries                 int
	sharesCommit               bool // "created" and "running" were proposed together
	event                      registry.Event
	err                        error
	requests                   []*request
	views                      map[*rank]indexView // by the source's rank; only for moves
}

type traceLine struct {
	at   time.Time
	text string
}

// draw returns a duration below limit that depends only on the seed, the time and what.
func (c conditions) draw(limit time.Duration, what ...any) time.Duration {
	h := fnv.New64a()
	fmt.Fprint(h, what...)
	return time.Duration(rand.NewPCG(c.seed^h.Sum64(), uint64(time.Now().UnixNano())).Uint64() % uint64(limit))
}

// oneIn returns true in one of n cases. Like draw, it depends only on the seed, the time and what.
func (c conditions) oneIn(n int, what ...any) bool { return c.draw(time.Duration(n), what...) == 0 }

func (c conditions) network(what ...any) time.Duration { return c.draw(time.Millisecond, what...) }
func (c conditions) reply(r *rank) time.Duration       { return c.draw(50*time.Millisecond, "reply", r.port) }

func (c conditions) execution(r *rank, m lmcache.Message) time.Duration {
	if _, isCheck := m.(*lmcache.HealthWorkerMsg); isCheck {
		return c.draw(3*time.Millisecond, r.port)
	}
	if isFromScript(m) {
		return c.draw(c.scriptPace(), r.port)
	}
	if c.slowWork > 0 && c.oneIn(5, "slow", r.port) {
		return c.draw(c.slowWork, r.port)
	}
	return c.draw(50*time.Millisecond, r.port)
}

func (c conditions) events(r *rank) (time.Duration, bool) {
	lag := time.Millisecond + c.draw(c.eventLag, "lag", r.port) + c.diskDelay(r.port)
	return lag, c.lostEvents && c.oneIn(15, "loss", r.port)
}

func (c conditions) pick(r *rank, n int) int { return int(c.draw(time.Duration(n), "pick", r.port)) }

func (c conditions) losesTransfer(r *rank) bool {
	return c.lostTransfers && c.oneIn(5, "transfer", r.port)
}

func (c conditions) retransmission(r *rank) time.Duration {
	return c.draw(dialTimeout, "retransmission", r.port)
}

// diskDelay returns the time that slow disks add to a commit.
func (c conditions) diskDelay(what ...any) time.Duration {
	if now := time.Now(); c.slowDisks.from.IsZero() || !c.slowDisks.overlaps(now, now) {
		return 0
	}
	return slowCommit/3 + c.draw(slowCommit*2/3, what...)
}

// simLog commits several entries in one round, as a replica does.
type simLog struct {
	*memlog.Log
	sim *simulation
}

func (l simLog) Propose(ctx context.Context, entry []byte) (cluster.Applied, error) {
	applied, err := l.ProposeAll(ctx, [][]byte{entry})
	if err != nil {
		return cluster.Applied{}, err
	}
	return applied[0], nil
}

func (l simLog) ProposeAll(ctx context.Context, entries [][]byte) (applied []cluster.Applied, _ error) {
	defer l.sim.observeCommit(entries)()
	if delay := l.sim.diskDelay(string(entries[0])); delay > 0 {
		backoff.Sleep(ctx, delay)
	}
	for _, entry := range entries {
		one, err := l.Log.Propose(ctx, entry)
		if err != nil {
			return applied, err
		}
		applied = append(applied, one)
	}
	return applied, nil
}

// commit is a memlog.Fault that delays entries. Those of a deposed leader may or may not be committed.
func (s *simulation) commit(ctx context.Context, entry []byte) (bool, error) {
	time.Sleep(time.Millisecond + s.draw(4*time.Millisecond, string(entry)))
	if ctx.Err() != nil {
		return s.oneIn(2, string(entry)), cluster.ErrUnknownOutcome
	}
	return true, nil
}

func oneOf[T any](r *rand.Rand, values ...T) T { return values[r.IntN(len(values))] }

func pause(r *rand.Rand, limit time.Duration) { time.Sleep(time.Duration(r.Int64N(int64(limit)))) }

// drawConditions chooses the faults of a seed.
func drawConditions(r *rand.Rand, seed uint64) conditions {
	c := conditions{
		seed:           seed,
		eventLag:       oneOf(r, 20*time.Millisecond, 20*time.Millisecond, 500*time.Millisecond, 5*time.Second),
		slowWork:       oneOf(r, 0, 0, 0, 0, 8*time.Second, 20*time.Second),
		stalls:         r.IntN(3) == 0,
		hangs:          r.IntN(5) < 2,
		swaps:          r.IntN(8) == 0,
		lostEvents:     r.IntN(4) == 0,
		lostTransfers:  r.IntN(4) == 0,
		leaderChanges:  r.IntN(4) == 0,
		shortDeadlines: r.IntN(3) == 0,
	}
	c.cutOffs = c.leaderChanges && c.oneIn(2, "cut off")
	c.scripts = c.leaderChanges && !c.cutOffs && !c.oneIn(3, "scripts")
	c.steadyTraffic = c.oneIn(4, "traffic")
	if r.IntN(6) == 0 {
		from := time.Now().Add(time.Duration(r.IntN(30)) * time.Second)
		c.slowDisks = interval{from, from.Add(oneOf(r, 10*time.Second, 2*time.Minute))}
	}
	return c
}

// simulate runs a seed. It must be called in a synctest bubble.
func simulate(t *testing.T, seed uint64) *simulation {
	r := rand.New(rand.NewPCG(seed, 0))
	s := &simulation{commandOf: map[*request]*simCommand{}, conditions: drawConditions(r, seed)}
	s.fleet = newFleet(&fixture{t: t, log: memlog.New(), dialer: &fakeDialer{t: t}}, simChunk, s.conditions)
	s.onSend = s.observeRequest
	s.log.SetFault(s.commit)
	s.elect(1)
	s.logf("%+v", s.conditions)
	s.populate(r)

	background, stop := context.WithCancel(t.Context())
	var others sync.WaitGroup

	// actor starts a goroutine with its own random source, so that scheduling does not change what it draws.
	actor := func(group *sync.WaitGroup, run func(*rand.Rand)) {
		own := rand.New(rand.NewPCG(seed, r.Uint64()))
		group.Go(func() { run(own) })
	}

	// repeat takes a step after each random pause of up to interval, until the clients have finished.
	repeat := func(interval time.Duration, step func(*rand.Rand)) {
		actor(&others, func(r *rand.Rand) {
			for pause(r, interval); background.Err() == nil; pause(r, interval) {
				step(r)
			}
		})
	}
	repeat(oneOf(r, time.Second, 5*time.Second), s.serveRequest)
	repeat(20*time.Second, s.injectFault)
	if s.stalls {
		repeat(10*time.Second, s.stall)
	}
	if s.swaps {
		repeat(20*time.Second, s.swap)
	}
	if s.leaderChanges {
		term := uint64(1)
		repeat(15*time.Second, func(r *rand.Rand) {
			resume := func() {}
			if !s.cutOffs && !s.oneIn(4, "crash") {
				resume = s.prepareShutdown(5*time.Second, &others)
			}
			began := time.Now()
			if s.cutOffs {
				s.locked(func() { s.isCutOff = true })
				time.Sleep(2 * time.Second)
			}
			s.stepDown()
			resume()
			s.locked(func() { s.isCutOff = false })
			pause(r, time.Second)
			term++
			s.elect(term)
			s.locked(func() { s.elections = append(s.elections, interval{began, time.Now()}) })
		})
	}
	for range 1 + r.IntN(4) {
		actor(&s.actors, s.runClient)
	}
	if s.steadyTraffic {
		began, key := time.Now(), registry.Key(firstTrafficKey)
		repeat(time.Second, func(*rand.Rand) {
			if time.Since(began)%time.Minute < 40*time.Second {
				key++
				s.storeTraffic(key)
			}
		})
	}
	s.actors.Wait()
	stop()
	others.Wait()
	s.stepDown()
	s.close()
	return s
}

// elect starts a term on a new executor, which knows only the replicated state.
func (s *simulation) elect(term uint64) {
	e, err := New(Options{Log: simLog{s.log, s}, Registry: s.log.Registry, Progress: s.log,
		KeysOf: keysOfSize(simChunk), Dialer: s.fleet, PeerResponds: s.peerAnswers})
	if err != nil {
		s.t.Fatal(err)
	}
	s.exec = e
	ready := time.After(5 * time.Millisecond) // The time that lead takes depends on the scheduler.
	s.lead(term)
	<-ready
	s.mu.Lock()
	defer s.mu.Unlock()
	s.leader = e
	s.logf("term %d begins", term)
}

// populate creates the prompts and the engines, and fills the caches.
func (s *simulation) populate(r *rand.Rand) {
	for i := range 1 + r.IntN(4) {
		fullChunks := 3 + r.IntN(6)
		extraTokens := r.IntN(2) * simChunk / 2
		prompt := make([]int64, fullChunks*simChunk+extraTokens)

		// Prompts with the same first token share a system prompt of two chunks.
		prompt[0] = oneOf[int64](r, 1, 2)
		for j := 2 * simChunk; j < len(prompt); j++ {
			prompt[j] = int64(1 + i)
		}
		s.prompts = append(s.prompts, prompt)
	}
	ranks := oneOf(r, 1, 1, 2, 3)
	pluginShare := oneOf(r, 0, 0.5, 1)
	s.mu.Lock()
	for i := range 2 + r.IntN(5) {
		e := &engine{name: fmt.Sprint("engine-", i), capacity: oneOf(r, 6, 12, 20, 40), hasDisk: r.IntN(2) == 0}
		if r.Float64() < pluginShare {
			e.name = fmt.Sprint("plugin-", i)
		}
		s.add(e, ranks)
		s.engines = append(s.engines, e)
		s.logf("%s has %d ranks, room for %d chunks, disk: %t", e.name, ranks, e.capacity, e.hasDisk)
		s.fill(e)
		for range 1 + r.IntN(3) {
			s.serve(e, oneOf(r, s.prompts...))
		}
	}
	s.mu.Unlock()
	time.Sleep(2 * s.eventLag)
}

// fill turns an engine's cache over, which reveals its size.
func (s *simulation) fill(e *engine) {
	keys := make([]registry.Key, e.capacity+1)
	for i := range keys {
		keys[i] = registry.Key(1<<40 + i) // No prompt has such a key.
	}
	for _, r := range e.ranks {
		r.serve(keys[1:])
		r.serve(keys[:1])
	}
}

func (s *simulation) serve(e *engine, prompt []int64) {
	keys := s.keys(lmcache.TokensOf(prompt...))
	s.logf("%s serves %d", e.name, keys)
	for _, r := range e.ranks {
		r.serve(keys)
	}
}

// pickPrompt returns a copy of a prompt, or sometimes of its beginning.
func (s *simulation) pickPrompt(r *rand.Rand) []int64 {
	prompt := oneOf(r, s.prompts...)
	if r.IntN(5) == 0 {
		chunks := 1 + r.IntN(len(prompt)/simChunk)
		prompt = prompt[:chunks*simChunk]
	}
	return slices.Clone(prompt)
}

func (s *simulation) serveRequest(r *rand.Rand) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e, prompt := oneOf(r, s.engines...), s.pickPrompt(r); !e.isFailing() {
		s.serve(e, prompt)
	}
}

// storeTraffic makes the first engine serve a new prompt of one chunk.
func (s *simulation) storeTraffic(key registry.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.engines[0]; !e.isFailing() {
		for _, r := range e.ranks {
			r.serve([]registry.Key{key})
		}
	}
}

// injectFault repairs some engines, and makes others fail together, as those of a node do.
func (s *simulation) injectFault(r *rand.Rand) {
	s.mu.Lock()
	defer s.mu.Unlock()
	fault := oneOf(r, "hangs", "hangs", "hangs", "freezes", "crashes")
	for _, e := range s.engines {
		isChosen, restarts := r.IntN(4) == 0, r.IntN(2) == 0
		needsRestart := restarts || e.resumed == nil || s.isDamaged(e)
		switch {
		case !isChosen:
		case e.isFailing() && needsRestart:
			s.logf("%s restarts", e.name)
			s.choosePlugin(e)
			e.restart()
			s.fill(e)
		case e.isFailing():
			s.logf("%s resumes", e.name)
			e.resume()
		case s.hangs && fault == "crashes":
			s.logf("%s crashes", e.name)
			e.crash()
		case s.hangs:
			s.logf("%s %s", e.name, fault)
			e.pause(fault == "freezes")
		}
	}
}

// choosePlugin sometimes gives an engine's next process the previous release's plugin, which checks no fences.
func (s *simulation) choosePlugin(e *engine) {
	e.protocol = protocolOf(e.name)
	if e.plugin && s.oneIn(3, "plugin", e.name) {
		e.protocol = pluginwire.OldestSupported
		s.logf("%s gets an older plugin", e.name)
	}
}

// stall stops an engine for some seconds.
func (s *simulation) stall(r *rand.Rand) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e, frozen := oneOf(r, s.engines...), r.IntN(2) == 0
	if e.isFailing() {
		return
	}
	s.logf("%s stalls, frozen: %t", e.name, frozen)
	e.pause(frozen)
	resumed := e.resumed
	s.unlocked(func() { pause(r, longestStall) })
	if e.resumed == resumed && !s.isDamaged(e) {
		s.logf("%s resumes", e.name)
		e.resume()
	}
}

// swap restarts two engines at each other's addresses, as can happen to pods.
func (s *simulation) swap(r *rand.Rand) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if a, b := oneOf(r, s.engines...), oneOf(r, s.engines...); a != b {
		s.logf("%s and %s swap addresses", a.name, b.name)
		s.choosePlugin(a)
		s.choosePlugin(b)
		swapAddresses(a, b)
		s.fill(a)
		s.fill(b)
	}
}

// isDamaged reports whether a request has hung an engine permanently.
func (s *simulation) isDamaged(e *engine) bool {
	return slices.ContainsFunc(s.requests, func(req *request) bool {
		isInvolved := slices.Contains(e.ranks, req.rank) || slices.Contains(e.ranks, req.culprit)
		return req.culprit != nil && isInvolved
	})
}

// runClient sends batches of commands, which have either one engine or one prompt in common. Half of the clients wait
// for each command, and the others only for the whole batch, as a script does with wait=false.
func (s *simulation) runClient(r *rand.Rand) {
	waits := r.IntN(2) == 0
	for range 6 {
		pause(r, 4*time.Second)
		source := oneOf(r, s.engines...)
		prompt := s.pickPrompt(r)
		sameSource := r.IntN(2) == 0
		var batch sync.WaitGroup
		for range oneOf(r, 1, 1, 2, 4, 6) {
			if !sameSource {
				source = oneOf(r, s.engines...)
			} else if r.IntN(2) == 0 {
				prompt = s.pickPrompt(r)
			}
			c := s.newCommand(r, source, prompt)
			if waits {
				s.await(c)
				continue
			}
			isAccepted := s.detach(c)
			if isAccepted {
				batch.Go(func() { s.await(c) })
			}
		}
		batch.Wait()
	}
}

// newCommand draws a command. Of 20 commands, 3 are clears, 2 pins or unpins, 1 a compression or decompression, and the
// rest moves or copies.
func (s *simulation) newCommand(r *rand.Rand, source *engine, prompt []int64) *simCommand {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.addCommand(source, prompt)
	if s.shortDeadlines && r.IntN(4) == 0 {
		c.Deadline = oneOf(r, 30*time.Millisecond, 2*time.Second, 10*time.Second)
	}
	switch n := r.IntN(20); {
	case n < 3:
		s.makeClear(c, source)
	case n < 5:
		c.Kind = registry.CommandPin
		if source.plugin && r.IntN(3) == 0 {
			c.Kind = registry.CommandUnpin
		} else if source.plugin {
			c.TTL = oneOf(r, 0, 5*time.Second)
		}
	case n < 6:
		c.Kind = oneOf(r, registry.CommandCompress, registry.CommandDecompress)
		c.Method = "cachegen"
	default:
		others := slices.DeleteFunc(slices.Clone(s.engines), func(e *engine) bool { return e == source })
		c.Kind = registry.CommandMove
		c.Dest = cpuOf(oneOf(r, others...).name)
		c.Copy = new(r.IntN(3) == 0)
		if source.hasDisk && r.IntN(2) == 0 {
			c.Source.Location = disk
		}
	}
	s.logf("%s is submitted", c)
	return c
}

// addCommand records a command whose kind has yet to be set.
func (s *simulation) addCommand(source *engine, prompt []int64) *simCommand {
	prompt[tagIndex] = int64(len(s.commands))
	c := &simCommand{submitted: time.Now(),
		EventID: fmt.Sprintf("#%03d", len(s.commands)), Source: cpuOf(source.name),
		Tokens: new(lmcache.TokensOf(prompt...))}
	c.keys = s.keys(*c.Tokens)
	s.commands = append(s.commands, c)
	return c
}

// makeClear makes a command clear its prompt or a whole location. Few of the clears for an unmodified engine need the
// plugin.
func (s *simulation) makeClear(c *simCommand, source *engine) {
	c.Kind = registry.CommandClear
	mayNeedPlugin := source.plugin || s.oneIn(8, "plugin", c.EventID)
	if !mayNeedPlugin || s.oneIn(2, "prompt", c.EventID) {
		c.Tokens = nil
	}
	if mayNeedPlugin && source.hasDisk && s.oneIn(2, "disk", c.EventID) {
		c.Source.Location = disk
	}
}

// send sends a command to the leader, and repeats it with the same ID after a change of leader, as a follower does.
func (s *simulation) send(c Command) (registry.Event, error) {
	for {
		s.mu.Lock()
		leader := s.leader
		s.mu.Unlock()
		ev, err := leader.Do(context.Background(), c)
		if !errors.Is(err, lifecycle.ErrNotLeading) && !errors.Is(err, lifecycle.ErrOutcomeUnknown) {
			return ev, err
		}
		time.Sleep(s.draw(time.Second, c.EventID))
	}
}

// detach reports whether a command has been accepted, without waiting for its outcome.
func (s *simulation) detach(c *simCommand) bool {
	detached := c.Command
	detached.Detach = true
	_, err := s.send(detached)
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.wasAccepted(c, err)
}

// wasAccepted records the result of send, and reports whether the command is in the log.
func (s *simulation) wasAccepted(c *simCommand, err error) (isLogged bool) {
	c.err = err
	c.event, isLogged = s.log.Registry().Event(c.EventID)
	if isLogged {
		c.accepted = time.UnixMicro(int64(c.event.Created))
	} else {
		s.logf("%s is refused: %v", c.EventID, err)
	}
	return isLogged
}

func (s *simulation) await(c *simCommand) {
	_, err := s.send(c.Command)
	s.mu.Lock()
	defer s.mu.Unlock()
	isAccepted := s.wasAccepted(c, err)
	if !isAccepted {
		return
	}
	c.ended = time.UnixMicro(int64(c.event.Finished))
	warnings := slices.DeleteFunc(slices.Clone(c.event.Warnings), func(w string) bool {
		return strings.Contains(w, pluginName)
	})
	s.logf("%s is %s with %d tokens: %s %q", c.EventID, c.event.State, c.event.NumTokens, c.event.Detail, warnings)
	s.sampleStatus(c)
}

func (c *simCommand) String() string {
	text := fmt.Sprintf("%s (%s of %d on %s", c.EventID, c.Kind, c.keys, c.Source.Instance)
	switch c.Kind {
	case registry.CommandMove:
		text += fmt.Sprintf(" from %s to %s, copy: %t", c.Source.Location, c.Dest.Instance, *c.Copy)
	case registry.CommandClear:
		text += fmt.Sprintf(" in %s, only the prompt: %t", c.Source.Location, c.clearsPrompt())
	}
	return text + fmt.Sprintf(", deadline %s)", c.deadline())
}

func (c *simCommand) deadline() time.Duration { return cmp.Or(c.Deadline, DefaultDeadline) }

func (s *simulation) logf(format string, args ...any) {
	s.trace = append(s.trace, traceLine{time.Now(), fmt.Sprintf(format, args...)})
}

// formatTrace returns everything that has happened, in order.
func (s *simulation) formatTrace() string {
	lines := slices.Clone(s.trace)
	for _, req := range s.requests {
		name, what := fmt.Sprint(req.rank.engine.name, "/", req.rank.id), "a health check"
		if c := s.commandOf[req]; c != nil {
			what = c.EventID
		}
		lines = append(lines, traceLine{req.arrived, fmt.Sprintf("  %s receives %s", name, what)})
		if !req.ended.IsZero() && !req.isHealthCheck() {
			lines = append(lines, traceLine{req.began, fmt.Sprintf("  %s begins %s", name, what)})
			lines = append(lines, traceLine{req.ended, fmt.Sprintf("  %s ends %s: %d tokens, deleted: %t, error: %v",
				name, what, req.tokens, req.deleted, req.err)})
		}
	}
	slices.SortFunc(lines, func(a, b traceLine) int { return cmp.Or(a.at.Compare(b.at), cmp.Compare(a.text, b.text)) })
	var text strings.Builder
	for _, line := range lines {
		fmt.Fprintf(&text, "%10.6f %s\n", line.at.Sub(lines[0].at).Seconds(), line.text)
	}
	return text.String()
}
