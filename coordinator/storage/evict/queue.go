package evict

import (
	"maps"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/oldest"
)

// The index has no LRU list, so finding the oldest chunks takes a scan. One scan therefore fills a queue for every
// goal, with enough candidates for several rounds. A chunk that is used later just becomes a stale candidate, because
// a use never makes a chunk older.

const (
	// indexBytesPerRow converts the memory of the index to the length of a scan.
	indexBytesPerRow = 64
	// scanRowsPerSecond limits scanning to about a tenth of a core. A scan counts as at least minScanRows.
	scanRowsPerSecond = 4_000_000
	minScanRows       = 50_000
	// queueAgePerRow sets how long a queue is trusted: 200 s with 10 million rows. The next scan then finds the chunks
	// that were pinned or unreachable at their turn, and those that were indexed with an earlier time of use.
	queueAgePerRow = 20 * time.Microsecond
	// maxCandidates is the total length of the queues after a scan, unless that leaves fewer than minCandidates each.
	maxCandidates = 2_000_000
	minCandidates = 256
	// queueTTL is how long a queue is kept without a goal.
	queueTTL = time.Minute
)

// queue holds the oldest chunks that a goal covers.
type queue struct {
	// goal is the latest goal that has needed the queue, at neededAt.
	goal     *goal
	neededAt time.Time

	candidates []oldest.Candidate // oldest first
	returned   []oldest.Candidate // victims that have survived their round, in any order
	// last is the newest candidate that a scan has found. The next scan continues behind it.
	last oldest.Candidate
	// complete is true if the latest scan found all remaining chunks. The goal covered copiesAtScan copies then.
	complete     bool
	copiesAtScan int64
	// startedAt is the time of the scan that began with the oldest chunk, or zero.
	startedAt time.Time
	// skipped counts the candidates since then that could not be deleted.
	skipped int
}

// queues holds the queue of each goal, and the budget for scans.
type queues struct {
	byGoal map[goalID]*queue
	table  *chunks.Table // to which the candidates refer
	rows   int64         // its approximate length
	now    time.Time     // of the current pass
	credit int64         // rows that may be scanned; a scan can make it negative
	added  uint64        // directory.RepairState.Added in the previous pass
}

// beginPass adds to the budget, and discards the queues that are unused or no longer valid.
func (qs *queues) beginPass(table *chunks.Table, repairs directory.RepairState, now time.Time) {
	if table != qs.table {
		*qs = queues{byGoal: map[goalID]*queue{}, table: table, now: now, credit: scanRowsPerSecond}
	}
	earned := int64(min(now.Sub(qs.now), time.Hour).Seconds() * scanRowsPerSecond)
	qs.credit = min(qs.credit+earned, scanRowsPerSecond)
	qs.rows = table.Bytes() / indexBytesPerRow
	qs.now = now
	maps.DeleteFunc(qs.byGoal, func(_ goalID, q *queue) bool { return now.Sub(q.neededAt) > queueTTL })
	if repairs.Added != qs.added { // The keys that a repair has added to a pool may be older than all others.
		qs.added = repairs.Added
		maps.DeleteFunc(qs.byGoal, func(_ goalID, q *queue) bool { return q.goal.pools[repairs.Listing.Pool] > 0 })
	}
}

// prepare brings the queue of a goal up to date, and includes it in the next scans.
func (qs *queues) prepare(g *goal) {
	q := qs.byGoal[g.goalID]
	if q == nil {
		q = &queue{}
		qs.byGoal[g.goalID] = q
	}
	q.goal = g
	q.neededAt = qs.now
	if len(q.returned) > 0 {
		q.candidates = append(q.returned, q.candidates...)
		slices.SortFunc(q.candidates, oldest.Candidate.Compare)
		q.candidates = slices.Compact(q.candidates)
		q.returned = nil
	}
}

// putBack makes a victim a candidate again.
func (qs *queues) putBack(v *victim) {
	if q := qs.byGoal[v.goal.goalID]; q != nil && v.table == qs.table && !v.isProbe {
		q.returned = append(q.returned, v.candidate)
	}
}

func (qs *queues) maxAge() time.Duration { return time.Duration(qs.rows) * queueAgePerRow }

// isOutdated reports whether a queue must be filled from the beginning.
func (qs *queues) isOutdated(q *queue) bool {
	return q.startedAt.IsZero() || qs.now.Sub(q.startedAt) > qs.maxAge()
}

// canGrow reports whether a scan may find further candidates. A new chunk cannot expire before its queue is outdated.
func (q *queue) canGrow() bool {
	if !q.complete {
		return true
	}
	return q.goal.reason != idle && q.goal.copies() != q.copiesAtScan
}

func (qs *queues) mayScan() bool { return qs.credit > 0 }

func (qs *queues) chargeScan() { qs.credit -= max(qs.rows, minScanRows) }

// scan runs the queries on the table. They skip the unserved models.
func (p *planner) scan(queries []*oldest.Query) {
	for _, query := range queries {
		query.SkipModels = p.unserved.models
	}
	p.queues.chargeScan()
	p.queues.table.ScanOldest(queries, p.minute(p.Now()), func() bool { return !p.stopping() })
}

// refill scans the table because one queue is too short. It also fills the others that are outdated or half empty.
func (p *planner) refill(short *queue) {
	qs := &p.queues
	share := max(maxCandidates/len(qs.byGoal), minCandidates)
	var filled []*queue
	var queries []*oldest.Query
	for _, q := range qs.byGoal { // The queries are independent, so their order does not matter.
		// A queue should hold a quarter of its goal's copies, plus room for the candidates that cannot be deleted.
		length := min(int(q.goal.copies()/4)+2*lookahead, share) + q.skipped
		if qs.isOutdated(q) {
			*q = queue{goal: q.goal, neededAt: q.neededAt, startedAt: qs.now}
		} else if q == short {
			length = max(length, 3*len(q.candidates))
		} else if !q.canGrow() || len(q.candidates) > length/2 {
			continue
		}
		query := &oldest.Query{
			Scope: q.goal.scope(), After: q.last, Until: math.MaxInt64, Limit: length - len(q.candidates),
		}
		if q.goal.reason == idle {
			// Include the chunks that will expire before the queue is outdated.
			query.Until = q.goal.lastIdleMinute + int64(qs.maxAge()/time.Minute) + 1
		}
		filled = append(filled, q)
		queries = append(queries, query)
	}
	p.scan(queries)
	for i, q := range filled {
		found, complete := queries[i].Result()
		if len(found) > 0 {
			q.candidates = slices.Concat(q.candidates, found)
			q.last = found[len(found)-1]
		}
		q.complete = complete
		q.copiesAtScan = q.goal.copies()
	}
}

// copies returns the number of copies that the goal covers.
func (g *goal) copies() (sum int64) {
	for _, copies := range g.pools {
		sum += copies
	}
	return sum
}

// scope returns the copies that the goal covers, and their order.
func (g *goal) scope() oldest.Scope { return g.scopeIn(g.pool) }

// scopeIn is like scope, but for one pool. The zero Pool, which a quota has, stands for all of them.
func (g *goal) scopeIn(pool directory.Pool) oldest.Scope {
	return oldest.Scope{
		HasSalt: g.reason == overQuota, Salt: g.salt,
		HasPool: pool != directory.Pool{}, Instance: pool.Instance, Backend: pool.Backend,
		ByMinute: g.reason == idle,
	}
}
