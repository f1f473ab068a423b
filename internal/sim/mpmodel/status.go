package mpmodel

import (
	"slices"
	"time"
)

// unlimitedL1Bytes is the size that the status shows for an L1 without a limit. A real L1 always has a size.
const unlimitedL1Bytes int64 = 1 << 50

// Status has the values of GET /status that change over time.
type Status struct {
	// Registered is true if the last poll of the coordinator listed this server.
	Registered bool
	// Peers has the sorted IDs of the attached peers, including those that have stopped.
	Peers []string
	// Engines are the connected engines.
	Engines        []Engine
	ActiveRequests int

	// Objects is the number of objects in L1, including the Staging objects that are still being loaded.
	Objects, Staging, ReadLocked, Temporary int
	// AllocatedBytes is the current size of L1, which grows to ConfiguredBytes with lazy allocation.
	UsedBytes, AllocatedBytes, ConfiguredBytes int64

	RunningPrefetches, CompletedPrefetches int

	cfg *Config
}

// Status handles GET /status.
func (s *Server) Status(now time.Time) Status {
	s.Advance(now)
	status := Status{
		cfg:               &s.cfg,
		Registered:        s.registered,
		Peers:             make([]string, 0, len(s.peers)),
		ActiveRequests:    s.activeRequests,
		Objects:           s.usedObjects(),
		Staging:           s.stagedCount,
		UsedBytes:         int64(s.usedObjects()) * s.cfg.ObjectBytes,
		AllocatedBytes:    int64(s.allocatedObjects(s.now)) * s.cfg.ObjectBytes,
		ConfiguredBytes:   int64(s.l1.capacity) * s.cfg.ObjectBytes,
		RunningPrefetches: len(s.runningJobs) + len(s.hungJobs),
	}
	status.CompletedPrefetches = len(s.jobs) - status.RunningPrefetches
	if s.l1.capacity == 0 {
		status.AllocatedBytes = unlimitedL1Bytes
		status.ConfiguredBytes = unlimitedL1Bytes
	}
	for _, peer := range s.peers {
		status.Peers = append(status.Peers, peer.cfg.ID)
	}
	slices.Sort(status.Peers)
	for _, e := range s.cfg.Engines {
		if !s.disconnected[e.Model] {
			status.Engines = append(status.Engines, e)
		}
	}
	for e := range s.l1.all() {
		if e.readLocks > 0 {
			status.ReadLocked++
		}
		if e.temporary {
			status.Temporary++
		}
	}
	return status
}
