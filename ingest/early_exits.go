package ingest

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// An engine that exits before its first heartbeat looks like one that sends none. If it has no P2P port either, a
// failed probe cannot tell it from an idle engine behind a firewall. This file adds the evidence that lets it expire
// nevertheless: it holds no chunks, and nothing shows that it has outlived its start.

// startupTime is how long after its registration a worker must give a sign of life to have outlived its start.
// LMCache sends the first heartbeat after 10 s. It is shorter than the silence after which probes count.
const startupTime = registry.Micros(45 * time.Second / time.Microsecond)

// mayHaveExitedEarly reports whether a worker without a P2P port may have exited while its engine was starting.
func mayHaveExitedEarly(reg *registry.Registry, w registry.WorkerInfo) bool {
	if w.Beats || w.Unverified || w.Port <= 0 || peerURL(w) != "" || w.LastHeard-w.Registered >= startupTime {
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
		if c.PeerInitURL == "" && c.LastHeard-c.Registered < startupTime && now-c.Registered >= startupTime {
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
