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
	Healthy       Condition = "ok"
	BudgetReached Condition = "budget_reached" // the file has reached Options.Budget
	DiskFull      Condition = "disk_full"      // the file system has no room beyond the reserve
	DiskError     Condition = "disk_error"     // writing the file fails
	DiskSlow      Condition = "disk_slow"      // token IDs arrive faster than the disk takes them
	Damaged       Condition = "damaged"        // token IDs could not be read back
)

// conditionTTL is how long a rejection or a damaged chunk marks the store as degraded.
const conditionTTL = 5 * time.Minute

type counters struct {
	rejected, damaged, fetched, collected, orphansAdded uint64

	condition   Condition
	conditionAt time.Time
}

func (c *counters) setCondition(condition Condition) {
	c.condition, c.conditionAt = condition, time.Now()
}

func (s *Store) reject(reason Condition) {
	s.counters.rejected++
	s.counters.setCondition(reason)
}

func conditionOf(writeErr error) Condition {
	if errors.Is(writeErr, errLowDisk) || errors.Is(writeErr, syscall.ENOSPC) || errors.Is(writeErr, syscall.EDQUOT) {
		return DiskFull
	}
	return DiskError
}

// Stats describe a store at one moment.
type Stats struct {
	Condition Condition
	Error     string // of the last write, if it failed

	Chunks  int // with token IDs, including ancestors and chunks that await collection
	Orphans int // chunks whose parent is unknown

	LiveBytes   int64 // of token IDs
	UsedBytes   int64 // of the budget
	BudgetBytes int64

	// These count chunks since the process started.
	Rejected, Damaged, Fetched, Collected uint64
}

// Stats returns the current statistics.
func (s *Store) Stats() Stats {
	s.mu.RLock()
	defer s.mu.RUnlock()
	c := &s.counters
	stats := Stats{
		Condition: Healthy, Chunks: s.chunks, Orphans: len(s.orphans),
		LiveBytes: s.liveBytes, UsedBytes: int64(s.inUse) * segmentSize, BudgetBytes: s.opts.Budget,
		Rejected: c.rejected, Damaged: c.damaged, Fetched: c.fetched, Collected: c.collected,
	}
	if s.writeErr != nil {
		stats.Condition, stats.Error = conditionOf(s.writeErr), s.writeErr.Error()
	} else if c.condition != "" && time.Since(c.conditionAt) < conditionTTL {
		stats.Condition = c.condition
	} else if s.exportIncomplete {
		stats.Condition = DiskFull
	}
	return stats
}
