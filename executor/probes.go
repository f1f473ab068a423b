package executor

import (
	"context"
	"errors"
	"sync"
	"syscall"
	"time"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/registry"
)

// A probe is a request that changes nothing, and stays open until the worker responds. Its age is therefore the length
// of the worker's silence. The commands that wait for a worker share its probe, and the probe outlives them, so that
// later commands do not have to wait out the same silence again.

const (
	// probeInterval is how often a worker is probed while moves wait for it.
	probeInterval = time.Second
	// A request can be lost with its connection, so an unanswered probe is repeated: for a new command if its last
	// attempt is older than shortCheck, and for a waiting one after retryInterval.
	shortCheck    = 500 * time.Millisecond
	retryInterval = 5 * time.Second
	// probeLifetime is how long a probe stays open while no command needs it.
	probeLifetime = 10 * time.Minute

	// probeTick is the resolution of a probe's clock. A tick that is later than maxProbeTick shows that this process
	// was paused, which does not count as silence.
	probeTick    = 250 * time.Millisecond
	maxProbeTick = 2 * probeTick
)

type probeKind int

const (
	// healthCheck needs the worker's loop, which also executes its commands.
	healthCheck probeKind = iota
	// greeting is ZeroMQ's handshake on the P2P port. libzmq sends it from its own thread, even if the engine hangs.
	greeting
)

type probeKey struct {
	process
	kind probeKind
}

// prober runs the probes of a term, and knows which workers are executing a command.
type prober struct {
	running sync.WaitGroup

	mu     sync.Mutex // also guards the probes
	term   context.Context
	latest map[probeKey]*probe // until probeInterval after its end
	busy   map[process]bool    // those with a request that is within its deadline
}

type probe struct {
	probeKey
	worker registry.WorkerInfo
	done   chan struct{}
	// result may be called once done is closed. If the probe has panicked, so does result.
	result func() error
	retry  chan struct{}

	earlier           time.Duration // for a suspect, the time from its last message to the start of the probe
	silence           time.Duration // until ticked
	beforeCommand     time.Duration // the part of the silence that precedes the worker's running command
	ticked            time.Time
	attempted, wanted time.Time
}

// silence is what a probe has found so far.
type silence struct {
	probed time.Duration // since the start of the probe
	total  time.Duration // also includes the earlier silence of a suspect
	// isBusy means that the worker may be executing a command, in which case idle is the part before that command.
	isBusy bool
	idle   time.Duration
}

// beginTerm lets probes run until ctx ends. The caller must then wait for running.
func (p *prober) beginTerm(ctx context.Context) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.term = ctx
	p.latest = map[probeKey]*probe{}
	p.busy = map[process]bool{}
}

// probe returns a worker's open probe, or starts one. It makes a new attempt if the last one is older than maxAge.
func (e *Executor) probe(w registry.WorkerInfo, kind probeKind, maxAge time.Duration) *probe {
	e.probes.mu.Lock()
	defer e.probes.mu.Unlock()
	return e.probeLocked(w, kind, maxAge)
}

func (e *Executor) probeLocked(w registry.WorkerInfo, kind probeKind, maxAge time.Duration) *probe {
	p := &e.probes
	key := probeKey{processOf(w), kind}
	now := time.Now()
	if open := p.latest[key]; open != nil && !isClosed(open.done) {
		open.wanted = now
		if now.Sub(open.attempted) >= maxAge && len(open.retry) == 0 {
			open.attempted = now
			open.retry <- struct{}{}
		}
		return open
	}
	started := &probe{probeKey: key, worker: w, done: make(chan struct{}), retry: make(chan struct{}, 1),
		ticked: now, attempted: now, wanted: now}
	if w.Liveness == registry.Suspect {
		started.earlier = max(e.opts.Now().Sub(time.UnixMicro(int64(w.LastSeen))), 0)
	}
	p.latest[key] = started
	term := p.term
	p.running.Go(func() { e.runProbe(term, started) })
	return started
}

// watch is like probe, but is content with a probe that has ended within probeInterval.
func (e *Executor) watch(w registry.WorkerInfo, kind probeKind, maxAge time.Duration) *probe {
	p := &e.probes
	p.mu.Lock()
	defer p.mu.Unlock()
	if last := p.latest[probeKey{processOf(w), kind}]; last != nil && isClosed(last.done) {
		return last
	}
	return e.probeLocked(w, kind, maxAge)
}

// runProbe returns when the probe has ended. The first attempt is never canceled, so that retries cannot starve a
// worker that responds slowly.
func (e *Executor) runProbe(term context.Context, pr *probe) {
	var attempts sync.WaitGroup
	defer attempts.Wait()
	attempt := func() context.CancelFunc {
		ctx, cancel := context.WithCancel(term)
		attempts.Go(func() { e.attemptProbe(ctx, pr) })
		return cancel
	}
	cancelFirst := attempt()
	cancelRetry := func() {}
	defer cancelFirst()
	ticker := time.NewTicker(probeTick)
	defer ticker.Stop()
	for !isClosed(pr.done) {
		select {
		case <-pr.done:
		case <-term.Done():
			e.probes.end(pr, func() error { return lifecycle.ErrNotLeading })
		case <-pr.retry:
			cancelRetry()
			cancelRetry = attempt()
		case <-ticker.C:
			e.probes.tick(pr)
			if !e.isCurrent(pr.process) {
				e.probes.end(pr, func() error { return errRestarted })
			}
		}
	}
	cancelRetry()
}

// attemptProbe sends one request, and ends the probe with its result unless ctx ends first. If the connection times
// out or is lost, the silence continues.
func (e *Executor) attemptProbe(ctx context.Context, pr *probe) {
	result := sync.OnceValue(func() error {
		if pr.kind == greeting {
			return e.opts.PeerResponds(ctx, *pr.worker.PeerInitURL, pr.addr)
		}
		// Any response will do. The term makes the plugin reject what an earlier leader may still have on its way.
		_, err := e.askForHealth(ctx, pr.worker, "Check", fenceOf(pr.worker, e.term.Load()))
		return err
	})
	var err error
	defer func() {
		_ = recover() // The waiting commands get the panic.
		isSilent := errors.Is(err, syscall.ETIMEDOUT) || errors.Is(err, errConnectionLost)
		if ctx.Err() == nil && !isSilent {
			e.probes.end(pr, result)
		}
	}()
	err = result()
}

// isCurrent reports whether a process is still the registered one of its worker.
func (e *Executor) isCurrent(w process) bool {
	now, ok := e.opts.Registry().Worker(w.WorkerRef)
	return ok && processOf(now) == w
}

// tick advances a probe's clock, and ends the probe if no command has needed it for probeLifetime.
func (p *prober) tick(pr *probe) {
	p.mu.Lock()
	defer p.mu.Unlock()
	pr.silence = pr.age()
	pr.ticked = time.Now()
	if time.Since(pr.wanted) > probeLifetime {
		p.endLocked(pr, func() error { return context.DeadlineExceeded })
	}
}

// age returns how long a probe has been unanswered. The caller holds prober.mu.
func (pr *probe) age() time.Duration {
	if isClosed(pr.done) {
		return pr.silence
	}
	return pr.silence + min(time.Since(pr.ticked), maxProbeTick)
}

func (p *prober) end(pr *probe, result func() error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.endLocked(pr, result)
}

func (p *prober) endLocked(pr *probe, result func() error) {
	if isClosed(pr.done) {
		return
	}
	pr.silence = pr.age()
	pr.result = result
	close(pr.done)
	time.AfterFunc(probeInterval, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.latest[pr.probeKey] == pr {
			delete(p.latest, pr.probeKey)
		}
	})
}

// silenceOf returns a probe's findings, and counts as a need for it.
func (p *prober) silenceOf(pr *probe) silence {
	p.mu.Lock()
	defer p.mu.Unlock()
	pr.wanted = time.Now()
	age := pr.age()
	s := silence{total: pr.earlier + age, probed: age, idle: pr.earlier + age}
	if pr.kind == healthCheck && p.busy[pr.process] {
		s.isBusy = true
		s.idle = pr.earlier + pr.beforeCommand
	}
	return s
}

// isBusy reports whether a worker has a request that is within its deadline.
func (p *prober) isBusy(w process) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.busy[w]
}

// beginRequest records that a worker gets a command.
func (p *prober) beginRequest(w process) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.busy[w] = true
	if open := p.latest[probeKey{w, healthCheck}]; open != nil {
		open.beforeCommand = open.age()
	}
}

// endRequest records the end of that command's request. A response to it also ends the worker's silence.
func (p *prober) endRequest(w process, hasResponded bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.busy, w)
	if open := p.latest[probeKey{w, healthCheck}]; open != nil && hasResponded {
		p.endLocked(open, func() error { return nil })
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
