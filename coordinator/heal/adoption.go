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
	// minProgressReports is the number of reports (requests with cache events) that an MP server process must send
	// before the leader treats it as the server's running process and accepts its events.
	minProgressReports = 3
	// minProgressTime is the minimum time over which an MP server process must keep sending cache events before the
	// leader treats it as the server's running process and accepts its events.
	minProgressTime = 10 * time.Second
	// minReportSpacing is the minimum time between two batches of cache events that count as separate reports, that is,
	// as separate evidence that an MP server process is running.
	minReportSpacing = time.Second

	// maxReportAge is the maximum difference between an MP server's current time and the send time of a rejected
	// process's newest batch of cache events. Beyond it, the batch is presumed to be delayed, and the process's events
	// stay rejected.
	maxReportAge = 10 * time.Second

	// adoptionCheckInterval is the time between two checks for MP server processes that have sent cache events for long
	// enough to be accepted as their server's running process.
	adoptionCheckInterval = time.Second
	// claimTTL is how long a streamClaim with too little evidence is kept after the latest report of its process. A
	// streamClaim records the reports (requests with cache events) that show an MP server process to be running.
	claimTTL = time.Hour
	// maxClaims limits the MP server processes whose cache events the leader records as evidence that they are running
	// (see streamClaim). At the limit, no evidence is collected for further processes.
	maxClaims = directory.MaxStreams
)

// processID identifies one process of an MP server. A restarted server keeps its instance ID, but has a new
// incarnation.
type processID struct {
	// instance is the ID of the MP server.
	instance string
	// incarnation distinguishes the processes of one MP server. It is the start time of the process by the server's
	// clock.
	incarnation int64
}

// streamClaim records the reports (requests with L1 or L2 cache events) of one MP server process, as evidence that the
// process is running and should own the server's event stream. An event stream is an MP server's numbered sequence of
// batches of cache events. Only the batches of the process that owns the stream are applied.
type streamClaim struct {
	// adoption is the log entry to commit once the process has proven to be running. The entry makes the process the
	// one whose cache events are applied. It holds the state of the server's event stream, and the position and send
	// time of the process's newest batch.
	adoption directory.Adoption
	// reports counts the process's batches of cache events that arrived at least minReportSpacing apart.
	reports int
	// firstSeen and lastSeen are the arrival times, by the leader's clock, of the first and the latest batch of cache
	// events that were counted in reports.
	firstSeen, lastSeen time.Time
	// firstSent is the send time, by the server's clock, of the first recorded batch of cache events, or 0 if unknown.
	firstSent registry.Micros
}

// hasSendRateMismatch reports whether the claim's batches of cache events were sent over less than half, or more than
// twice, the time over which they arrived. Such batches are probably old ones that a relay is delivering late. It
// returns false if a send time is unknown. Each duration is measured on one machine, so clock offsets do not matter.
//
// A claim is the record of one MP server process's reports, kept as evidence that the process is running and should own
// the server's event stream. An event stream is an MP server's numbered sequence of batches of cache events. Only the
// batches of the process that owns the stream are applied.
func (c *streamClaim) hasSendRateMismatch() bool {
	if c.firstSent == 0 || c.adoption.Sent == 0 {
		return false
	}
	sentOver := float64(c.adoption.Sent-c.firstSent) / 1e6
	receivedOver := c.lastSeen.Sub(c.firstSeen).Seconds()
	return sentOver < receivedOver/2 || sentOver > receivedOver*2
}

// adopter assigns each MP server's event stream to the process that is really running. An event stream is an MP
// server's numbered sequence of batches of cache events. Only the batches of the process that owns the stream are
// applied. The stream carries both L1 and L2 events.
//
// The adopter counts the reports (requests with cache events) of each process whose batches are rejected because
// another process owns the stream. It commits a directory.Adoption, the log entry that sets the owner, once the process
// has sent minProgressReports reports over minProgressTime while the owner sent none. In the same way, it confirms an
// owner that is not yet known to have reported since the server registered.
//
// Concurrency: observe and run may be called concurrently.
type adopter struct {
	// Healer provides the options and commits the log entries.
	*Healer
	// streams provides the servers' registrations and the cluster's format level.
	streams streamDirectory

	// mu guards claims and the values in it.
	mu sync.Mutex
	// claims maps an MP server process to the record of its recent batches of cache events, which are the evidence that
	// the process is running and that its events should be accepted.
	claims map[processID]*streamClaim
}

// newAdopter returns an adopter, which assigns each MP server's event stream to the process that is really running. The
// adopter has observed no process yet, and commits nothing until run is called.
//
// An event stream is an MP server's numbered sequence of batches of cache events. Only the batches of the process that
// owns the stream are applied.
func newAdopter(h *Healer) *adopter {
	return &adopter{Healer: h, streams: h.opts.Directory, claims: map[processID]*streamClaim{}}
}

// observe updates the claim of the process that sent b, a batch of L1 or L2 cache events, or creates one. verdict says
// how the directory handled b, and stream is the state of the server's event stream afterwards. Only two kinds of batch
// count: one that was rejected because another process owns the stream, and an applied one whose process is not yet
// known to have reported since the server registered. A claim restarts if the stream has changed, for example because
// another process that owns it has reported.
//
// A claim is the record of one MP server process's reports, kept as evidence that the process is running and should own
// the server's event stream. No claim is created while maxClaims exist, and a repeated batch does not advance a claim.
//
// An event stream is an MP server's numbered sequence of batches of cache events. Only the batches of the process that
// owns the stream are applied.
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

// run checks every adoptionCheckInterval, until ctx ends, for MP server processes that have sent cache events for long
// enough to count as running. For each, it commits an adoption: a log entry that makes the process the owner of the
// server's event stream. It instead discards the process's record if the cluster's format level is below 4, or if the
// newest batch of the process is too old.
//
// An event stream is an MP server's numbered sequence of batches of cache events. Only the batches of the process that
// owns the stream are applied.
func (a *adopter) run(ctx context.Context) {
	for backoff.Sleep(ctx, adoptionCheckInterval) {
		for _, adoption := range a.takeProvenAdoptions() {
			if a.streams.KnowsLevel4() && !a.isNewestBatchTooOld(ctx, adoption) {
				a.adopt(ctx, adoption)
			}
		}
	}
}

// isNewestBatchTooOld requests an MP server's current time with GET /status, and reports whether adoption.Sent differs
// from it by more than maxReportAge. This detects old batches that a relay delivers at their original rate. It returns
// false if the process already owns the stream, if the server cannot be queried, or if either time is unknown.
//
// adoption is the proposed log entry that would make a process the owner of the server's event stream, and
// adoption.Sent is the send time of that process's newest batch. An event stream is an MP server's numbered sequence of
// batches of cache events. Only the batches of the process that owns the stream are applied.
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

// takeProvenAdoptions removes each claim that has at least minProgressReports reports (requests with cache events) over
// at least minProgressTime, and returns the adoptions of those whose batches arrived at about the rate at which they
// were sent. It also removes the other claims if they have had no report for claimTTL.
//
// A claim is the record of one MP server process's reports, kept as evidence that the process is running and should own
// the server's event stream. An adoption is the log entry that makes the process the owner. An event stream is an MP
// server's numbered sequence of batches of cache events. Only the batches of the process that owns the stream are
// applied.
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

// adopt commits a log entry that makes the process in adoption the owner of its MP server's event stream. If the owner
// changes, the index of the server's L1 restarts empty and incomplete, and adopt logs a warning. The entry has no
// effect if the server has re-registered or another owner has reported since adoption was built. adopt does not retry:
// after a failure, the process must prove again with further batches that it is running.
//
// An event stream is an MP server's numbered sequence of batches of cache events. Only the batches of the process that
// owns the stream are applied.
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
