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
	// minCollectInterval is the shortest time between collection cycles. Large stores wait longer, so that collection
	// takes at most 1/collectDutyCycle of a core, but never longer than maxCollectInterval.
	minCollectInterval = 10 * time.Second
	maxCollectInterval = 2 * time.Minute
	collectDutyCycle   = 30

	// The search for parents runs in slices, and pauses for three times as long as a slice took.
	searchSlice       = 2 * time.Second
	minSearchInterval = 100 * time.Millisecond

	// Fetches back off exponentially while the peers return no missing content.
	minFetchInterval = 2 * time.Second
	maxFetchInterval = 2 * time.Minute

	// smallCache is the number of cached chunks up to which a request counts the coverage itself.
	smallCache = 2048
	// unattendedGrowth is the least growth, in bytes, after which CollectIfUnattended collects.
	unattendedGrowth = 16 << 20
)

// Source lists the chunks that are in use. *directory.Directory implements Source. The iterators may reuse the memory
// of a hash, so a caller must copy a hash to keep it.
type Source interface {
	// ChunksInUse yields the hashes of the chunks that are cached, also by a silent server, or pinned.
	ChunksInUse() iter.Seq[[]byte]
	// CachedChunks yields the hashes of the chunks that lookups find.
	CachedChunks() iter.Seq[[]byte]
}

// ServeOptions configure Serve. Source is required.
type ServeOptions struct {
	Source Source
	// Peers returns the other replicas. nil means that there are none.
	Peers  func() []Peer
	Logger hclog.Logger
}

// maintenance is the state of the background work.
type maintenance struct {
	mu           sync.Mutex
	served       bool
	collectAbove int64 // live bytes at which CollectIfUnattended collects
	coverage     Coverage
	large        bool // more than smallCache chunks were cached at the last count
}

// Serve collects garbage, searches for unknown parents, builds the fragment index and fetches missing content until ctx
// ends.
func (s *Store) Serve(ctx context.Context, o ServeOptions) error {
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	s.maintenance.mu.Lock()
	s.maintenance.served = true
	s.maintenance.mu.Unlock()
	var loops sync.WaitGroup
	loops.Go(func() { s.collectLoop(ctx, &o) })
	loops.Go(func() { s.searchLoop(ctx) })
	loops.Go(func() { s.fragmentLoop(ctx) })
	if o.Peers != nil {
		loops.Go(func() { s.fetchLoop(ctx, &o) })
	}
	loops.Wait()
	return nil
}

func (s *Store) collectLoop(ctx context.Context, o *ServeOptions) {
	logged := Healthy
	for interval := minCollectInterval; backoff.Sleep(ctx, interval); {
		began := time.Now()
		s.Collect(ctx, o.Source.ChunksInUse())
		interval = min(max(collectDutyCycle*time.Since(began), minCollectInterval), maxCollectInterval)
		if ctx.Err() == nil {
			s.countCoverage(o.Source, math.MaxInt64-1)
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

func (s *Store) fetchLoop(ctx context.Context, o *ServeOptions) {
	var lost uint64
	var waited time.Duration
	intervals := backoff.Exponential{Initial: minFetchInterval, Max: maxFetchInterval}
	interval := intervals.Next()
	for backoff.Sleep(ctx, minFetchInterval) {
		stats := s.Stats()
		if stats.Damaged+stats.Rejected != lost && s.hasRoom() {
			lost = stats.Damaged + stats.Rejected
			intervals.Reset()
			interval = intervals.Next()
		}
		if waited += minFetchInterval; waited < interval || !s.hasRoom() {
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
		}
		if err != nil && ctx.Err() == nil {
			o.Logger.Debug("cannot fetch the missing token IDs from a replica; the prefix store remains incomplete",
				"error", err)
		}
	}
}

// hasRoom reports whether the store can take another segment.
func (s *Store) hasRoom() bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return int64(s.inUse+1)*segmentSize <= s.opts.Budget && !s.backlogFull()
}

// CollectIfUnattended runs a collection cycle if the store is in memory, has grown by a quarter, and Serve has never
// run. That bounds the store of a program that only replays a log.
func (s *Store) CollectIfUnattended(source Source) {
	m := &s.maintenance
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.served || s.opts.Path != "" || s.Stats().LiveBytes < max(m.collectAbove, unattendedGrowth) {
		return
	}
	s.Collect(context.Background(), source.ChunksInUse())
	live := s.Stats().LiveBytes
	m.collectAbove = live + max(live/4, unattendedGrowth)
}

// RecentCoverage returns the coverage of the cached chunks. It counts a small cache now. For a large one, it returns
// the count of the last collection cycle, so that a status request never scans the directory.
func (s *Store) RecentCoverage(source Source) Coverage {
	m := &s.maintenance
	m.mu.Lock()
	large := m.large
	m.mu.Unlock()
	if !large {
		s.countCoverage(source, smallCache)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.coverage
}

// countCoverage updates the recent coverage, unless more than limit chunks are cached.
func (s *Store) countCoverage(source Source, limit int64) {
	coverage := s.coverage(source.CachedChunks(), limit+1)
	m := &s.maintenance
	m.mu.Lock()
	defer m.mu.Unlock()
	m.large = coverage.Cached > smallCache
	if coverage.Cached <= limit {
		m.coverage = coverage
	}
}
