package repair

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// A delayed report of an exited process can take over a server's event stream, so that the batches of the running
// process are rejected as stale. Only progress distinguishes the two processes: the running process keeps sending new
// batches. This file detects that progress and commits a directory.Adoption.

const (
	// minProgressReports and minProgressTime are how much a process must report to prove that it is running.
	minProgressReports = 3
	minProgressTime    = 10 * time.Second
	// minReportSpacing is the least time between two batches that count as separate reports.
	minReportSpacing = time.Second

	// maxReportDelay is the delay above which a batch is presumed to come from a backlog. It is generous, because a
	// running process whose reports are a little late must get its stream back too.
	maxReportDelay = 10 * time.Second

	adoptionCheckInterval = time.Second
	// claimTTL is how long an unproven claim is kept after its latest report.
	claimTTL  = time.Hour
	maxClaims = directory.MaxStreams
)

// processID identifies one process of an MP server.
type processID struct {
	instance    string
	incarnation int64
}

// streamClaim is the evidence that a process is running and should own its server's event stream.
type streamClaim struct {
	// adoption is the entry to commit once the claim is proven. It describes the process's newest batch.
	adoption directory.Adoption
	// newestArrived is when that batch arrived.
	newestArrived time.Time
	reports       int
	// firstSeen and lastSeen are the leader's times of the first and the latest counted report.
	firstSeen, lastSeen time.Time
	// firstSent is the send time of the first batch by the server's clock, or 0 if unknown.
	firstSent registry.Micros
}

// hasSendRateMismatch reports whether the batches were sent over less than half, or more than twice, the time over
// which they arrived. They are then probably the backlog of a relay. Each duration is measured on one machine.
func (c *streamClaim) hasSendRateMismatch() bool {
	if c.firstSent == 0 || c.adoption.Sent == 0 {
		return false
	}
	sentOver := float64(c.adoption.Sent-c.firstSent) / 1e6
	receivedOver := c.lastSeen.Sub(c.firstSeen).Seconds()
	return sentOver < receivedOver/2 || sentOver > receivedOver*2
}

// adopter assigns each event stream to the process that keeps reporting while the owner is silent. In the same way, it
// confirms an owner that is not known to have reported since the server registered.
//
// Concurrency: observe and run may be called concurrently.
type adopter struct {
	*Repairer

	// mu guards claims and the values in it.
	mu     sync.Mutex
	claims map[processID]*streamClaim
}

// observe advances the claim of the process that sent a batch, if that is a rejected process or an unconfirmed owner. A
// claim restarts when the stream changes, for example because its owner has reported.
func (a *adopter) observe(b *directory.Batch, verdict directory.Verdict, stream directory.StreamState) {
	rejected := verdict == directory.Stale && b.Incarnation != stream.Incarnation
	unconfirmed := verdict == directory.Applied && stream.AwaitsReport
	if !rejected && !unconfirmed {
		return
	}
	if unconfirmed {
		stream.Next = directory.StreamPosition{} // The owner's own progress must not restart its claim.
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
		c = &streamClaim{reports: 1, firstSeen: now, lastSeen: now, firstSent: b.Sent}
		a.claims[id] = c
	case b.Seq < c.adoption.Next.Seq:
		return // A repeated batch is no progress.
	case now.Sub(c.lastSeen) >= minReportSpacing:
		c.reports++
		c.lastSeen = now
	}
	c.newestArrived = now
	c.adoption = directory.Adoption{
		Stream: stream.StreamRef, Incarnation: b.Incarnation, Next: b.NextPosition(), Sent: b.Sent,
	}
}

// run commits the proven adoptions until ctx ends.
func (a *adopter) run(ctx context.Context) {
	for backoff.Sleep(ctx, adoptionCheckInterval) {
		for _, c := range a.takeProvenClaims() {
			if !a.isBacklog(ctx, c) {
				a.adopt(ctx, c.adoption)
			}
		}
	}
}

// isBacklog reports whether the newest batch of a rejected process was delayed, by the server's own clock. This detects
// a backlog that a relay delivers at its original rate. It returns false if the server does not reveal its time.
func (a *adopter) isBacklog(ctx context.Context, c *streamClaim) bool {
	adoption := c.adoption
	server, registered := a.opts.Directory.Server(adoption.Stream.Instance)
	ownsStream := adoption.Incarnation == adoption.Stream.Incarnation
	if ownsStream || adoption.Sent == 0 || a.opts.L1Servers == nil || !registered || server.Unverified() {
		return false
	}
	requested := time.Now()
	status, err := a.opts.L1Servers.CountL1(ctx, server)
	if err != nil {
		return false
	}
	var stream evidence.Tracker
	stream.Reported(evidence.Report{Sent: adoption.Sent, Arrived: c.newestArrived})
	stream.Sampled(evidence.Sample{Requested: requested, Received: time.Now(), ServerTime: status.ServerTime})
	return stream.Delay() > maxReportDelay
}

// takeProvenClaims removes the claims that are decided or have expired, and returns the proven ones.
func (a *adopter) takeProvenClaims() (proven []*streamClaim) {
	a.mu.Lock()
	defer a.mu.Unlock()
	maps.DeleteFunc(a.claims, func(_ processID, c *streamClaim) bool {
		if c.reports < minProgressReports || c.lastSeen.Sub(c.firstSeen) < minProgressTime {
			return time.Since(c.lastSeen) > claimTTL
		}
		if !c.hasSendRateMismatch() {
			proven = append(proven, c)
		}
		return true
	})
	return proven
}

// adopt commits an adoption. If the owner changes, the index of the server's L1 restarts empty and incomplete. After a
// failure, the process must prove itself again.
func (a *adopter) adopt(ctx context.Context, adoption directory.Adoption) {
	result, err := a.commit(ctx, mpfsm.EncodeAdoption(adoption))
	changed := false
	if err == nil {
		changed, err = mpfsm.DecodeAdopted(result)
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
