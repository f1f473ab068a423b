package cluster

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// How long each step of Close may take. With a working disk, a step takes milliseconds.
//
// A store that hangs blocks raft's goroutines for ever. Each step then gets only
// brokenLimit, so that the process ends within about a second of OnFatal.
const (
	brokenLimit   = 200 * time.Millisecond
	tasksLimit    = 10 * time.Second // for leader tasks, whose ctx has been cancelled
	drainLimit    = time.Second      // for outstanding proposals; without a quorum they get no answer
	shutdownLimit = 5 * time.Second  // for raft's goroutines
	storeLimit    = 3 * time.Second  // for the store
)

// Close stops the replica: it stops being ready, the leader tasks end, outstanding
// proposals get their answer, leadership is handed over, raft stops, the connections and
// the log are closed, and the data directory is unlocked. The node remains a member of
// its cluster.
//
// Close returns within its own time limits or when ctx ends, and its error names what did
// not stop. Further calls wait for the first one, until their own ctx ends, and return
// the same error.
func (n *Node) Close(ctx context.Context) error {
	if !n.started.Load() {
		return nil
	}
	if !n.closing.Swap(true) {
		n.closeErr = n.close(ctx)
		close(n.closed)
		return n.closeErr
	}
	select {
	case <-n.closed: // prefer the result if ctx has ended as well
		return n.closeErr
	default:
	}
	select {
	case <-n.closed:
		return n.closeErr
	case <-ctx.Done():
		return fmt.Errorf("close: %w", context.Cause(ctx))
	}
}

func (n *Node) close(ctx context.Context) error {
	start := time.Now()
	var errs []error
	// With a dead disk there is nothing worth waiting for. With a full one, everything
	// can still be done in order.
	broken := errors.Is(n.failed(), ErrStore)
	step := func(what string, limit time.Duration, f func(context.Context) error) {
		if broken {
			limit = min(limit, brokenLimit)
		}
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		if err := f(ctx); err != nil {
			errs = append(errs, fmt.Errorf("close: %s: %w", what, err))
		}
	}
	n.calls.Close()
	n.stop()
	step("leader tasks", tasksLimit, func(ctx context.Context) error {
		return within(ctx, func() error { n.loops.Wait(); return nil })
	})
	if !broken {
		step("proposals", drainLimit, func(ctx context.Context) error { n.calls.Wait(ctx); return nil })
		n.handOver(ctx)
		// raft never answers proposals that are committed but not applied when it stops.
		step("proposals", drainLimit, func(ctx context.Context) error { n.futures.Wait(ctx); return nil })
	}
	shutdown := n.raft.Shutdown()
	n.giveUp(ErrStopped)
	// Before waiting for raft, because a stalled peer would block its goroutines.
	step("peer port", shutdownLimit, func(ctx context.Context) error {
		err := within(ctx, n.parts.transport.Close)
		return errors.Join(err, n.port.Shutdown(ctx))
	})
	stopped := false
	step("raft", shutdownLimit, func(ctx context.Context) error {
		err := within(ctx, shutdown.Error)
		stopped = err == nil
		return err
	})
	n.futures.Close()
	step("unfinished proposals", drainLimit, func(ctx context.Context) error {
		if left := n.futures.Wait(ctx); left > 0 {
			return fmt.Errorf("%d", left)
		}
		return nil
	})
	if stopped || !broken {
		step("log", storeLimit, func(ctx context.Context) error { return within(ctx, n.store.Close) })
		step("committed", storeLimit, func(ctx context.Context) error { return within(ctx, n.parts.committed.Close) })
	}
	step("data directory", storeLimit, func(ctx context.Context) error { return within(ctx, n.parts.dir.Release) })
	err := errors.Join(errs...)
	n.log.Info("replica stopped", "node", n.id, "took", time.Since(start).Round(time.Millisecond))
	return err
}

// within runs f and waits for it until ctx ends. If f has not returned by then, it is
// abandoned; the process is about to end.
func within(ctx context.Context, f func() error) error {
	done := make(chan error, 1)
	go func() { done <- f() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
