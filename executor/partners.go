package executor

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// This file keeps moves to a hung destination from blocking the other commands of their healthy source. Once a
// destination has wasted a source's time, further moves check it outside the source's queues.

const (
	// partnerPatience is how long a destination may block a source before it counts as stalled.
	partnerPatience = time.Second
	// stalledTTL is how long a destination counts as stalled if no check succeeds.
	stalledTTL = 10 * time.Minute
)

// stalledPartners is the set of stalled destinations.
//
// Concurrency: safe for concurrent use.
type stalledPartners struct {
	mu         sync.Mutex
	byInstance map[string]stall
}

// stall describes a destination at the time of the move that it held up.
type stall struct {
	at      time.Time
	nextSeq map[registry.WorkerRef]int64 // of each worker's CPU cache
}

func (s stall) isCurrent() bool { return time.Since(s.at) < stalledTTL }

// add records the destination of a move's tasks.
func (s *stalledPartners) add(tasks []task) {
	added := stall{at: time.Now(), nextSeq: map[registry.WorkerRef]int64{}}
	for _, t := range tasks {
		added.nextSeq[t.partner.WorkerRef] = locationOf(t.partner, cpuBackend).NextSeq
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byInstance == nil {
		s.byInstance = map[string]stall{}
	}
	maps.DeleteFunc(s.byInstance, func(_ string, old stall) bool { return !old.isCurrent() })
	s.byInstance[tasks[0].partner.Instance] = added
}

func (s *stalledPartners) remove(instance string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.byInstance, instance)
}

func (s *stalledPartners) get(instance string) stall {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.byInstance[instance]
}

// hasPartner reports whether the command is a move to another engine.
func (c *Command) hasPartner() bool {
	return c.Kind == registry.CommandMove && c.Source.Instance != c.Dest.Instance
}

// acquireWithPartners calls acquireWorkers, and then probes the destination of a move. fault says why the move must not
// be sent. A move to a stalled destination loses its place in the queues.
func (op *operation) acquireWithPartners(termCtx context.Context) (fault string, err error) {
	e, c := op.executor, op.command
	if err := op.acquireWorkers(termCtx); err != nil || !c.hasPartner() {
		return "", err
	}
	if !e.stalled.get(c.Dest.Instance).isCurrent() {
		began := time.Now()
		ctx, cancel := context.WithTimeout(termCtx, partnerPatience)
		defer cancel()
		if fault := e.checkPartners(ctx, c, op.tasks); fault == "" || time.Since(began) < partnerPatience {
			return fault, nil
		}
		e.stalled.add(op.tasks)
	}

	op.releaseWorkers()
	if fault := op.checkStalledPartners(termCtx); fault != "" {
		return fault, nil
	}
	e.stalled.remove(c.Dest.Instance)
	if err := op.acquireWorkers(termCtx); err != nil {
		return "", err
	}
	return e.checkPartners(termCtx, c, op.tasks), nil
}

// checkStalledPartners is like checkPartners, but also fails if a health check times out, because libzmq
// completes the handshake even if the engine hangs.
func (op *operation) checkStalledPartners(ctx context.Context) (fault string) {
	e, c := op.executor, op.command
	if fault := e.checkPartners(ctx, c, op.tasks); fault != "" {
		return fault
	}
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	stall := e.stalled.get(c.Dest.Instance)
	timedOut := mapConcurrently(op.tasks, func(t task) bool {
		if locationOf(t.partner, cpuBackend).NextSeq != stall.nextSeq[t.partner.WorkerRef] {
			return false // It has sent cache events since, so it does not hang.
		}
		code, _ := e.healthOf(ctx, t.partner, "Health")
		return !isResponse(code) && time.Since(began) >= connectTimeout // A move does not need the command port.
	})
	if !slices.Contains(timedOut, true) || !e.stalled.get(c.Dest.Instance).isCurrent() {
		return ""
	}
	return fmt.Sprintf("move: nothing was sent to instance %q, because instance %q has stalled a move and does not "+
		"respond to a health check", c.Source.Instance, c.Dest.Instance)
}

// recordStall marks the destination of a move as stalled if the move took long and failed. An engine that completes a
// command is not stalled.
func (op *operation) recordStall(f registry.EventFinish, took time.Duration) {
	if f.State == registry.EventDone {
		op.executor.stalled.remove(op.command.Source.Instance)
	} else if op.command.hasPartner() && took >= partnerPatience {
		op.executor.stalled.add(op.tasks)
	}
}
