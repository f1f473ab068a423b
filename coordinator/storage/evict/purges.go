package evict

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// purges holds the purges that are deleting. Their usage counts toward no limit or quota, because the index lists it
// until the deletes are reported, and other chunks would be evicted in its place.
type purges []directory.Job

func deletingPurges(d *directory.Directory) purges {
	isInOtherPhase := func(j directory.Job) bool { return j.PurgeProgress.Phase != purge.PhaseDelete }
	return slices.DeleteFunc(d.ActiveJobs(), isInOtherPhase)
}

func (p purges) match(u topology.Usage) bool {
	space := chunks.Namespace{Model: u.Model, Salt: u.Salt}
	return slices.ContainsFunc(p, func(j directory.Job) bool { return j.Purge.Matches(space) })
}
