package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// A move is sent only after every worker of its destination has responded. LMCache's source would otherwise wait for a
// hung or dead peer on the loop that also sends its heartbeats and cache events: for 30 s, or forever if this is its
// first contact with that peer.

const (
	// watchInterval is how often a waiting move calls destination.watch.
	watchInterval = probeInterval / 2
	// maxGreetingAge is how long a greeting shows that its process is alive.
	maxGreetingAge = 50 * time.Millisecond
)

// destination is what a move knows about the health of the engine that it sends to. Its workers are the partners of the
// move's tasks.
type destination struct {
	op *operation

	watched      []*probe  // the latest probes of its workers
	watchedSince time.Time // when the move first probed it
	greeted      time.Time // when its P2P ports were last known to respond; see greeting
	silentAt     time.Time // when a probe was last seen unanswered, in cluster time
}

// partnerError is the reason why a move's destination cannot take it.
type partnerError struct {
	error
	silence time.Duration // the longest time for which one of its workers has not responded, or 0
}

// silentError is the result of a probe that has had no response for the given time.
type silentError time.Duration

func (e silentError) Error() string {
	return "it has been silent for " + time.Duration(e).Round(10*time.Millisecond).String()
}

// hasPartner reports whether the command is a move to another engine.
func (c *Command) hasPartner() bool {
	return c.Kind == registry.CommandMove && c.Source.Instance != c.Dest.Instance
}

// watch keeps the destination probed while a move waits for its source. The silences of all destinations are thus
// measured at the same time, and the moves to a hung rack delay their source only once.
func (d *destination) watch() {
	d.noteSilence()
	if !d.op.executor.isCurrent(processOf(d.op.tasks[0].partner)) {
		if err := d.op.replan(); err != nil {
			return // The move gets that error at its turn, unless the engine is back by then.
		}
	}
	d.watched = d.probe(d.op.executor.watch, greeting, healthCheck)
}

// noteSilence records whether the destination has been silent for a while.
func (d *destination) noteSilence() {
	for _, p := range d.watched {
		if d.op.executor.probes.silenceOf(p).probed >= shortCheck {
			d.silentAt = d.op.executor.opts.Now()
		}
	}
}

// isStuck reports whether the destination passes its probes, but has left the transfer of another move unanswered while
// this one waited. A transfer that failed while the destination was silent does not count, because the silence explains
// it, and the destination has responded since.
func (d *destination) isStuck() bool {
	since := d.op.accepted
	if recovered := d.silentAt.Add(2 * probeInterval); recovered.After(since) {
		since = recovered
	}
	return timeouts.HasStalledTransfer(d.op.registry(), d.op.tasks[0].partner, since)
}

// probe returns a probe of each kind for every worker of the destination. It gets them from join, which is
// Executor.probe or Executor.watch. The move's first call repeats an unanswered probe sooner than later calls do.
func (d *destination) probe(join func(registry.WorkerInfo, probeKind, time.Duration) *probe,
	kinds ...probeKind) (probes []*probe) {
	maxAge := retryInterval
	if d.watchedSince.IsZero() {
		d.watchedSince = time.Now()
		maxAge = shortCheck
	}
	for _, kind := range kinds {
		for _, t := range d.op.tasks {
			probes = append(probes, join(t.partner, kind, maxAge))
		}
	}
	return probes
}

// await checks the destination of a move whose turn has come. It returns a partnerError if the destination is
// dead, or has been silent for half of the deadline, and ErrBusy if the deadline passes before that.
func (d *destination) await(ctx context.Context) error {
	began := time.Now()
	d.noteSilence()
	d.watched = d.probe(d.op.executor.probe, greeting, healthCheck)
	err := d.awaitProbes(ctx, d.watched)
	d.noteSilence()
	if err == nil && d.isUnanswered() {
		err = d.drain(ctx, began)
	}
	if err != nil {
		return err
	}
	d.greeted = began
	return d.renewGreeting(ctx)
}

// renewGreeting repeats the destination's greeting if it is too old. Its errors are those of await.
func (d *destination) renewGreeting(ctx context.Context) error {
	if time.Since(d.greeted) <= maxGreetingAge {
		return nil
	}
	err := d.awaitProbes(ctx, d.probe(d.op.executor.probe, greeting))
	d.greeted = time.Now()
	return err
}

// isUnanswered reports whether a worker of a move's destination may still execute an earlier request.
func (d *destination) isUnanswered() bool {
	isUnanswered := func(t task) bool { return d.op.executor.unanswered.has(t.partner.WorkerRef) }
	return d.op.command.hasPartner() && slices.ContainsFunc(d.op.tasks, isUnanswered)
}

// drain repeats the health check of a destination that may still execute an earlier request, because the first check
// can overtake that request (see drainTime). The move could otherwise overtake a clear that has timed out. began is
// when the first check began. The errors are those of await.
func (d *destination) drain(ctx context.Context, began time.Time) error {
	backoff.Sleep(ctx, min(drainTime, d.op.command.Deadline/4))
	probes := d.probe(d.op.executor.probe, healthCheck)
	err := d.awaitProbes(ctx, probes)
	for _, p := range probes {
		if isClosed(p.done) && p.result() == nil {
			d.op.executor.unanswered.removeAsOf(p.WorkerRef, began)
		}
	}
	return err
}

// fail finishes a move that was not sent because of a partnerError.
func (d *destination) fail(err error) registry.EventFinish {
	cause := Cause(fault.DestinationUnreachable)
	waited := d.op.executor.opts.Now().Sub(d.op.accepted)
	if e, _ := errors.AsType[partnerError](err); e.silence > 0 && max(e.silence, waited) >= timeouts.MinWait {
		cause = fault.DestinationSilent
	}
	return failure(cause, fmt.Sprintf(
		"move: nothing was sent to instance %q, because it would wait for the destination: %v",
		d.op.command.Source.Instance, err))
}

// awaitProbes waits until all probes of the destination have passed, or some have failed.
func (d *destination) awaitProbes(ctx context.Context, probes []*probe) error {
	for {
		var faults []string
		var silent time.Duration
		var open *probe
		timeout := probeTick
		for _, p := range probes {
			remaining, err := d.judgeProbe(p, ctx.Err() != nil)
			if err != nil {
				faults = append(faults, describeFault(p, err))
				s, _ := errors.AsType[silentError](err)
				silent = max(silent, time.Duration(s))
			} else if remaining > 0 {
				open = cmp.Or(open, p)
				timeout = min(timeout, remaining)
			}
		}
		switch {
		case len(faults) > 0:
			return partnerError{errors.New(strings.Join(faults, "; ")), silent}
		case open == nil:
			return nil
		case ctx.Err() != nil:
			return d.op.errBusy()
		}
		d.op.executor.awaitResponse(ctx, open, timeout)
	}
}

// judgeProbe returns an error if a probe of the destination has failed. Otherwise it returns how much longer the move
// may wait for it, which is 0 if it has passed. isLastChance means that the move's own wait has ended.
func (d *destination) judgeProbe(p *probe, isLastChance bool) (remaining time.Duration, _ error) {
	s := d.op.executor.probes.silenceOf(p)
	if isClosed(p.done) {
		err := p.result()
		if p.kind == healthCheck && isRejected(err) {
			return 0, nil // A move does not need the command port, so a firewall may reject it.
		}
		return 0, err
	}
	if d.isExcused(p, s) {
		return 0, nil
	}

	// The worker may be silent for half of the deadline. Even if that was used up earlier, it gets shortCheck to
	// respond, counted from the start of the probe and, while there is time, from this move's first check.
	remaining = max(d.op.command.Deadline/2-s.total, shortCheck-s.probed)
	if !isLastChance {
		remaining = max(remaining, shortCheck-time.Since(d.watchedSince))
	}
	switch {
	case remaining > 0:
		return remaining, nil
	case s.isBusy:
		return 0, fmt.Errorf("%w; it has not finished its running command", silentError(s.total))
	}
	return 0, silentError(s.total)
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
func (d *destination) isExcused(p *probe, s silence) bool {
	switch {
	case !s.isBusy || s.idle >= d.op.command.Deadline/2 || !pluginsOf(d.op.command, d.op.tasks).source:
		return false // It has no command, it was already silent before that command, or the source lacks the plugin.
	case s.probed < shortCheck && d.op.executor.queues.isClearing(p.WorkerRef):
		return false // A clear is quick, and would undo a copy.
	}
	return !timeouts.HasStalledTransfer(d.op.registry(), p.worker, d.op.accepted)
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

// isBusy reports whether a worker of the destination is executing a command.
func (d *destination) isBusy() bool {
	probes := &d.op.executor.probes
	return slices.ContainsFunc(d.op.tasks, func(t task) bool { return probes.isBusy(processOf(t.partner)) })
}
