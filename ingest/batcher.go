package ingest

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
)

// maxMaxBatch leaves room in an entry for the record that fills the batch. Most records
// take a few KiB; one that does not fit begins the next batch.
const maxMaxBatch = fsm.MaxEntry - 64<<10

// Reasons why a record was not accepted.
var (
	errQueueFull = errors.New("the queue for the replicated log is full")
	errClosed    = errors.New("this replica is shutting down")
	errTooLarge  = errors.New("does not fit into a log entry")
)

// outcome is what became of a record.
type outcome struct {
	// Err is why the record was not applied, and never will be.
	Err error
	// Duplicate means that an earlier attempt was applied and its answer lost; Result is
	// empty.
	Duplicate bool
	Result    fsm.RecordResult
}

// batcher collects records into batches and puts the batches into the log: in order, each
// exactly once, one at a time (I1, I2). The log may be this replica's own or the leader's,
// and the leader may change between two attempts. The bytes, the session and the number
// stay the same, so the result does too.
//
// A batch is proposed as soon as the previous one is acknowledged, with everything that has
// arrived since. So an idle system proposes immediately, and in a busy one the batches grow
// with the latency of the log.
//
// Concurrency: add, barrier, close and figures may be called from any goroutine, run from
// one.
type batcher struct {
	opts  Options
	stats *counters

	mu      sync.Mutex
	changed sync.Cond  // on mu: there is work or space, or the end has come
	records *fsm.Batch // the records of open
	open    *batch     // collects records; may be empty
	sealed  []*batch   // full, oldest first; once it has begun, the first one is being proposed
	acked   uint64     // index of the batch acknowledged last
	bytes   int        // total weight of sealed, and of all waiters that are not told yet
	number  uint64     // number of the batch sealed last
	closed  bool
	telling sync.WaitGroup
}

// batch is a batch of records, with what ingest has to remember about each record.
type batch struct {
	number uint64
	entry  []byte // set when it is sealed
	ops    []int  // operations per record
	// waiters are notified when the batch is acknowledged.
	waiters []waiter
	began   time.Time // when its first attempt started

	// What became of it, for finish and tell.
	err    error
	index  uint64 // its position in the log; for a duplicate, the position of the repeat
	result fsm.BatchResult
}

type waiter struct {
	record int // -1: the whole batch
	tell   func(outcome)
}

// waiterBytes is the approximate memory held by a waiter: the struct, its function and the
// message that it will answer. A registration, of 20 bytes in the log, has one.
const waiterBytes = 256

// weight is how much of the queue a batch of this encoded size takes, without its waiters.
func (b *batch) weight(encoded int) int { return encoded + 8*len(b.ops) }

func newBatcher(o Options, stats *counters) *batcher {
	q := &batcher{opts: o, stats: stats, records: fsm.NewBatch(o.Session), open: &batch{}}
	q.changed.L = &q.mu
	return q
}

// add appends the record that put creates. ops is its number of operations. If tell is not
// nil and add returns no error, tell is called once with the outcome, from another
// goroutine; it must not block.
//
// When the queue is full, add blocks for an event. Requests and registrations have a
// reserve; when that is used up too, add returns errQueueFull.
func (q *batcher) add(as claim, ops int, put func(*fsm.Batch) int, tell func(outcome)) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if as == asEvent && q.full(as) && !q.closed {
		q.stats.count(func(n *Stats) { n.Blocked++ })
		for q.full(as) && !q.closed {
			q.changed.Wait()
		}
	}
	switch {
	case q.closed:
		return errClosed
	case q.full(as):
		return errQueueFull
	}
	record := put(q.records)
	if record < 0 && q.records.Records() > 0 {
		q.seal()
		record = put(q.records)
	}
	if record < 0 {
		return errTooLarge
	}
	q.open.ops = append(q.open.ops, ops)
	if tell != nil {
		q.open.waiters = append(q.open.waiters, waiter{record, tell})
		q.bytes += waiterBytes
	}
	if q.records.Len() >= q.opts.MaxBatch {
		q.seal()
	}
	q.changed.Broadcast()
	return nil
}

// barrier calls tell when everything accepted so far is in the log and, unless that takes
// too long, applied by this replica. If the queue is full, it calls tell immediately,
// because nothing more may wait.
func (q *batcher) barrier(tell func(outcome)) {
	q.mu.Lock()
	defer q.mu.Unlock()
	w := waiter{-1, tell}
	switch n := len(q.sealed); {
	case q.full(asRequest), q.closed && n == 0 && q.records.Records() == 0:
		tell(outcome{})
		return
	case q.records.Records() > 0:
		q.open.waiters = append(q.open.waiters, w)
	case n > 0:
		q.sealed[n-1].waiters = append(q.sealed[n-1].waiters, w)
	default: // everything is acknowledged
		empty := &batch{waiters: []waiter{w}, index: q.acked}
		q.telling.Go(func() { q.tell(empty) })
	}
	q.bytes += waiterBytes
}

// close rejects further records and wakes goroutines that are blocked in add. run returns
// when the queue is empty, or when its context ends.
func (q *batcher) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
	q.changed.Broadcast()
}

// queued is the total weight of what is accepted and not yet acknowledged. The caller holds
// mu.
func (q *batcher) queued() int {
	n := q.bytes
	if q.records.Records() > 0 {
		n += q.open.weight(q.records.Len())
	}
	return n
}

// claim says how much of the queue a record may use.
type claim uint8

const (
	asEvent        claim = iota // up to maxQueue
	asRequest                   // 1/16 more: the sender will ask again
	asRegistration              // and, on top of that, space for maxPending registrations
)

// registrationBytes is the approximate weight of a registration.
const registrationBytes = waiterBytes + 128

// full reports whether there is no room for such a record. The caller holds mu.
func (q *batcher) full(as claim) bool {
	bound := q.opts.MaxQueue
	if as >= asRequest {
		bound += q.opts.MaxQueue / 16
	}
	if as >= asRegistration {
		bound += q.opts.MaxPending * registrationBytes
	}
	return q.queued() >= bound
}

// figures returns what Stats shows about the queue; waiting is the time since the first attempt to propose a batch.
func (q *batcher) figures() (bytes, outstanding int, waiting time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.sealed) > 0 && !q.sealed[0].began.IsZero() {
		outstanding, waiting = 1, time.Since(q.sealed[0].began)
	}
	return q.queued(), outstanding, waiting
}

// seal numbers and encodes the open batch, so that a waiting batch takes no more memory
// than it counts for, and opens another. The caller holds mu.
func (q *batcher) seal() {
	b := q.open
	q.number++
	b.number, b.entry = q.number, q.records.Encode(q.number, micros(q.opts.Now()))
	q.bytes += b.weight(len(b.entry))
	q.sealed = append(q.sealed, b)
	q.records.Reset()
	q.open = &batch{}
}

// run proposes batches until the batcher is closed and empty, or ctx ends; then it notifies
// the waiters of the remaining batches that these were given up. It runs on a goroutine of
// the server.
func (q *batcher) run(ctx context.Context) {
	stop := context.AfterFunc(ctx, q.close)
	defer stop()
	for b := q.take(); b != nil; b = q.take() {
		q.commit(ctx, b)
		q.finish(b)
		if errors.Is(b.err, cluster.ErrStopped) {
			q.awaitClose() // the queue fills, and the rest stays with the workers
		}
	}
	q.telling.Wait()
}

// awaitClose waits until close has been called.
func (q *batcher) awaitClose() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for !q.closed {
		q.changed.Wait()
	}
}

// take waits for a batch to propose, and returns the oldest. It returns nil when there will be no more.
func (q *batcher) take() *batch {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.sealed) == 0 && q.records.Records() == 0 {
		if q.closed {
			return nil
		}
		q.changed.Wait()
	}
	if len(q.sealed) == 0 {
		q.seal()
	}
	q.sealed[0].began = time.Now()
	return q.sealed[0]
}

// commit has one batch applied, again and again with the same bytes until its outcome is known.
func (q *batcher) commit(ctx context.Context, b *batch) {
	term, forwarded, failures := q.opts.Leader.Term(), false, 0
	applied, err := cluster.Commit(ctx, func(ctx context.Context) (cluster.Applied, error) {
		forwarded = !q.opts.Leader.IsLeader()
		ctx, cancel := context.WithTimeout(ctx, q.opts.ProposeTimeout)
		defer cancel()
		return q.opts.Log.Propose(ctx, b.entry)
	}, func(err error) {
		q.stats.count(func(n *Stats) { n.Retries[retryCause(err)]++ })
		if failures++; failures%64 == 1 {
			q.opts.Logger.Warn("cannot commit a batch of worker events; will retry", "batch", b.number,
				"attempt", failures, "bytes", len(b.entry), "error", err)
		}
	})
	if ctx.Err() != nil && err != nil {
		err = errClosed
	}
	if err != nil {
		b.err = err
		return
	}
	q.stats.committed(len(b.entry), time.Since(b.began), forwarded)
	if q.opts.Leader.Term() != term {
		q.stats.count(func(n *Stats) { n.LeaderChanges++ })
	}
	if failures > 0 {
		q.opts.Logger.Info("batch of worker events committed after retries", "batch", b.number, "attempts", failures+1,
			"bytes", len(b.entry), "index", applied.Index, "took", time.Since(b.began))
	}
	b.applied(applied)
}

// applied notes the state machine's result for the batch.
func (b *batch) applied(a cluster.Applied) {
	switch r := a.Result.(type) {
	case fsm.BatchResult:
		b.index, b.result = a.Index, r
	case error:
		b.err = r
	default:
		b.err = fmt.Errorf("bug: committing a batch returned %T", r)
	}
}

// finish updates the statistics for a batch, removes it from the queue and hands its
// waiters over for notification.
func (q *batcher) finish(b *batch) {
	switch {
	case b.err != nil:
		lost := 0
		for _, n := range b.ops {
			lost += n
		}
		q.stats.count(func(n *Stats) {
			n.LostRecords += uint64(len(b.ops))
			n.LostOperations += uint64(lost)
		})
		if errors.Is(b.err, errClosed) || errors.Is(b.err, cluster.ErrStopped) || errors.Is(b.err, context.Canceled) {
			q.opts.Logger.Debug("dropped an uncommitted batch of worker events during shutdown",
				"records", len(b.ops), "operations", lost)
		} else {
			q.opts.Logger.Error("batch of worker events lost; the index is incomplete until the affected workers "+
				"resend their cache keys",
				"batch", b.number, "records", len(b.ops), "operations", lost, "error", b.err)
		}
	case b.result.Duplicate:
		q.stats.count(func(n *Stats) { n.Duplicates++ })
	default:
		q.stats.count(func(n *Stats) {
			for i, r := range b.result.Records[:min(len(b.result.Records), len(b.ops))] {
				n.applied(b.ops[i], r)
			}
		})
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	q.sealed[0] = nil
	q.sealed = q.sealed[1:]
	q.acked = max(q.acked, b.index)
	q.bytes -= b.weight(len(b.entry))
	b.entry, b.ops = nil, nil // which no longer count, while tell may keep the batch for a while
	if len(b.waiters) > 0 {
		q.telling.Go(func() { q.tell(b) })
	}
	q.changed.Broadcast()
}

// localWait limits how long an acknowledged batch waits for this replica to apply it before
// its waiters are told: a worker may follow up an answer immediately with a request to
// this replica. A follower learns of a commit 5 to 10 ms after the leader's answer.
const localWait = 250 * time.Millisecond

// tell tells waiters the outcome of their batch, on a goroutine that run waits for. Their weight stays in
// the queue until then.
func (q *batcher) tell(b *batch) {
	ctx, cancel := context.WithTimeout(context.Background(), localWait)
	defer cancel()
	_ = q.opts.State.WaitApplied(ctx, b.index) // they are told in any case
	for _, w := range b.waiters {
		o := outcome{Err: b.err, Duplicate: b.result.Duplicate}
		if w.record >= 0 && w.record < len(b.result.Records) {
			o.Result = b.result.Records[w.record]
		}
		w.tell(o)
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.bytes -= waiterBytes * len(b.waiters)
	q.changed.Broadcast()
}
