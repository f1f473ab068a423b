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
	// minProgressReports is the number of reports that a process must send before it counts as running.
	minProgressReports = 3
	// minProgressTime is the minimum time between the first and the latest of the reports that prove a process to be
	// running.
	minProgressTime = 10 * time.Second
	// minReportSpacing is the minimum time between two batches that count as separate reports.
	minReportSpacing = time.Second

	// maxReportAge is the maximum age, by the server's clock, of the newest batch of a rejected process that is to be
	// given the event stream.
	maxReportAge = 10 * time.Second

	// adoptionCheckInterval is the time between two checks for claims that prove a process to be running.
	adoptionCheckInterval = time.Second
	// claimTTL is how long an unproven claim is kept after the latest report of its process.
	claimTTL = time.Hour
	// maxClaims limits the claims in memory. At the limit, the batches of further processes are ignored.
	maxClaims = directory.MaxStreams
)

// processID identifies one process of an MP server.
type processID struct {
	// instance is the ID of the MP server.
	instance string
	// incarnation is the start time of the process by the server's clock.
	incarnation int64
}

// streamClaim records the reports of one MP server process, as evidence that this process is the one that is running
// and should own the server's event stream. The owner is the only process whose batches are applied.
type streamClaim struct {
	// adoption is the entry to commit if the claim is proven. It describes the stream and the newest batch of the
	// process.
	adoption directory.Adoption
	// reports counts the batches of the process that arrived at least minReportSpacing apart.
	reports int
	// firstSeen and lastSeen are the times of the first and the latest report, by the leader's clock.
	firstSeen, lastSeen time.Time
	// firstSent is the time of the first report by the server's clock, or 0 if unknown.
	firstSent registry.Micros
}

// hasSendRateMismatch reports whether the claim's batches were sent over less than half, or more than twice, the time
// over which they arrived. Such batches are probably old ones that a relay is delivering late. It returns false if a
// send time is unknown. Each duration is measured on one machine, so clock offsets do not matter.
//
// A claim is the record of one MP server process's reports, kept as evidence that the process is running and should own
// the server's event stream.
func (c *streamClaim) hasSendRateMismatch() bool {
	if c.firstSent == 0 || c.adoption.Sent == 0 {
		return false
	}
	sentOver := float64(c.adoption.Sent-c.firstSent) / 1e6
	receivedOver := c.lastSeen.Sub(c.firstSeen).Seconds()
	return sentOver < receivedOver/2 || sentOver > receivedOver*2
}

// adopter assigns each MP server's event stream to the process that is really running. It counts the reports of each
// process whose batches are rejected as stale, and commits a directory.Adoption once the process has kept reporting for
// minProgressTime. It also confirms, in the same way, a stream's owner that is not yet known to have reported since the
// server registered.
//
// Concurrency: observe and run may be called concurrently.
type adopter struct {
	// Healer provides the options and commits the log entries.
	*Healer
	// streams provides the servers' registrations and the cluster's format level.
	streams streamDirectory

	// mu guards claims and the values in it.
	mu sync.Mutex
	// claims maps each watched process to the record of its reports.
	claims map[processID]*streamClaim
}

// newAdopter returns an adopter, which assigns each MP server's event stream to the process that is really running. The
// adopter has observed no process yet, and commits nothing until run is called.
func newAdopter(h *Healer) *adopter {
	return &adopter{Healer: h, streams: h.opts.Directory, claims: map[processID]*streamClaim{}}
}

// observe updates the claim of the process that sent b, or creates one. verdict says how the directory handled b, and
// stream is the state of the server's event stream afterwards. Only two kinds of batch count: one that was rejected
// because another process owns the stream, and an applied one whose process is not yet known to have reported since the
// server registered. A claim restarts if the stream has changed, for example because another process that owns it has
// reported.
//
// A claim is the record of one MP server process's reports, kept as evidence that the process is running and should own
// the server's event stream. No claim is created while maxClaims exist, and a repeated batch does not advance a claim.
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
	c.adoption = directory.Adoption{
		Stream: stream.StreamRef, Incarnation: b.Incarnation, Next: b.NextPosition(), Sent: b.Sent,
	}
}

// run checks every adoptionCheckInterval, until ctx ends, for MP server processes that have reported for long enough to
// count as running. For each, it commits an adoption: a log entry that makes the process the owner of the server's
// event stream. It instead discards the process's record if the cluster's format level is below 4, or if the newest
// batch of the process is too old.
func (a *adopter) run(ctx context.Context) {
	for backoff.Sleep(ctx, adoptionCheckInterval) {
		for _, adoption := range a.takeProvenAdoptions() {
			if a.streams.KnowsLevel4() && !a.isNewestBatchTooOld(ctx, adoption) {
				a.adopt(ctx, adoption)
			}
		}
	}
}

// isNewestBatchTooOld requests the server's current time, and reports whether the send time of the rejected process's
// newest batch differs from it by more than maxReportAge. This detects old batches that a relay delivers at their
// original rate. It returns false if the process already owns the stream, if the server cannot be queried, or if either
// time is unknown.
func (a *adopter) isNewestBatchTooOld(ctx context.Context, adoption directory.Adoption) bool {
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

// takeProvenAdoptions removes each claim that has at least minProgressReports reports over at least minProgressTime,
// and returns the adoptions of those whose batches arrived at about the rate at which they were sent. It also removes
// the other claims if they have had no report for claimTTL.
//
// A claim is the record of one MP server process's reports, kept as evidence that the process is running and should own
// the server's event stream. An adoption is the log entry that makes the process the owner.
func (a *adopter) takeProvenAdoptions() (proven []directory.Adoption) {
	a.mu.Lock()
	defer a.mu.Unlock()
	maps.DeleteFunc(a.claims, func(_ processID, c *streamClaim) bool {
		if c.reports < minProgressReports || c.lastSeen.Sub(c.firstSeen) < minProgressTime {
			return time.Since(c.lastSeen) > claimTTL
		}
		if !c.hasSendRateMismatch() {
			proven = append(proven, c.adoption)
		}
		return true
	})
	return proven
}

// adopt commits an entry that assigns a server's event stream to the process in adoption, so that only that process's
// cache events are applied. It logs a warning if the owner changed. It does not retry: after a failure, the process
// must prove again with further batches that it is running.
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
