package ingest

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/registry"
)

// Expiry discards what a running engine cannot send again, such as the index of its disk, so it needs evidence that the
// engine has exited. This file collects that evidence on the leader. See "Expiry" in DESIGN.md.

const (
	// probesPerTimeout is how often a silent worker is probed within the worker timeout: once a minute by default.
	probesPerTimeout = 5
	// maxExitProbes limits the concurrent probes of a round.
	maxExitProbes = 128
)

// errNotProbed stands for the probe of a worker whose address says nothing about it.
var errNotProbed = errors.New("the worker has no address of its own")

// exitWatch probes the silent workers in rounds, one at a time. The zero value is ready. Only one goroutine may call
// its methods, and it must finally wait for rounds.
type exitWatch struct {
	rounds sync.WaitGroup

	mu        sync.Mutex // also guards the silences
	silences  map[registry.WorkerRef]*silence
	isProbing bool
}

// silence is a period without a message from a worker.
type silence struct {
	began        registry.Micros
	probedAt     registry.Micros // 0 before the first probe
	failingSince registry.Micros // 0 unless the latest probe counts against the worker
}

// outlasts reports whether the probes will have failed for longer than the timeout if one fails at the given time.
func (s *silence) outlasts(timeout, at registry.Micros) bool {
	return s.failingSince != 0 && at-s.failingSince > timeout
}

// exitRound is one round of probes.
type exitRound struct {
	probe    func(ctx context.Context, url, command string) error
	at       registry.Micros
	silent   []silentWorker
	others   []registry.WorkerInfo // those that may show that the network works
	hasHeard bool                  // some worker has lately sent a message
	// newest has the time of the latest registration at each command address.
	newest map[string]registry.Micros
}

type silentWorker struct {
	registry.WorkerInfo
	silence *silence
}

// exited returns the workers whose probes have failed for the whole timeout, and starts the probes that are due.
func (x *exitWatch) exited(ctx context.Context, o *LivenessOptions, in reportInputs) map[registry.WorkerRef]bool {
	if in.Timeout == 0 {
		return nil
	}
	interval := in.Timeout / probesPerTimeout
	round := exitRound{probe: o.Probe, at: in.Now, newest: map[string]registry.Micros{}}
	silences := map[registry.WorkerRef]*silence{}
	exited := map[registry.WorkerRef]bool{}

	x.mu.Lock()
	defer x.mu.Unlock()
	for _, w := range in.Workers {
		round.newest[w.Address()] = max(round.newest[w.Address()], w.Registered)
		lastSeen := max(w.Registered, w.LastSeen)
		round.hasHeard = round.hasHeard || !w.Unverified && in.Now-lastSeen < in.Timeout/2
		began := max(lastSeen, in.Since)
		if in.Now-began < interval || !canExpire(o.State.Registry(), w) {
			round.others = append(round.others, w)
			continue
		}
		s := x.silences[w.WorkerRef]
		if s == nil || s.began != began {
			s = &silence{began: began}
			if w.Beats { // The missing heartbeats stand for the probes so far.
				s.failingSince = began
			}
		}
		silences[w.WorkerRef] = s
		switch {
		case s.outlasts(in.Timeout, s.probedAt):
			exited[w.WorkerRef] = true
		case s.outlasts(in.Timeout, in.Now), in.Now-s.probedAt >= interval:
			round.silent = append(round.silent, silentWorker{w, s})
		case s.failingSince == 0:
			round.others = append(round.others, w)
		}
	}
	x.silences = silences
	if len(round.silent) > 0 && !x.isProbing {
		x.isProbing = true
		x.rounds.Go(func() { x.record(round, round.run(ctx)) }) // ends with its probes, or with ctx
	}
	return exited
}

// canExpire reports whether failed probes can show that a silent worker has exited. A worker without heartbeats may be
// idle, and a firewall may block its only port.
func canExpire(reg *registry.Registry, w registry.WorkerInfo) bool {
	hasTwoPorts := peerURL(w) != "" && !w.Unverified
	return w.Beats || hasTwoPorts || mayHaveExitedEarly(reg, w)
}

// record ends a round with the result of its run.
func (x *exitWatch) record(r exitRound, hasFailed []bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.isProbing = false
	for i, w := range r.silent {
		w.silence.probedAt = r.at
		if !hasFailed[i] {
			w.silence.failingSince = 0
		} else if w.silence.failingSince == 0 {
			w.silence.failingSince = r.at
		}
	}
}

// run probes the silent workers, and reports for each whether the result counts against it. A refused connection comes
// from the worker's machine. Any other failure may be the network's, and counts only if another worker responds.
func (r exitRound) run(ctx context.Context) (hasFailed []bool) {
	var workers []registry.WorkerInfo
	for _, w := range r.silent {
		workers = append(workers, w.WorkerInfo)
	}
	errs := r.probeAll(ctx, workers)
	isInDoubt := func(err error) bool { return err != nil && !errors.Is(err, syscall.ECONNREFUSED) }
	hasReached := slices.Contains(errs, nil) || slices.ContainsFunc(errs, isInDoubt) && r.reachesOthers(ctx)
	for i, err := range errs {
		// Messages show that heartbeats would arrive, but not that a probe would.
		isNetworkUp := hasReached || workers[i].Beats && r.hasHeard
		hasFailed = append(hasFailed, err != nil && (isNetworkUp || !isInDoubt(err)))
	}
	return hasFailed
}

// reachesOthers reports whether any of a sample of the other workers responds.
func (r exitRound) reachesOthers(ctx context.Context) bool {
	others := slices.DeleteFunc(r.others, func(w registry.WorkerInfo) bool { return !r.canProbe(w) })
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	return slices.Contains(r.probeAll(ctx, others[:min(len(others), maxReferenceProbes)]), nil)
}

// canProbe reports whether a response at a worker's addresses would be its own, as far as the registry knows. The
// address of a restored worker may belong to another cluster.
func (r exitRound) canProbe(w registry.WorkerInfo) bool {
	hasPort := w.Port > 0 || peerURL(w) != ""
	isSuperseded := w.Beats && w.Port > 0 && r.newest[w.Address()] > w.Registered
	return hasPort && !w.Unverified && !isSuperseded
}

func (r exitRound) probeAll(ctx context.Context, workers []registry.WorkerInfo) []error {
	errs := make([]error, len(workers))
	var probes errgroup.Group
	probes.SetLimit(maxExitProbes)
	for i, w := range workers {
		if !r.canProbe(w) {
			errs[i] = errNotProbed
			continue
		}
		probes.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, probeTimeout)
			defer cancel()
			errs[i] = r.probe(ctx, peerURL(w), w.Address())
			return nil
		})
	}
	_ = probes.Wait()
	return errs
}
