package heal

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// A delayed report of an exited process can take over a server's event stream, so that the batches of the running
// process are rejected as stale. Only progress distinguishes the two processes: the running process keeps sending new
// batches. This file detects that progress and commits a directory.Adoption.

const (
	// A process counts as running after minProgressReports reports that span minProgressTime. Reports
	// that arrive less than minReportSpacing apart count as one.
	minProgressReports = 3
	minProgressTime    = 10 * time.Second
	minReportSpacing   = time.Second

	// maxReportAge is how old the newest report of a running process can be when its claim is checked.
	maxReportAge = 10 * time.Second

	adoptionCheckInterval = time.Second
	// claimTTL is how long a claim is kept without progress.
	claimTTL  = time.Hour
	maxClaims = directory.MaxStreams
)

// processID identifies one process of an MP server.
type processID struct {
	instance    string
	incarnation int64
}

// claim is the progress of a process that is not yet known to be the server's running one.
type claim struct {
	// adoption describes the stream and the newest batch of the process.
	adoption directory.Adoption
	reports  int
	// firstSeen and lastSeen are the times of the first and the latest report, by the leader's clock.
	firstSeen, lastSeen time.Time
	// firstSent is the time of the first report by the server's clock, or 0 if unknown.
	firstSent registry.Micros
}

// isReplay reports whether the batches arrive much faster or slower than they were sent, as a relay's
// backlog does. It compares two durations, each measured on one machine.
func (c *claim) isReplay() bool {
	if c.firstSent == 0 || c.adoption.Sent == 0 {
		return false
	}
	sentOver := float64(c.adoption.Sent-c.firstSent) / 1e6
	receivedOver := c.lastSeen.Sub(c.firstSeen).Seconds()
	return sentOver < receivedOver/2 || sentOver > receivedOver*2
}

// adopter watches the batches of processes that may be running but do not own their server's stream.
//
// Concurrency: observe and run may be called concurrently.
type adopter struct {
	*Healer
	streams streamDirectory

	mu     sync.Mutex
	claims map[processID]*claim
}

func newAdopter(h *Healer) *adopter {
	return &adopter{Healer: h, streams: h.opts.Directory, claims: map[processID]*claim{}}
}

// observe records a batch that was rejected because of its incarnation. It also records the batches of a
// stream's owner until the owner is known to have reported since its registration.
func (a *adopter) observe(b *directory.Batch, verdict directory.Verdict, stream directory.StreamState) {
	rejected := verdict == directory.Stale && b.Incarnation != stream.Incarnation
	unconfirmed := verdict == directory.Applied && stream.AwaitsReport
	if !rejected && !unconfirmed {
		return
	}
	if unconfirmed {
		stream.Next = directory.Place{} // The owner's own progress must not restart its claim.
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	now := time.Now()
	id := processID{instance: b.Instance, incarnation: b.Incarnation}
	c := a.claims[id]
	switch {
	case c == nil && len(a.claims) >= maxClaims:
		return
	case c == nil || c.adoption.Stream != stream.StreamRef:
		c = &claim{reports: 1, firstSeen: now, lastSeen: now, firstSent: b.Sent}
		a.claims[id] = c
	case b.Seq < c.adoption.Next.Seq:
		return // A repeated batch is no progress.
	case now.Sub(c.lastSeen) >= minReportSpacing:
		c.reports++
		c.lastSeen = now
	}
	c.adoption = directory.Adoption{
		Stream: stream.StreamRef, Incarnation: b.Incarnation, Next: b.NextPosition(), Sent: b.Sent,
	}
}

// run commits an adoption for each process that has proved to be running, until ctx ends.
func (a *adopter) run(ctx context.Context) {
	for backoff.Sleep(ctx, adoptionCheckInterval) {
		for _, adoption := range a.takeProven() {
			if a.streams.KnowsLevel4() && !a.isBacklog(ctx, adoption) {
				a.adopt(ctx, adoption)
			}
		}
	}
}

// isBacklog reports whether the newest batch of a rejected process is too old to come from the running process. That
// reveals a relay's backlog that arrives at its original rate. Both times are from the server's clock. If the server
// does not respond, the progress of the process is the only evidence, and isBacklog returns false.
func (a *adopter) isBacklog(ctx context.Context, adoption directory.Adoption) bool {
	server, registered := a.streams.Server(adoption.Stream.Instance)
	ownsStream := adoption.Incarnation == adoption.Stream.Incarnation
	if ownsStream || adoption.Sent == 0 || a.opts.L1Servers == nil || !registered || server.Unverified() {
		return false
	}
	status, err := a.opts.L1Servers.CountL1(ctx, server)
	if err != nil || status.ServerTime.IsZero() {
		return false
	}
	return status.ServerTime.Sub(time.UnixMicro(int64(adoption.Sent))).Abs() > maxReportAge
}

// takeProven removes the claims that have lasted long enough, and returns those that prove progress.
func (a *adopter) takeProven() (proven []directory.Adoption) {
	a.mu.Lock()
	defer a.mu.Unlock()
	maps.DeleteFunc(a.claims, func(_ processID, c *claim) bool {
		if c.reports < minProgressReports || c.lastSeen.Sub(c.firstSeen) < minProgressTime {
			return time.Since(c.lastSeen) > claimTTL
		}
		if !c.isReplay() {
			proven = append(proven, c.adoption)
		}
		return true
	})
	return proven
}

// adopt commits an adoption. After a failure, the next batches of the process start a new claim.
func (a *adopter) adopt(ctx context.Context, adoption directory.Adoption) {
	result, err := a.commit(ctx, coordinator.EncodeAdoption(adoption))
	changed := false
	if err == nil {
		changed, err = coordinator.DecodeAdopted(result)
	}
	switch {
	case err != nil:
		a.opts.Logger.Debug("cannot assign an MP server's event stream to its running process; will retry",
			"server", adoption.Stream.Instance, "error", err)
	case changed && adoption.Incarnation != adoption.Stream.Incarnation:
		a.opts.Logger.Warn("accepting cache events from an MP server process that was rejected as stale, "+
			"because it keeps reporting and the other process does not",
			"server", adoption.Stream.Instance,
			"incarnation", adoption.Incarnation,
			"previous_incarnation", adoption.Stream.Incarnation)
	}
}
