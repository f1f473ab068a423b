package ingest

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// A worker that exits before its first heartbeat looks like one that is configured to send none. If it has no P2P port
// either, a failed probe cannot tell it from an idle worker behind a firewall, so it would never expire. This file lets
// such a worker expire if its engine holds no chunks and the worker has not been seen since its startup.

// startupTime is how long after its registration a worker counts as starting. LMCache sends the first heartbeat after
// 10 s. startupTime is shorter than registry.DefaultSuspectAfter, the silence after which failed probes count.
const startupTime = registry.Micros(45 * time.Second / time.Microsecond)

// mayHaveExitedEarly reports whether a worker without a P2P port may have exited while its engine was starting.
func mayHaveExitedEarly(reg *registry.Registry, w registry.WorkerInfo) bool {
	hasOnlyCommandPort := w.Port > 0 && peerURL(w) == ""
	wasSeenAfterStartup := w.LastSeen-w.Registered >= startupTime
	if w.Beats || w.Unverified || !hasOnlyCommandPort || wasSeenAfterStartup {
		return false
	}
	// Some ranks of a running engine never store anything.
	return !slices.ContainsFunc(reg.Workers(w.Instance), func(rank registry.WorkerInfo) bool { return rank.Keys > 0 })
}

// confirmStartedWorkers records a contact for each worker that seems to have exited early, but whose connection to this
// replica still responds. That contact is replicated, so the worker is safe even when it later loses the connection.
func (s *Server) confirmStartedWorkers() {
	reg := s.opts.State.Registry()
	now := micros(s.opts.Now())
	var unconfirmed []registry.WorkerRef
	for c := range reg.Claims() {
		isStartupOver := now-c.Registered >= startupTime
		wasSeenAfterStartup := c.LastSeen-c.Registered >= startupTime
		if c.PeerInitURL == "" && isStartupOver && !wasSeenAfterStartup {
			unconfirmed = append(unconfirmed, c.WorkerRef)
		}
	}
	for _, ref := range unconfirmed {
		if !s.senders.get(ref).connection.responds() {
			continue
		}
		if w, known := reg.Worker(ref); known && mayHaveExitedEarly(reg, w) {
			s.recordContact(ref, now, false)
		}
	}
}
