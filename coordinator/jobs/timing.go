package jobs

import (
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// How long jobs wait for MP servers.
const (
	// eventReportTimeout is how long a job waits for a cache event. Servers send their events every second, but an
	// event may have to wait for a leader election.
	eventReportTimeout = 15 * time.Second
	// peerAttachGrace is how long after its registration a server may still lack P2P peers.
	peerAttachGrace = 15 * time.Second
	// lockedRetries is how often a job repeats an L1 delete that skipped locked keys. A P2P read locks the source's
	// keys until shortly after the transfer.
	lockedRetries       = 10
	lockedRetryInterval = 500 * time.Millisecond
)

// age returns the time since a timestamp in the replicated state. It depends on wall clocks, so no safety decision may
// use it.
func (r *Run) age(at registry.Micros) time.Duration {
	return time.Duration(r.timestamp()-at) * time.Microsecond
}
