package ingest

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/health/addresses"
	"github.com/kvctrl/kvctrl/registry"
)

// This file probes silent workers, and decides what each result says about its worker.

const (
	// maxExitProbes limits the concurrent probes of a round.
	maxExitProbes = 128
	// identifyTimeout limits the wait for the identity of a process that has greeted.
	identifyTimeout = 5 * time.Second
)

// errNotProbed stands for the probe of a worker whose address says nothing about it.
var errNotProbed = errors.New("the worker has no address of its own")

// exitRound is one round of probes.
type exitRound struct {
	probe    func(ctx context.Context, url, command string) error
	identify func(context.Context, registry.WorkerInfo) addresses.Occupant
	registry *registry.Registry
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

// probeResult is what a probe has found at a worker's addresses.
type probeResult struct {
	err      error // nil if a port has greeted
	occupant addresses.Occupant
}

func (p probeResult) hasGreeted() bool { return p.err == nil }

// isInDoubt reports whether the network may have caused a failure. A refusal comes from the worker's machine.
func (p probeResult) isInDoubt() bool { return p.err != nil && !errors.Is(p.err, syscall.ECONNREFUSED) }

// verdict is what a round concludes about a worker.
type verdict int

const (
	mayRun    verdict = iota
	mayBeBusy         // A process greets, and does not say who it is.
	absent
	replaced // by another process
)

// run probes the silent workers, and returns their verdicts.
func (r exitRound) run(ctx context.Context) (verdicts []verdict) {
	book := addresses.Read(r.registry)
	results := probeAll(r.silent, func(w silentWorker) probeResult { return r.examine(ctx, book, w.WorkerInfo) })
	hasReached := slices.ContainsFunc(results, probeResult.hasGreeted) ||
		slices.ContainsFunc(results, probeResult.isInDoubt) && r.reachesOthers(ctx)
	for i, result := range results {
		verdicts = append(verdicts, r.judge(r.silent[i].WorkerInfo, result, hasReached))
	}
	return verdicts
}

// missesHeartbeats reports whether a worker's heartbeats have stopped although those of a running one would arrive.
func (r exitRound) missesHeartbeats(w registry.WorkerInfo) bool { return w.Beats && r.hasHeard }

// judge returns the verdict on a worker. hasReached is true if any probe of the round has got through.
func (r exitRound) judge(w registry.WorkerInfo, result probeResult, hasReached bool) verdict {
	switch {
	case result.isInDoubt() && !hasReached && !r.missesHeartbeats(w):
		return mayRun
	case !result.hasGreeted():
		return absent
	case result.occupant == addresses.Unknown:
		return mayBeBusy
	case result.occupant == addresses.Worker:
		return mayRun
	case isAmbiguousHost(w.IP) && !r.missesHeartbeats(w): // It may be running on another machine.
		return mayRun
	case result.occupant == addresses.Mismatch && !r.hasHeard: // During an outage, only a rejection counts.
		return mayRun
	}
	return replaced
}

// examine probes a worker's command port, and its P2P port if the former fails.
func (r exitRound) examine(ctx context.Context, book *addresses.Book, w registry.WorkerInfo) probeResult {
	err := r.greet(ctx, w, "")
	if err == nil {
		ctx, cancel := context.WithTimeout(ctx, identifyTimeout)
		defer cancel()
		return probeResult{occupant: r.identify(ctx, w)}
	}
	if r.trustsPeerPort(book, w) {
		err = r.greet(ctx, w, peerURL(w))
	}
	return probeResult{err: err}
}

// trustsPeerPort reports whether a greeting at a worker's P2P port, which cannot be asked who it is, may keep the
// worker registered. That is meant for one whose command port a firewall blocks.
func (r exitRound) trustsPeerPort(book *addresses.Book, w registry.WorkerInfo) bool {
	if peerURL(w) == "" {
		return false
	}
	wasBlocked := book.Claim(w.WorkerRef).Unreachable != "" // while the worker was running
	if book.PeerConflict(w.WorkerRef) != nil {
		return wasBlocked && !w.Beats // Nothing else could show that it runs.
	}
	return wasBlocked || !r.missesHeartbeats(w)
}

// reachesOthers reports whether a probe of any of a sample of the other workers gets through.
func (r exitRound) reachesOthers(ctx context.Context) bool {
	others := slices.DeleteFunc(r.others, func(w registry.WorkerInfo) bool { return !r.canProbe(w) })
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	results := probeAll(others[:min(len(others), maxReferenceProbes)], func(w registry.WorkerInfo) probeResult {
		return probeResult{err: r.greet(ctx, w, peerURL(w))}
	})
	return slices.ContainsFunc(results, probeResult.hasGreeted)
}

// canProbe reports whether a worker's addresses may still be its own, as far as the registry knows. The address of a
// restored worker may belong to another cluster.
func (r exitRound) canProbe(w registry.WorkerInfo) bool {
	hasPort := w.Port > 0 || peerURL(w) != ""
	isSuperseded := w.Beats && w.Port > 0 && r.newest[w.Address()] > w.Registered
	return hasPort && !w.Unverified && !isSuperseded
}

// greet returns nil if a process greets at a worker's command port, or at the P2P address unless that is "".
func (r exitRound) greet(ctx context.Context, w registry.WorkerInfo, url string) error {
	if !r.canProbe(w) {
		return errNotProbed
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return r.probe(ctx, url, w.Address())
}

func probeAll[Worker any](workers []Worker, probe func(Worker) probeResult) []probeResult {
	results := make([]probeResult, len(workers))
	var probes errgroup.Group
	probes.SetLimit(maxExitProbes)
	for i, w := range workers {
		probes.Go(func() error {
			results[i] = probe(w)
			return nil
		})
	}
	_ = probes.Wait()
	return results
}
