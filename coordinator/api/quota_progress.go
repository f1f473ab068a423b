package api

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// recentEvictions is the number of eviction operations from which the status judges a tenant's progress.
	// Pool limits can add one operation per second.
	recentEvictions = 1500
	// evictionMaxAge is how long a successful eviction counts as progress, unless quotas are checked less often.
	evictionMaxAge = 2 * time.Minute
	// evictionFailureMaxAge is the same for a failure. It exceeds the longest pause between two attempts.
	evictionFailureMaxAge = 20 * time.Minute
)

// evictionEvidence is what the replicated state shows about the progress of eviction, so every replica agrees on it.
type evictionEvidence struct {
	// operations holds the evictions within evictionFailureMaxAge, newest first. recent is its part within
	// evictionMaxAge.
	operations, recent []registry.Event
	// strandedBytes holds, by cache salt, the L2 usage in pools that no registered server mounts.
	strandedBytes map[string]int64
}

// collectEvictionEvidence returns nil if eviction is disabled.
func (s *Server) collectEvictionEvidence() *evictionEvidence {
	if !s.loopEnabled("eviction") {
		return nil
	}
	e := &evictionEvidence{strandedBytes: map[string]int64{}}
	interval := s.opts.Loops["eviction"].Interval
	filter := registry.EventFilter{Kind: registry.CommandEvict}
	for _, op := range s.opts.State.Registry().Events(filter, recentEvictions) {
		age := s.opts.Now().Sub(time.UnixMicro(int64(op.Finished))) - 2*interval
		if age < evictionMaxAge {
			e.recent = append(e.recent, op)
		}
		if age < evictionFailureMaxAge {
			e.operations = append(e.operations, op)
		}
	}

	dir := s.opts.Directory
	stranded := map[directory.Pool]bool{}
	for _, usage := range dir.Chunks().StorageUsage() {
		if pool := directory.PoolOf(&usage.Holder); usage.Tier == chunks.L2 && len(dir.MountingServers(pool)) == 0 {
			stranded[pool] = true
		}
	}
	if len(stranded) == 0 { // The usage of each tenant is expensive.
		return e
	}
	for _, usage := range dir.Chunks().Usage() {
		if usage.Tier == chunks.L2 && stranded[directory.PoolOf(&usage.Holder)] {
			e.strandedBytes[usage.Salt] += usage.Bytes
		}
	}
	return e
}

// describe returns the end of the sentence that reports a tenant's excess, and the advice that precedes raising the
// quota. It claims an eviction only if one has just succeeded.
func (e *evictionEvidence) describe(salt string, excessBytes int64) (consequence, advice string) {
	if e == nil {
		return "", ""
	}
	if stranded := e.strandedBytes[salt]; stranded >= excessBytes {
		return ", but " + bytesize.Format(stranded) + " is on storage that no registered server can delete from",
			"start the server that owns that storage under its former instance ID; "
	}
	if evicting, _ := evict.Progress(e.recent, salt); evicting {
		return ", so the excess is being evicted", ""
	}
	if _, failure := evict.Progress(e.operations, salt); failure != "" {
		return ", and eviction fails on " + failure, "see kvctrld events --kind evict; "
	}
	return ", and nothing has been evicted recently", "pinned chunks are never evicted; "
}
