package prefixstore

import (
	"cmp"
	"context"
	"iter"
	"math"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// minCollectInterval is the shortest pause between two collection cycles.
	minCollectInterval = 10 * time.Second
	// maxCollectInterval is the longest pause between two collection cycles.
	maxCollectInterval = 2 * time.Minute
	// collectDutyCycle is the ratio of the pause after a collection cycle to the cycle's duration. Unless
	// maxCollectInterval applies, garbage collection therefore uses at most 1/collectDutyCycle of a core.
	collectDutyCycle = 30
	// coverageDutyCycle is the same ratio for counting the coverage, which a large store skips after some cycles.
	coverageDutyCycle = 200

	// searchSlice is the timeout for each call that searchLoop makes to ResolveOrphans.
	searchSlice = 2 * time.Second
	// minSearchInterval is the shortest pause between two calls to ResolveOrphans.
	minSearchInterval = 100 * time.Millisecond

	// minFetchInterval is the initial backoff between calls to Fetch, and the interval at which fetchLoop polls.
	minFetchInterval = 2 * time.Second
	// maxFetchInterval is the maximum backoff between calls to Fetch.
	maxFetchInterval = 2 * time.Minute

	// maxInlineCoverageChunks is the largest number of cached chunks for which RecentCoverage counts during the call.
	maxInlineCoverageChunks = 2048
	// minUnattendedGrowthBytes is the minimum growth of the live token IDs between two cycles of CollectIfUnattended.
	minUnattendedGrowthBytes = 16 << 20
)

// Source lists the chunks that are in use. *directory.Directory implements Source. The iterators may reuse the memory
// of a hash, so a caller must copy a hash to keep it.
type Source interface {
	// ChunksInUse yields the hashes of the chunks that are cached or pinned. That includes the chunks of servers that
	// have stopped sending heartbeats but are still in the directory.
	ChunksInUse() iter.Seq[[]byte]
	// CachedChunks yields the hashes of the chunks that lookups find.
	CachedChunks() iter.Seq[[]byte]
}

// ServeOptions configure Serve. Source is required.
type ServeOptions struct {
	// Source lists the chunks that garbage collection must keep and that Fetch must complete.
	Source Source
	// Peers returns the other replicas, from which missing content is fetched. nil disables fetching.
	Peers func() []Peer
	// Logger receives changes of the store's Condition and the results of fetches. nil discards them.
	Logger hclog.Logger
}

// maintenance holds the state that Serve shares with CollectIfUnattended and RecentCoverage.
type maintenance struct {
	// mu guards the other fields. It is acquired before the mutexes of Store.
	mu sync.Mutex
	// serveStarted is true once Serve has been called, which disables CollectIfUnattended.
	serveStarted bool
	// options are those of Serve, for FetchMissing.
	options ServeOptions
	// collectAtLiveBytes is the size of the live token IDs at which CollectIfUnattended runs its next cycle.
	collectAtLiveBytes int64
	// coverage is the result of the last complete count of the cached chunks.
	coverage Coverage
	// tooLargeToCount is true if the last count found more than maxInlineCoverageChunks cached chunks, so that
	// RecentCoverage must not count them itself.
	tooLargeToCount bool
}

// Serve collects garbage, searches for unknown parents, builds the fragment index, and fetches and learns missing
// content until ctx ends.
func (s *Store) Serve(ctx context.Context, o ServeOptions) error {
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	s.maintenance.mu.Lock()
	s.maintenance.serveStarted = true
	s.maintenance.options = o
	s.maintenance.mu.Unlock()
	var loops sync.WaitGroup
	loops.Go(func() { s.collectLoop(ctx, &o) })
	loops.Go(func() { s.searchLoop(ctx) })
	loops.Go(func() { s.fragmentLoop(ctx) })
	if !s.opts.Discard {
		loops.Go(func() { s.learnLoop(ctx) })
	}
	if o.Peers != nil && !s.opts.Discard {
		loops.Go(func() { s.fetchLoop(ctx, &o) })
	}
	loops.Wait()
	return nil
}

// collectLoop runs collection cycles until ctx ends. After a cycle, it updates the coverage if that is due, and
// logs any change of the store's Condition.
func (s *Store) collectLoop(ctx context.Context, o *ServeOptions) {
	logged := Healthy
	var nextCount time.Time
	for interval := minCollectInterval; backoff.Sleep(ctx, interval); {
		began := time.Now()
		s.Collect(ctx, o.Source.ChunksInUse())
		interval = min(max(collectDutyCycle*time.Since(began), minCollectInterval), maxCollectInterval)
		began = time.Now()
		if ctx.Err() == nil && began.After(nextCount) {
			s.recordCoverage(s.countCoverage(o.Source, math.MaxInt64-1))
			nextCount = began.Add(min(coverageDutyCycle*time.Since(began), maxCollectInterval))
		}

		stats := s.Stats()
		switch {
		case stats.Condition == logged:
		case stats.Condition == Healthy:
			o.Logger.Info("the prefix store has recovered; the on-disk store of token IDs is healthy again")
		default:
			o.Logger.Warn("the prefix store is degraded and may lack token IDs; KV events and drains may miss chunks",
				"condition", stats.Condition, "used_bytes", stats.UsedBytes, "budget_bytes", stats.BudgetBytes,
				"rejected_chunks", stats.Rejected, "damaged_chunks", stats.Damaged, "error", stats.Error)
		}
		logged = stats.Condition
	}
}

// fragmentLoop rebuilds the fragment index each time IndexFragments requests a background rebuild, until ctx ends.
func (s *Store) fragmentLoop(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.rebuildNeeded:
			s.refreshFragments(ctx)
		}
	}
}

// searchLoop calls ResolveOrphans in time slices of searchSlice until ctx ends. To limit CPU use, it pauses for 3 times
// the duration of an interrupted search, or for 20 times the duration of a complete search, up to 3 slices.
func (s *Store) searchLoop(ctx context.Context) {
	for interval := minSearchInterval; backoff.Sleep(ctx, interval); {
		began := time.Now()
		slice, cancel := context.WithTimeout(ctx, searchSlice)
		s.ResolveOrphans(slice)
		cancel()
		took := time.Since(began)
		interval = max(3*took, minSearchInterval)
		if took < searchSlice { // The search is complete, so its cost was mostly the scan for new work.
			interval = max(min(20*took, 3*searchSlice), minSearchInterval)
		}
	}
}

// fetchLoop calls Fetch until ctx ends, with exponential backoff while the peers return no new content. The backoff is
// reset when chunks are fetched, rejected or found damaged. No fetch starts while the store has no room for a segment.
func (s *Store) fetchLoop(ctx context.Context, o *ServeOptions) {
	var lost uint64
	var waited time.Duration
	intervals := backoff.Exponential{Initial: minFetchInterval, Max: maxFetchInterval}
	interval := intervals.Next()
	for backoff.Sleep(ctx, minFetchInterval) {
		stats := s.Stats()
		if stats.Damaged+stats.Rejected != lost && s.hasRoomForSegment() {
			lost = stats.Damaged + stats.Rejected
			intervals.Reset()
			interval = intervals.Next()
		}
		waited += minFetchInterval
		if waited < interval || !s.hasRoomForSegment() {
			continue
		}
		peers := o.Peers()
		if len(peers) == 0 {
			continue
		}
		fetched, err := s.Fetch(ctx, o.Source.ChunksInUse(), peers)
		waited = 0
		interval = intervals.Next()
		if fetched > 0 {
			intervals.Reset()
			interval = intervals.Next()
			o.Logger.Info("fetched missing token IDs from other replicas", "chunks", fetched)
			s.countCoverage(o.Source, math.MaxInt64-1) // The next regular count may be two minutes away.
		}
		if err != nil && ctx.Err() == nil {
			o.Logger.Debug("cannot fetch the missing token IDs from a replica; the prefix store remains incomplete",
				"error", err)
		}
	}
}

// hasRoomForSegment reports whether both the budget and the backlog have room for another segment.
func (s *Store) hasRoomForSegment() bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return int64(s.numSegments+1)*segmentSize <= s.opts.Budget && !s.backlogFull()
}

// CollectIfUnattended bounds the memory of a program that replays a log without calling Serve. It runs one collection
// cycle if the live token IDs have grown by a quarter, and by at least 16 MiB, since its last cycle. It does nothing if
// the store has a file or Serve has been called.
func (s *Store) CollectIfUnattended(source Source) {
	m := &s.maintenance
	m.mu.Lock()
	defer m.mu.Unlock()
	threshold := max(m.collectAtLiveBytes, minUnattendedGrowthBytes)
	if m.serveStarted || s.opts.Path != "" || s.Stats().LiveBytes < threshold {
		return
	}
	s.Collect(context.Background(), source.ChunksInUse())
	live := s.Stats().LiveBytes
	m.collectAtLiveBytes = live + max(live/4, minUnattendedGrowthBytes)
}

// RecentCoverage returns the Coverage of the cached chunks. Up to 2048 chunks (maxInlineCoverageChunks) are counted
// during the call. For a larger cache, it returns the last complete count, which Serve updates after collection
// cycles, so that a status request never scans the whole directory.
func (s *Store) RecentCoverage(source Source) Coverage {
	m := &s.maintenance
	m.mu.Lock()
	large := m.tooLargeToCount
	m.mu.Unlock()
	if !large {
		s.countCoverage(source, maxInlineCoverageChunks)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.coverage
}

// countCoverage counts the cached chunks of source and saves the result for RecentCoverage. If there are more than
// limit chunks, it stops counting and keeps the previous result. It updates maintenance.tooLargeToCount in both cases.
func (s *Store) countCoverage(source Source, limit int64) Coverage {
	coverage := s.measureCoverage(source.CachedChunks(), limit+1)
	m := &s.maintenance
	m.mu.Lock()
	defer m.mu.Unlock()
	m.tooLargeToCount = coverage.Cached > maxInlineCoverageChunks
	if coverage.Cached <= limit {
		m.coverage = coverage
	}
	return coverage
}
