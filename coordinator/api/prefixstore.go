package api

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// This file reports the state of the replica's prefix store in the status, the problems and the metrics.

// prefixStoreStatus returns the condition, size and coverage of this replica's prefix store, the on-disk store of the
// chunks' token IDs and parents.
func (s *Server) prefixStoreStatus() replica.PrefixStore {
	dir := s.opts.Directory
	stats := dir.Prefixes().Stats()
	coverage := dir.Prefixes().RecentCoverage(dir)
	return replica.PrefixStore{
		Condition:    string(stats.Condition),
		Error:        stats.Error,
		CachedChunks: coverage.Cached,
		WithTokenIDs: coverage.WithTokens,
		WithParent:   coverage.WithParent,
		Traceable:    coverage.Traceable,
		StoredChunks: int64(stats.Chunks),
		UsedBytes:    stats.UsedBytes,
		BudgetBytes:  stats.BudgetBytes,
		Rejected:     stats.Rejected,
		Damaged:      stats.Damaged,
		Fetched:      stats.Fetched,
		Learned:      stats.Learned,
		Collected:    stats.Collected,
	}
}

// prefixStoreProblems maps each degraded condition of the prefix store to its problem and its description.
var prefixStoreProblems = map[prefixstore.Condition]struct {
	*problem.Type
	cause string
}{
	prefixstore.BudgetReached: {problem.PrefixStoreBudgetReached, "has reached its disk budget"},
	prefixstore.DiskFull:      {problem.PrefixStoreDiskFull, "is out of disk space"},
	prefixstore.DiskError:     {problem.PrefixStoreDiskError, "cannot write its file"},
	prefixstore.DiskSlow:      {problem.PrefixStoreDiskSlow, "receives token IDs faster than its disk writes them"},
	prefixstore.Damaged:       {problem.PrefixStoreDamaged, "has lost token IDs to a damaged file"},
}

// minUntraceable is the number of untraceable chunks from which the status may report them.
const minUntraceable = 16

// describePrefixStore adds the prefix store to the replica's status. It reports a problem if the store is degraded, or
// if more than 1% of the cached chunks cannot be traced to the start of a prompt.
func (s *Server) describePrefixStore(store replica.PrefixStore, status *replica.Status, problems *replica.Problems) {
	status.PrefixStore = &store
	if p, degraded := prefixStoreProblems[prefixstore.Condition(store.Condition)]; degraded {
		loss := cmp.Or(store.Error, fmt.Sprintf("%d chunks rejected, %d damaged", store.Rejected, store.Damaged))
		f := p.Newf("the prefix store of replica %s %s, so KV events and drains may miss chunks (%s)",
			status.NodeID, p.cause, loss)
		if p.Type == problem.PrefixStoreBudgetReached || p.Type == problem.PrefixStoreDiskFull {
			f.Advice += s.departedDisksAdvice()
		}
		problems.AddFinding(f.On(status.NodeID))
	}
	untraceable := store.CachedChunks - store.Traceable
	// If no chunk has token IDs, the checks of the servers name the cause.
	if store.WithTokenIDs > 0 && untraceable >= minUntraceable && untraceable*100 > store.CachedChunks {
		notice := problem.ParentsUnknown.Newf("%d of %d cached chunks cannot be traced to the start of a prompt, so "+
			"KV events and drains miss them", untraceable, store.CachedChunks)
		if store.WithParent == 0 {
			notice.Advice = "check that --hash-algorithm and PYTHONHASHSEED match those of the MP servers"
		}
		problems.AddFinding(notice)
	}
}

// departedDisksAdvice returns a clause about the disks of servers that have left, whose chunks keep their token IDs,
// or "" if there are none. Only the operator knows whether such a disk still exists, in which case purges need it.
func (s *Server) departedDisksAdvice() string {
	departed := map[string]bool{}
	var departedKeys, allKeys int64
	for _, usage := range s.opts.Directory.Chunks().StorageUsage() {
		allKeys += usage.Keys
		if usage.Tier == chunks.L2 && !usage.Shared && usage.Keys > 0 && !s.opts.Directory.IsActive(usage.Instance) {
			departed[usage.Instance] = true
			departedKeys += usage.Keys
		}
	}
	if len(departed) == 0 {
		return ""
	}
	return fmt.Sprintf(", or run kvctrld forget ID --storage for each MP server whose disk has been destroyed: "+
		"%d of the %d indexed keys are on the disks of servers that have left, such as %s (see kvctrld storage)",
		departedKeys, allKeys, slices.Min(slices.Collect(maps.Keys(departed))))
}

// prefixStoreFeature returns the metrics of the prefix store. Each replica has its own store, so the values differ.
func (s *Server) prefixStoreFeature() feature {
	const prefix = "kvctrl_coordinator_prefix_store_"
	return feature{metrics: []metricFamily{
		gaugeVec(prefix+"cached_chunks", "state",
			"Number of cached chunks, by the metadata that this replica has: complete (the token IDs and the "+
				"preceding chunk are known), parent_unknown (the preceding chunk is unknown) or no_token_ids.",
			func(sample *planeSample) map[string]int64 {
				store := &sample.prefixStore
				return map[string]int64{
					"complete":       store.WithParent,
					"parent_unknown": store.WithTokenIDs - store.WithParent,
					"no_token_ids":   store.CachedChunks - store.WithTokenIDs,
				}
			}),
		gauge(prefix+"untraceable_chunks", "Number of cached chunks that this replica cannot trace to the start of a "+
			"prompt, because it lacks the token IDs of the chunk or of an earlier one. KV events and drains miss them.",
			func(sample *planeSample) int64 { return sample.prefixStore.CachedChunks - sample.prefixStore.Traceable }),
		gauge(prefix+"stored_chunks", "Number of chunks in the prefix store (this replica's on-disk store of token "+
			"IDs), including evicted chunks that precede a cached chunk in a prompt.",
			func(sample *planeSample) int64 { return sample.prefixStore.StoredChunks }),
		gauge(prefix+"used_bytes", "Disk space used by the prefix store (this replica's on-disk store of token IDs), "+
			"counted against --token-disk.",
			func(sample *planeSample) int64 { return sample.prefixStore.UsedBytes }),
		gauge(prefix+"budget_bytes",
			"Maximum disk space for the prefix store (this replica's on-disk store of token IDs), set by --token-disk.",
			func(sample *planeSample) int64 { return sample.prefixStore.BudgetBytes }),
		gaugeVec(prefix+"degraded", "condition",
			"1 if the prefix store (this replica's on-disk store of token IDs) is degraded by the condition in the "+
				"label, otherwise 0.",
			func(sample *planeSample) map[string]int {
				degraded := map[string]int{}
				for condition := range prefixStoreProblems {
					degraded[string(condition)] = 0
					if string(condition) == sample.prefixStore.Condition {
						degraded[string(condition)] = 1
					}
				}
				return degraded
			}),
		counterVec(prefix+"chunks_total", "event",
			"Number of chunks handled by the prefix store (this replica's on-disk store of token IDs), by event: "+
				"rejected (no space), damaged (found corrupt), fetched (from another replica), learned (from a "+
				"query or a pin) or collected (garbage collection).",
			func(sample *planeSample) map[string]uint64 {
				store := &sample.prefixStore
				return map[string]uint64{
					"rejected":  store.Rejected,
					"damaged":   store.Damaged,
					"fetched":   store.Fetched,
					"learned":   store.Learned,
					"collected": store.Collected,
				}
			}),
	}}
}
