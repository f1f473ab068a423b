package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/registry"
)

// A move is sent only after every worker of its destination has responded. LMCache's source would otherwise wait for a
// hung or dead peer on the loop that also sends its heartbeats and cache events: for 30 s, or forever if this is its
// first contact with that peer.

const (
	// watchInterval is how often a waiting move calls watchPartner.
	watchInterval = probeInterval / 2
	// maxGreetingAge is how long a greeting shows that its process is alive.
	maxGreetingAge = 50 * time.Millisecond
)

// partnerError is the reason why a move's destination cannot take it.
type partnerError struct{ error }

// hasPartner reports whether the command is a move to another engine.
func (c *Command) hasPartner() bool {
	return c.Kind == registry.CommandMove && c.Source.Instance != c.Dest.Instance
}

// watchPartner keeps the destination probed while a move waits for its source. The silences of all destinations are
// thus measured at the same time, and the moves to a hung rack delay their source only once.
func (op *operation) watchPartner() {
	op.notePartnerSilence()
	if !op.executor.isCurrent(processOf(op.tasks[0].partner)) {
		if err := op.replan(); err != nil {
			return // The move gets that error at its turn, unless the engine is back by then.
		}
	}
	op.watched = op.probePartner(op.executor.watch, greeting, healthCheck)
}

// notePartnerSilence records whether the destination has been silent for a while.
func (op *operation) notePartnerSilence() {
	for _, p := range op.watched {
		if op.executor.probes.silenceOf(p).probed >= shortCheck {
			op.partnerSilentAt = op.executor.opts.Now()
		}
	}
}

// isPartnerStuck reports whether the source of another move has given up on the destination while this one waited,
// although the destination responded to its probes. If it was silent then, its next response shows a recovery.
func (op *operation) isPartnerStuck() bool {
	since := op.accepted
	if explained := op.partnerSilentAt.Add(2 * probeInterval); explained.After(since) {
		since = explained
	}
	return timeouts.HasStalledTransfer(op.registry(), op.tasks[0].partner, since)
}

// probePartner calls join, which is Executor.probe or Executor.watch, for every worker of the destination.
func (op *operation) probePartner(join func(registry.WorkerInfo, probeKind, time.Duration) *probe,
	kinds ...probeKind) (probes []*probe) {
	maxAge := retryInterval
	if op.watchedSince.IsZero() {
		op.watchedSince, maxAge = time.Now(), shortCheck
	}
	for _, kind := range kinds {
		for _, t := range op.tasks {
			probes = append(probes, join(t.partner, kind, maxAge))
		}
	}
	return probes
}

// awaitPartner checks the destination of a move whose turn has come. It returns a partnerError if the destination is
// dead, or has been silent for half of the deadline, and ErrBusy if the deadline passes before that.
func (op *operation) awaitPartner(ctx context.Context) error {
	began := time.Now()
	op.notePartnerSilence()
	op.watched = op.probePartner(op.executor.probe, greeting, healthCheck)
	err := op.awaitProbes(ctx, op.watched)
	op.notePartnerSilence()
	if err == nil && op.isPartnerUnanswered() {
		err = op.drainPartner(ctx, began)
	}
	if err != nil {
		return err
	}
	op.greeted = began
	return op.renewGreeting(ctx)
}

// renewGreeting repeats the destination's greeting if it is too old. Its errors are those of awaitPartner.
func (op *operation) renewGreeting(ctx context.Context) error {
	if time.Since(op.greeted) <= maxGreetingAge {
		return nil
	}
	err := op.awaitProbes(ctx, op.probePartner(op.executor.probe, greeting))
	op.greeted = time.Now()
	return err
}

// failPartner finishes a move that was not sent because of a partnerError.
func (op *operation) failPartner(err error) registry.EventFinish {
	return failure(CauseUnreachable, fmt.Sprintf(
		"move: nothing was sent to instance %q, because it would wait for the destination: %v",
		op.command.Source.Instance, err))
}

// awaitProbes waits until all probes of the destination have passed, or some have failed.
func (op *operation) awaitProbes(ctx context.Context, probes []*probe) error {
	for {
		var faults []string
		var open *probe
		timeout := probeTick
		for _, p := range probes {
			remaining, err := op.judgeProbe(p, ctx.Err() != nil)
			if err != nil {
				faults = append(faults, describeFault(p, err))
			} else if remaining > 0 {
				open, timeout = cmp.Or(open, p), min(timeout, remaining)
			}
		}
		switch {
		case len(faults) > 0:
			return partnerError{errors.New(strings.Join(faults, "; "))}
		case open == nil:
			return nil
		case ctx.Err() != nil:
			return op.errBusy()
		}
		op.executor.awaitResponse(ctx, open, timeout)
	}
}

// judgeProbe returns an error if a probe of the destination has failed. Otherwise it returns how much longer the move
// may wait for it, which is 0 if it has passed.
func (op *operation) judgeProbe(p *probe, isLastChance bool) (remaining time.Duration, _ error) {
	s := op.executor.probes.silenceOf(p)
	if isClosed(p.done) {
		err := p.result()
		if p.kind == healthCheck && isRejected(err) {
			return 0, nil // A move does not need the command port, so a firewall may reject it.
		}
		return 0, err
	}
	if op.isExcused(p, s) {
		return 0, nil
	}
	remaining = max(op.command.Deadline/2-s.total, shortCheck-s.probed)
	if !isLastChance {
		remaining = max(remaining, shortCheck-time.Since(op.watchedSince))
	}
	switch {
	case remaining > 0:
		return remaining, nil
	case s.isBusy:
		return 0, fmt.Errorf("%w; it has not finished its running command", timeouts.Silent(s.total))
	}
	return 0, timeouts.Silent(s.total)
}

func describeFault(p *probe, err error) string {
	if p.kind == greeting {
		return fmt.Sprintf("worker %q/%d is unreachable on its P2P port %s: %v",
			p.Instance, p.Worker, *p.worker.PeerInitURL, err)
	}
	return fmt.Sprintf("worker %q/%d at %s did not respond to a health check: %v", p.Instance, p.Worker, p.addr, err)
}

// isExcused reports whether a destination's worker cannot respond because it is executing a command, so that its
// greeting is enough. The worker may also hang, which only a source with the plugin is sure to survive.
func (op *operation) isExcused(p *probe, s silence) bool {
	switch {
	case !s.isBusy || s.idle >= op.command.Deadline/2 || !pluginsOf(op.command, op.tasks).source:
		return false
	case s.probed < shortCheck && op.executor.queues.isClearing(p.WorkerRef): // That is quick, and would undo a copy.
		return false
	}
	return !timeouts.HasStalledTransfer(op.registry(), p.worker, op.accepted)
}

// awaitResponse waits for at most the given time for the end of a probe, and repeats the probe if that is due.
func (e *Executor) awaitResponse(ctx context.Context, p *probe, timeout time.Duration) {
	select {
	case <-p.done:
	case <-ctx.Done():
	case <-time.After(timeout):
		e.watch(p.worker, p.kind, retryInterval)
	}
}

// isPartnerBusy reports whether a worker of the destination is executing a command.
func (op *operation) isPartnerBusy() bool {
	return slices.ContainsFunc(op.tasks, func(t task) bool { return op.executor.probes.isBusy(processOf(t.partner)) })
}
