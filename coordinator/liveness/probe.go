package liveness

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// This file gives a server that has timed out a second chance. Its heartbeats may be going to a replica whose machine
// is lost: Kubernetes keeps such a replica in its Service for up to 55 s, and session affinity keeps its clients there.

const (
	// maxSilenceFactor is the multiple of Options.Timeout after which a server expires even if it responds to probes.
	// The limit is needed because the address may belong to another process by now, and because the index of a server
	// that reports no events becomes stale.
	maxSilenceFactor = 3

	probeTimeout      = 3 * time.Second
	maxProbesInFlight = 256
	// probeWindow is the time during which one check starts probes. The remaining servers wait for the next check.
	probeWindow = 5 * time.Second
)

// SetProbe sets a function that reports whether a server responds on its HTTP port. A server that has timed out stays
// registered while it does, for up to three times Options.Timeout. Without a probe, it expires at once. Call SetProbe
// before Serve and the leader task start.
//
// A server that misses heartbeats and fails the probe is also withdrawn from P2P.
func (t *Tracker) SetProbe(responds func(context.Context, directory.Server) bool) {
	t.responds = responds
}

// findExpired returns the servers that have timed out and fail a probe, and the streams that have stalled.
func (t *Tracker) findExpired(ctx context.Context) ([]directory.Server, []directory.Reporter) {
	timedOut, stalledStreams := t.checkTimeouts(t.opts.Timeout)
	if len(timedOut) == 0 || t.responds == nil {
		return timedOut, stalledStreams
	}
	expires := map[uint64]bool{} // by registration ID
	overdue, _ := t.checkTimeouts(maxSilenceFactor * t.opts.Timeout)
	for _, server := range overdue {
		expires[server.RegistrationID] = true
	}
	candidates := slices.DeleteFunc(timedOut, func(s directory.Server) bool { return expires[s.RegistrationID] })
	failed, kept := t.probe(ctx, candidates)
	for _, server := range failed {
		expires[server.RegistrationID] = true
	}
	if kept > 0 {
		t.opts.Logger.Warn("MP servers have missed heartbeats, but stay registered while their HTTP ports respond",
			"servers", kept, "limit", maxSilenceFactor*t.opts.Timeout,
			"hint", "check whether their coordinator URL leads to a replica that is down")
	}

	timedOut, stalledStreams = t.checkTimeouts(t.opts.Timeout) // Heartbeats may have arrived during the probes.
	expired := slices.DeleteFunc(timedOut, func(s directory.Server) bool { return !expires[s.RegistrationID] })
	return expired, stalledStreams
}

// probe probes as many servers as fit into probeWindow. It returns those that failed, and how many responded.
func (t *Tracker) probe(ctx context.Context, servers []directory.Server) (failed []directory.Server, responded int) {
	hasResponded := make([]bool, len(servers))
	hasFailed := make([]bool, len(servers))
	var probes panics.Group
	probes.SetLimit(maxProbesInFlight)
	started := time.Now()
	for i, server := range servers {
		probes.Go(func() {
			if time.Since(started) < probeWindow {
				probeCtx, cancel := context.WithTimeout(ctx, probeTimeout)
				defer cancel()
				hasResponded[i] = t.responds(probeCtx, server)
				hasFailed[i] = !hasResponded[i] && ctx.Err() == nil
			}
		})
	}
	probes.Wait()
	for i, server := range servers {
		if hasFailed[i] {
			failed = append(failed, server)
		} else if hasResponded[i] {
			responded++
		}
	}
	return failed, responded
}
