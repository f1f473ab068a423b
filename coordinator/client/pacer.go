package client

import (
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

const (
	// pauseFactor is the ratio of a pause to the response time. It leaves a periodic request under 2% of the time.
	pauseFactor = 60
	// maxPause keeps a server from being forgotten after a long outage.
	maxPause = 10 * time.Minute
	// minTimeout separates a request that the client or a proxy has given up on from one that was cut off at once.
	minTimeout = time.Second
)

// Pacer spaces one kind of periodic request to one server. An MP server handles all HTTP requests and sends its
// heartbeats on one event loop, so the time that it spends on ours is lost to everything else. The zero value is ready
// to use.
type Pacer struct {
	previous time.Duration // the response time before the latest, or 0
	timeouts int           // consecutive
}

// Pause records how long a request took and how it ended, and returns the least time to wait before the next one.
func (p *Pacer) Pause(took time.Duration, err error) time.Duration {
	requestErr, failed := errors.AsType[*Error](err)
	switch {
	case failed && requestErr.Failure == plan.Unreachable:
		return 0 // The request has cost the server nothing.
	case failed && requestErr.Failure == plan.NoResponse && took >= minTimeout:
		// The server may still be working on the request, and nobody knows for how long.
		p.timeouts = min(p.timeouts+1, 10)
		p.previous = took
		return min(took<<p.timeouts, maxPause)
	}
	// A single slow response is more likely a stall than an expensive request, so only a second one confirms the cost.
	pause := restFactor * took
	if p.previous > 0 {
		pause = pauseFactor * min(took, p.previous)
	}
	p.previous = max(took, 1)
	p.timeouts = 0
	return min(pause, maxPause)
}
