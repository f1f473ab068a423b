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
// failedStepTimeout, so that the process ends within about a second of OnFatal.
const (
	failedStepTimeout    = 200 * time.Millisecond
	tasksStopTimeout     = 10 * time.Second // for leader tasks, whose ctx has been cancelled
	proposalDrainTimeout = time.Second      // for outstanding proposals; without a quorum they get no answer
	raftShutdownTimeout  = 5 * time.Second  // for raft's goroutines
	storeCloseTimeout    = 3 * time.Second  // for the store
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
	wasClosing := n.closing.Swap(true)
	if !wasClosing {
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
			limit = min(limit, failedStepTimeout)
		}
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		if err := f(ctx); err != nil {
			errs = append(errs, fmt.Errorf("close: %s: %w", what, err))
		}
	}
	n.calls.Close()
	n.stop()
	step("leader tasks", tasksStopTimeout, func(ctx context.Context) error {
		return runUntil(ctx, func() error { n.loops.Wait(); return nil })
	})
	if !broken {
		step("proposals", proposalDrainTimeout, func(ctx context.Context) error { n.calls.Wait(ctx); return nil })
		n.handOver(ctx)
		// raft never answers proposals that are committed but not applied when it stops.
		step("proposals", proposalDrainTimeout, func(ctx context.Context) error { n.futures.Wait(ctx); return nil })
	}
	shutdown := n.raft().Shutdown()
	n.abandon(ErrStopped)
	// Before waiting for raft, because a stalled peer would block its goroutines.
	step("peer port", raftShutdownTimeout, func(ctx context.Context) error {
		err := runUntil(ctx, n.resources.transport.Close)
		return errors.Join(err, n.port.Shutdown(ctx))
	})
	stopped := false
	step("raft", raftShutdownTimeout, func(ctx context.Context) error {
		err := runUntil(ctx, shutdown.Error)
		stopped = err == nil
		return err
	})
	n.futures.Close()
	step("unfinished proposals", proposalDrainTimeout, func(ctx context.Context) error {
		if left := n.futures.Wait(ctx); left > 0 {
			return fmt.Errorf("%d", left)
		}
		return nil
	})
	if stopped || !broken {
		step("log", storeCloseTimeout, func(ctx context.Context) error { return runUntil(ctx, n.store.Close) })
		step("committed", storeCloseTimeout, func(ctx context.Context) error {
			return runUntil(ctx, n.resources.committed.Close)
		})
	}
	if companions := n.opts.Companions; companions != nil {
		step("prefix store", storeCloseTimeout, func(ctx context.Context) error {
			return runUntil(ctx, companions.Release)
		})
	}
	step("data directory", storeCloseTimeout, func(ctx context.Context) error {
		return runUntil(ctx, n.resources.dir.Release)
	})
	err := errors.Join(errs...)
	n.log.Info("replica stopped", "node", n.id, "took", time.Since(start).Round(time.Millisecond))
	return err
}

// runUntil runs f and waits for it until ctx ends. If f has not returned by then, its goroutine is abandoned, because
// the process is about to exit.
func runUntil(ctx context.Context, f func() error) error {
	done := make(chan error, 1)
	go func() { done <- f() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
