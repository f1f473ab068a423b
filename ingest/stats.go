package ingest

import (
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
)

// Reasons for a bad frame in addition to those of lmcache.Reasons.
const (
	reasonLayout  lmcache.Reason = "layout"   // a request without a delimiter before its payload
	reasonTooLong lmcache.Reason = "too_long" // a name or a batch that no log entry can hold
)

// BadReasons returns every reason under which a bad frame is counted: the closed label set
// of the metric.
func BadReasons() []lmcache.Reason { return append(lmcache.Reasons(), reasonLayout, reasonTooLong) }

// BadFrame describes a frame that could not be decoded.
type BadFrame struct {
	At     time.Time // by this machine's clock
	From   string    // the sender's network address
	Socket string    // name of the receiving socket
	Reason lmcache.Reason
}

// Rejection is the reason why a well-formed message was not accepted.
type Rejection string

const (
	RejectedOrchestrator Rejection = "orchestrator"  // a command for the controller itself on a worker's socket
	RejectedWrongSocket  Rejection = "wrong_socket"  // a message that this socket does not accept
	RejectedQueueFull    Rejection = "queue_full"    // no room in the queue for the log
	RejectedShuttingDown Rejection = "shutting_down" // arrived after Serve's context had ended
)

// Rejections returns every Rejection.
func Rejections() []Rejection {
	return []Rejection{RejectedOrchestrator, RejectedWrongSocket, RejectedQueueFull, RejectedShuttingDown}
}

// RetryCause is the reason why a batch had to be proposed again.
type RetryCause string

const (
	RetryNoLeader  RetryCause = "no_leader"       // there is no leader
	RetryNotLeader RetryCause = "not_leader"      // the replica that was asked is not the leader
	RetryUnknown   RetryCause = "unknown_outcome" // the answer or the leader was lost
	RetryBusy      RetryCause = "busy"            // the leader's log accepted no more entries
	RetryOther     RetryCause = "other"
)

// RetryCauses returns every RetryCause.
func RetryCauses() []RetryCause {
	return []RetryCause{RetryNoLeader, RetryNotLeader, RetryUnknown, RetryBusy, RetryOther}
}

func retryCause(err error) RetryCause {
	switch {
	case errors.Is(err, cluster.ErrUnknownOutcome):
		return RetryUnknown
	case errors.Is(err, cluster.ErrNoLeader):
		return RetryNoLeader
	case errors.Is(err, cluster.ErrNotLeader):
		return RetryNotLeader
	case errors.Is(err, cluster.ErrBusy):
		return RetryBusy
	}
	return RetryOther
}

// SocketStats are the statistics of one kind of socket. LMCache has one set of gauges for
// its reply socket, which corresponds to Reply and Heartbeat together.
type SocketStats struct {
	Messages uint64 // PULL: message parts; ROUTER: requests
	Active   int    // being handled; ROUTER: received and not yet answered
	Pending  bool   // whether more was waiting in the socket at the last read
}

// Stats are the statistics of a Server since it was created. Counters only grow.
type Stats struct {
	Pull      SocketStats
	Reply     SocketStats
	Heartbeat SocketStats

	Admits, Evicts uint64                    // received from workers
	BadFrames      map[lmcache.Reason]uint64 // has every reason, even if it never occurred
	LastBadFrame   BadFrame                  // the zero value if there has been none
	Rejected       map[Rejection]uint64

	P2PHits, P2PMisses uint64 // P2P lookups that named a peer, and that named none

	BatchBytes        histogram.Snapshot    // sizes of the acknowledged batches
	CommitSeconds     histogram.Snapshot    // their times from the first attempt to the acknowledgement
	ForwardSeconds    histogram.Snapshot    // the same, for batches that another replica put into the log
	Retries           map[RetryCause]uint64 // attempts that failed and were repeated; has every cause
	LeaderChanges     uint64                // batches acknowledged in a later term than that of their first attempt
	Duplicates        uint64                // batches of which an earlier attempt had been applied
	LostRecords       uint64                // accepted and then given up
	LostOperations    uint64
	Gaps              uint64 // gaps in sequence numbers, in batches from this replica
	UnknownRecords    uint64 // records from unregistered workers: dropped
	UnknownOperations uint64 // the operations in them
	RejectedRecords   uint64 // records from known workers that the registry refused because of its limits
	LateOperations    uint64 // overtaken by what the worker sent to another replica: not applied

	QueueBytes    int // accepted and not yet acknowledged
	QueueMaxBytes int
	Outstanding   int           // batches being proposed: 0 or 1
	Waiting       time.Duration // time since the first attempt to propose that batch
	Blocked       uint64        // how often a PULL socket was blocked by a full queue

	PendingMax         int    // limit of unanswered requests per socket
	LateResponses      uint64 // requests answered without the log or a peer's port, because it took too long
	UndeliveredReplies uint64 // the worker was gone or did not read them
	SyncsRequested     uint64 // full_sync commands sent
	SyncsNotStarted    uint64 // workers that were asked and did not start within slotTTL; only on the leader
	SlotsUnanswered    uint64 // requests for a sync slot that the leader did not answer

	// Reports to the leader about workers heard from. LastSeenSent and LastSeenTaken count
	// workers, LastSeenLate counts requests.
	LastSeenSent  uint64 // acknowledged by the leader
	LastSeenTaken uint64 // received from other replicas while this one led
	LastSeenLate  uint64 // not acknowledged: kept for the next report

	// ExpiredWorkers counts the workers that this replica expired while it was the leader.
	ExpiredWorkers uint64
}

// counters are the live values behind Stats.
type counters struct {
	batchBytes, commitSeconds, forwardSeconds *histogram.Histogram

	mu  sync.Mutex
	all Stats // all other counters; excludes the queue's state
}

func newCounters() *counters {
	// From one fsync on a fast disk to a minute without a leader.
	commits := []float64{.0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60}
	return &counters{
		// From a single registration, over the default limit of a batch, to the largest
		// entry.
		batchBytes:    histogram.New(64, 256, 1<<10, 4<<10, 16<<10, 64<<10, 128<<10, 256<<10, fsm.MaxEntry),
		commitSeconds: histogram.New(commits...), forwardSeconds: histogram.New(commits...),
		all: Stats{BadFrames: zeroCounts(BadReasons()), Rejected: zeroCounts(Rejections()),
			Retries: zeroCounts(RetryCauses())},
	}
}

// zeroCounts returns a map with a zero count for every reason.
func zeroCounts[Reason comparable](reasons []Reason) map[Reason]uint64 {
	counts := make(map[Reason]uint64, len(reasons))
	for _, r := range reasons {
		counts[r] = 0
	}
	return counts
}

// get returns a copy of the counters.
func (c *counters) get() (n Stats) {
	c.count(func(all *Stats) {
		n = *all
		n.BadFrames = maps.Clone(n.BadFrames)
		n.Rejected = maps.Clone(n.Rejected)
		n.Retries = maps.Clone(n.Retries)
	})
	return n
}

// count calls update with the counters locked. It is safe for concurrent use.
func (c *counters) count(update func(n *Stats)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	update(&c.all)
}

func (c *counters) committed(bytes int, took time.Duration, forwarded bool) {
	c.batchBytes.Observe(float64(bytes))
	c.commitSeconds.Observe(took.Seconds())
	if forwarded {
		c.forwardSeconds.Observe(took.Seconds())
	}
}

// countApplied counts the outcome of a record with ops operations.
func (n *Stats) countApplied(ops int, r fsm.RecordResult) {
	if r.Ops.Gap {
		n.Gaps++
	}
	if r.Ops.Unknown {
		n.UnknownRecords++
		n.UnknownOperations += uint64(ops)
	}
	n.LateOperations += uint64(r.Ops.Late)
	if r.Ops.Rejected != "" || r.Register.Rejected != "" {
		n.RejectedRecords++
	}
}

// Stats returns the current statistics. It is cheap, and may be called from any goroutine
// at any time after New.
func (s *Server) Stats() Stats {
	c := s.stats
	n := c.get()
	n.BatchBytes = c.batchBytes.Snapshot()
	n.CommitSeconds = c.commitSeconds.Snapshot()
	n.ForwardSeconds = c.forwardSeconds.Snapshot()
	n.QueueBytes, n.Outstanding, n.Waiting = s.queue.queueStats()
	n.QueueMaxBytes = s.opts.MaxQueue
	n.PendingMax = s.opts.MaxPending
	return n
}

// CountExpired adds to Stats.ExpiredWorkers. It is the Expired callback of LivenessOptions.
func (s *Server) CountExpired(workers int) {
	s.stats.count(func(n *Stats) { n.ExpiredWorkers += uint64(workers) })
}
