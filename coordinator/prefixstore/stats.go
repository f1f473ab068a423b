package prefixstore

import (
	"errors"
	"syscall"
	"time"
)

// Condition names the reason why a store is degraded.
type Condition string

// The conditions of a store.
const (
	// Healthy means that none of the other conditions applies.
	Healthy Condition = "ok"
	// BudgetReached means that chunks were rejected because the segments have reached Options.Budget.
	BudgetReached Condition = "budget_reached"
	// DiskFull means that the file cannot grow for lack of free disk space.
	DiskFull Condition = "disk_full"
	// DiskError means that writing or syncing the file fails for a reason other than lack of space.
	DiskError Condition = "disk_error"
	// DiskSlow means that chunks were rejected because token IDs arrive faster than they can be written.
	DiskSlow Condition = "disk_slow"
	// Damaged means that token IDs could not be read from the file or failed their checksum.
	Damaged Condition = "damaged"
)

// conditionTTL is how long a rejection or a damaged chunk marks the store as degraded.
const conditionTTL = 5 * time.Minute

// counters holds the cumulative statistics of a store and its most recent failure. Store.mu guards all fields.
type counters struct {
	// rejected is the number of chunks that admit has refused.
	rejected uint64
	// damaged is the number of chunks whose token IDs were dropped after a failed read.
	damaged uint64
	// fetched is the number of chunks that were stored from responses of peers.
	fetched uint64
	// learned is the number of chunks that were stored from offered prompts.
	learned uint64
	// collected is the number of chunks with token IDs that garbage collection has removed.
	collected uint64
	// orphansAdded is the number of times that put has registered an orphan.
	orphansAdded uint64

	// condition is the reason for the most recent rejection or damage, or "" if there has been none.
	condition Condition
	// conditionAt is the time at which condition was last set.
	conditionAt time.Time
}

// setCondition records a failure, which Stats reports for conditionTTL.
func (c *counters) setCondition(condition Condition) {
	c.condition = condition
	c.conditionAt = time.Now()
}

// reject counts a rejected chunk and records the reason as the store's condition. The caller holds Store.mu for
// writing.
func (s *Store) reject(reason Condition) {
	s.counters.rejected++
	s.counters.setCondition(reason)
}

// conditionOf classifies a write error: DiskFull for lack of space or quota, and DiskError otherwise.
func conditionOf(writeErr error) Condition {
	if errors.Is(writeErr, errLowDisk) || errors.Is(writeErr, syscall.ENOSPC) || errors.Is(writeErr, syscall.EDQUOT) {
		return DiskFull
	}
	return DiskError
}

// Stats describe a store at one moment.
type Stats struct {
	// Condition is Healthy, or the reason why the store is degraded. A failing write takes precedence over a rejection
	// or damage in the last 5 minutes.
	Condition Condition
	// Error is the error message of the last write to the file, or "" if that write succeeded.
	Error string

	// Chunks is the number of chunks with token IDs, including ancestors of cached chunks and chunks that await garbage
	// collection.
	Chunks int
	// Orphans is the number of chunks with token IDs whose parent is unknown.
	Orphans int

	// LiveBytes is the total size of the packed token IDs of all stored chunks.
	LiveBytes int64
	// UsedBytes is the total size of the allocated segments, which counts against the budget.
	UsedBytes int64
	// BudgetBytes is the effective value of Options.Budget.
	BudgetBytes int64

	// Rejected is the number of chunks refused since New, because of the budget or a slow or failing disk.
	Rejected uint64
	// Damaged is the number of chunks dropped since New because their token IDs could not be read.
	Damaged uint64
	// Fetched is the number of chunks fetched from other replicas since New.
	Fetched uint64
	// Learned is the number of chunks taken from offered prompts since New.
	Learned uint64
	// Collected is the number of chunks removed by garbage collection since New.
	Collected uint64
}

// Stats returns the current statistics.
func (s *Store) Stats() Stats {
	s.mu.RLock()
	defer s.mu.RUnlock()
	c := &s.counters
	stats := Stats{
		Condition: Healthy, Chunks: s.numChunks, Orphans: len(s.orphans),
		LiveBytes: s.liveBytes, UsedBytes: int64(s.numSegments) * segmentSize, BudgetBytes: s.opts.Budget,
		Rejected: c.rejected, Damaged: c.damaged, Fetched: c.fetched, Learned: c.learned, Collected: c.collected,
	}
	if s.file.syncErr != nil {
		stats.Condition = DiskError
		stats.Error = s.file.syncErr.Error()
	} else if s.writeErr != nil {
		stats.Condition = conditionOf(s.writeErr)
		stats.Error = s.writeErr.Error()
	} else if c.condition != "" && time.Since(c.conditionAt) < conditionTTL {
		stats.Condition = c.condition
	}
	return stats
}
