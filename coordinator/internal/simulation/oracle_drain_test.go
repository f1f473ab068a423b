package simulation

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// drainRecord is a drain that the oracle watches.
type drainRecord struct {
	id      string
	process *process
	created time.Duration
}

func (o *oracle) watchDrain(id string, s *server) {
	if o != nil && s.process != nil {
		o.drains = append(o.drains, &drainRecord{id: id, process: s.process, created: o.w.now})
	}
}

// checkDrains checks the verdict of each drain that has just succeeded.
func (o *oracle) checkDrains() {
	o.drains = slices.DeleteFunc(o.drains, func(d *drainRecord) bool {
		job, known := o.w.directory().Job(d.id)
		if known && job.Result.State == registry.EventDone && d.process.process == d.process {
			o.checkVerdict(d, &job)
		}
		return !known || !job.Running()
	})
}

// checkVerdict compares a drain's byte counts with the truth, object by object.
//
// An object is unsaved if the server has held it since before the drain, and no other server has it as far as the
// leader can know. The drain must count all of those as at risk. If it admits that its index is incomplete, it need not
// count the ones that the index lacks, but then it must not satisfy --min-saved.
func (o *oracle) checkVerdict(d *drainRecord, job *directory.Job) {
	const invariant = "no drain overstates"
	w, s, progress := o.w, d.process.server, &job.CopyProgress
	w.advanceCaches()
	w.count("drain verdicts checked")
	if progress.IndexIncomplete && job.Copy.MinSavedPPM > 0 {
		w.violate(invariant, "%s has satisfied --min-saved with an incomplete index", job.ID)
	}

	var saved, unsaved, unindexed []mpmodel.Object
	h := o.history(s)
	for _, object := range h.seen {
		elsewhere := o.anyCopy(object, func(holder *server, other *copyHistory) bool {
			// A restart empties the L1, but does not reveal which files a process deleted without reporting it.
			return holder != s && (other.lost == nil || other.lost.knownAt >= w.now-raceWindow ||
				other.tier == mpmodel.L2 && other.lost.undelivered)
		})
		var held []*copyHistory // since before the drain
		for _, tier := range []mpmodel.Tier{mpmodel.L1, mpmodel.L2} {
			if c := h.copies[copyID{Object: object, tier: tier}]; c != nil && c.lost == nil && c.stored.at < d.created {
				held = append(held, c)
			}
		}
		switch {
		case elsewhere:
			saved = append(saved, object)
		case len(held) == 0:
		case o.isIndexed(s, object):
			unsaved = append(unsaved, object)
		case slices.ContainsFunc(held, func(c *copyHistory) bool { return o.leftEvidence(job, s, c) }):
			unindexed = append(unindexed, object)
		default:
			w.count("drains of objects that left no evidence")
		}
	}
	if len(unindexed) > 0 {
		w.count("drains of objects that the index never saw")
	}
	if !progress.IndexIncomplete {
		unsaved = append(unsaved, unindexed...)
	}
	if len(unsaved) > 0 {
		w.count("drains that left objects unsaved")
	} else if progress.SavedBytes > 0 {
		w.count("drains that saved everything")
	}

	size := s.config.ObjectBytes
	if atRisk := progress.AtRiskBytes() / size; atRisk < int64(len(unsaved)) {
		w.violate(invariant,
			"%s reports %d objects at risk on %s, but no other server has these %d: %v (not indexed: %v)",
			job.ID, atRisk, s.id, len(unsaved), w.names(unsaved...), w.names(unindexed...))
	}
	if claimed := progress.SavedBytes / size; claimed > int64(len(saved)) {
		w.violate(invariant, "%s reports %d objects of %s as saved, but other servers have only these %d: %v",
			job.ID, claimed, s.id, len(saved), w.names(saved...))
	}
}

// leftEvidence reports whether anything told the leader that the index may lack a copy. Nothing does if the process has
// ended before its store event or a gap arrived. Nor does it if the server's last report was lost, and the report's
// deletes have kept the key count equal to that of the index, unless the drain has a minimum and must ask for a report.
func (o *oracle) leftEvidence(drain *directory.Job, s *server, c *copyHistory) bool {
	revealedByGap := c.stored.knownAt < never
	revealedByCount := o.history(s).sampledKeys[drain.ID] != o.w.directory().Chunks().L1Keys(s.id)
	return !c.stored.undelivered && (revealedByGap || revealedByCount || drain.Copy.MinSavedPPM > 0)
}

// recordSample records the key count that a job learns from a server, or directory.UnknownCount.
func (o *oracle) recordSample(jobID string, s *server, keys int64) {
	if o != nil {
		o.history(s).sampledKeys[jobID] = keys
	}
}

func (o *oracle) isIndexed(s *server, object mpmodel.Object) bool {
	var entry chunks.Entry
	return o.w.directory().Chunks().Find(keyOf(object, s.ranks()), &entry) &&
		slices.ContainsFunc(entry.Placements, func(p chunks.Placement) bool { return p.Instance == s.id })
}
