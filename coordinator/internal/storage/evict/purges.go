package evict

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
)

// eachPurged visits the L2 usage that purges are deleting. It counts toward no limit or quota, because the index lists
// it until the deletes are reported, and other chunks would be evicted in its place.
func (p *planner) eachPurged(visit func(pool directory.Pool, salt string, size amount)) {
	purges := slices.DeleteFunc(p.Directory.ActiveJobs(), func(j directory.Job) bool {
		return j.PurgeProgress.Phase != purge.PhaseDelete
	})
	if len(purges) == 0 {
		return
	}
	p.Directory.Chunks().EachUsage(func(u topology.Usage) {
		matches := func(j directory.Job) bool { return j.Purge.Matches(chunks.Space{Model: u.Model, Salt: u.Salt}) }
		if u.Backend != "" && slices.ContainsFunc(purges, matches) {
			visit(pools.OfWriter(u.Writer), u.Salt, amount{copies: u.Keys, bytes: u.Bytes})
		}
	})
}
