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
	// inherited is true if the drain continues an earlier one's account. withoutHeads is true if its server had chunks
	// in L1, but the beginning of no prompt.
	inherited, withoutHeads bool
	// unindexedAtProposal holds the files that the index lacked when the drain proposed its latest entry. A scan may
	// add them before that entry is committed.
	unindexedAtProposal map[mpmodel.Object]bool
	// streams holds what the drain's planner can know about the servers that it has sampled.
	streams map[*server]*visibleStream
}

// visibleDelay is the delay of a report that the leader can always detect, although it knows a server's clock only to
// within two seconds.
const visibleDelay = 5 * time.Second

// visibleStream is the leader's view of one registration's reports during one term.
type visibleStream struct {
	term, registrationID uint64
	// sampledAt is when the drain first read the server's clock.
	sampledAt time.Duration
	// latestSentAt is when the latest report that has arrived since then was sent.
	latestSentAt time.Duration
	// delayedSince is when the first of the latest reports that were all visibly late arrived, or else never.
	delayedSince time.Duration
}

// visible returns the leader's current view of a server's reports, or nil if the drain has not sampled the server.
func (d *drainRecord) visible(s *server) *visibleStream {
	registration, _ := s.w.directory().Server(s.id)
	if v := d.streams[s]; v != nil && v.term == s.w.cluster.term && v.registrationID == registration.RegistrationID {
		return v
	}
	return nil
}

// sawDelay reports whether the drain had time to notice that a server's reports arrive late.
func (d *drainRecord) sawDelay(s *server) bool {
	v := d.visible(s)
	return v != nil && v.delayedSince < s.w.now-raceWindow
}

// wasMisledByClock reports whether the server's clock was set back before the drain could read it, and so far that a
// report from before the jump seems to have been sent during the drain.
func (d *drainRecord) wasMisledByClock(s *server) bool {
	v := d.visible(s)
	if v == nil || v.latestSentAt == 0 || v.latestSentAt > s.clockSetAt || s.clockSetAt > v.sampledAt {
		return false
	}
	seemsSentAt := v.latestSentAt - s.clockSetBy
	return seemsSentAt >= d.created && seemsSentAt <= s.w.now+visibleDelay
}

// recordDelay records whether a report that has just been applied was visibly late. A clock that was set recently can
// hide that.
func (o *oracle) recordDelay(r reportRecord) {
	s := r.process.server
	now := o.w.now
	late := now-r.sentAt > visibleDelay && (s.clockSetAt == 0 || s.clockSetAt < r.sentAt-time.Minute)
	for _, d := range o.drains {
		v := d.visible(s)
		if v == nil {
			continue
		}
		v.latestSentAt = max(v.latestSentAt, r.sentAt)
		if late {
			v.delayedSince = min(v.delayedSince, now)
		} else {
			v.delayedSince = never
		}
	}
}

func (o *oracle) watchDrain(job *directory.Job, s *server) {
	if o == nil || s.process == nil {
		return
	}
	var chunksInL1, heads int
	for _, c := range o.history(s).ordered {
		if c.tier == mpmodel.L1 && c.lost == nil {
			chunksInL1++
			if info, _ := o.w.directory().Prefixes().Lookup([]byte(c.Hash)); info.ParentKnown && len(info.Parent) == 0 {
				heads++
			}
		}
	}
	o.drains = append(o.drains, &drainRecord{
		id: job.ID, process: s.process, created: o.w.now, streams: map[*server]*visibleStream{},
		inherited: job.CopyProgress.Surveyed, withoutHeads: chunksInL1 > 0 && heads == 0,
	})
}

// recordProposal records that a planner has proposed an entry.
func (o *oracle) recordProposal(planner string) {
	if o == nil {
		return
	}
	for _, d := range o.drains {
		if s := d.process.server; d.id == planner {
			d.unindexedAtProposal = map[mpmodel.Object]bool{}
			for _, c := range o.history(s).ordered {
				if c.tier == mpmodel.L2 && c.lost == nil && !o.isIndexed(s, c.Object) {
					d.unindexedAtProposal[c.Object] = true
				}
			}
		}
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
// count the ones that the index lacks, but then it must not satisfy --min-saved. A drain for a restart may rely on the
// server's own disk as on another server's.
func (o *oracle) checkVerdict(d *drainRecord, job *directory.Job) {
	const invariant = drainIsAccurate
	w := o.w
	s := d.process.server
	progress := &job.CopyProgress
	w.advanceCaches()
	w.count("drain verdicts checked")
	if progress.IndexIncomplete && job.Copy.MinSavedPPM > 0 {
		w.violate(invariant, "%s has satisfied --min-saved with an incomplete index", job.ID)
	}

	saved, unsaved, unindexed := o.classifyObjects(d, job)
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

	o.countKindOfDrain(d, job)

	size := s.config.ObjectBytes
	if atRisk := progress.AtRiskBytes() / size; atRisk < int64(len(unsaved)) {
		w.violate(invariant,
			"%s reports %d objects at risk on %s, but no other server has these %d: %v (not indexed: %v)",
			job.ID, atRisk, s.id, len(unsaved), w.names(unsaved...), w.names(unindexed...))
	}
	inAccount := o.requiredInAccount(d, job, unsaved)
	if missing := (progress.TotalBytes() - progress.SavedBytes) / size; missing < int64(len(inAccount)) {
		w.violate(invariant, "the account of %s lacks %d objects of %s, but no other server has these %d: %v",
			job.ID, missing, s.id, len(inAccount), w.names(inAccount...))
	}
	if claimed := progress.SavedBytes / size; claimed > int64(len(saved)) {
		w.violate(invariant, "%s reports %d objects of %s as saved, but other servers have only these %d: %v",
			job.ID, claimed, s.id, len(saved), w.names(saved...))
	}
}

// classifyObjects sorts the objects that a drained server has ever had. saved holds those of which the drain may count
// a copy. Of the others that the server has held since before the drain, unsaved holds those that the index lists, and
// unindexed those that it lacks although the leader had reason to suspect that.
func (o *oracle) classifyObjects(d *drainRecord, job *directory.Job) (saved, unsaved, unindexed []mpmodel.Object) {
	s := d.process.server
	progress := &job.CopyProgress
	h := o.history(s)
	for _, object := range h.seen {
		elsewhere := o.anyCopy(object, func(holder *server, other *copyHistory) bool {
			survivesRestart := progress.Account.Restart && other.tier == mpmodel.L2
			return (holder != s || survivesRestart) && o.mayCount(d, holder, other)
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
		case len(held) == 0: // The object is gone, or newer than the drain.
		case o.isIndexed(s, object) && !d.unindexedAtProposal[object]:
			unsaved = append(unsaved, object)
		case !progress.IndexIncomplete && d.wasMisledByClock(s):
			o.w.count("drains that a clock hid a backlog from")
		case slices.ContainsFunc(held, func(c *copyHistory) bool { return o.leftEvidence(d, job, c) }):
			unindexed = append(unindexed, object)
		default:
			o.w.count("drains of objects that left no evidence")
		}
	}
	return saved, unsaved, unindexed
}

// requiredInAccount returns those of the unsaved objects that a drain's account must include.
func (o *oracle) requiredInAccount(d *drainRecord, job *directory.Job, unsaved []mpmodel.Object) []mpmodel.Object {
	s := d.process.server
	// The account may leave out an object whose durable copy has disappeared only since the drain began.
	required := slices.DeleteFunc(slices.Clone(unsaved), func(object mpmodel.Object) bool {
		return o.anyCopy(object, func(holder *server, other *copyHistory) bool {
			wasDurable := other.tier == mpmodel.L2 && (holder != s || job.CopyProgress.Account.Restart)
			return wasDurable && other.lost != nil && other.lost.knownAt >= d.created
		})
	})
	if !d.wasMisledByClock(s) {
		return required
	}
	// A clock has hidden a backlog, so the objects that arrive from it seem to be new.
	return slices.DeleteFunc(required, func(object mpmodel.Object) bool {
		c := o.history(s).copies[copyID{Object: object, tier: mpmodel.L1}]
		arrivedLate := c != nil && c.stored.knownAt > d.created && c.stored.knownAt < never
		if arrivedLate {
			o.w.count("drains that a clock hid a backlog from")
		}
		return arrivedLate
	})
}

// countKindOfDrain records the coverage of a successful drain.
func (o *oracle) countKindOfDrain(d *drainRecord, job *directory.Job) {
	s := d.process.server
	if job.CopyProgress.Account.Restart && s.config.Adapter != "" {
		o.w.count("drains that relied on their own disk")
	}
	if d.inherited && job.CopyProgress.SavedBytes > job.CopyProgress.CopiedBytes {
		o.w.count("drains that continued an account")
	}
	if d.withoutHeads && job.Copy.MinSavedPPM > 0 {
		o.w.count("verified drains of servers without system prompts")
	}
}

// mayCount reports whether a drain may count a copy on another server: the copy exists, or the leader cannot know that
// it is gone. A delay that the leader has seen is no excuse.
func (o *oracle) mayCount(d *drainRecord, holder *server, c *copyHistory) bool {
	recent := o.w.now - raceWindow
	switch {
	case c.lost == nil:
		return true
	case c.tier == mpmodel.L2 && c.lost.undelivered:
		return true // A restart empties the L1, but does not reveal which files a process deleted without reporting it.
	case c.lost.knownAt < recent:
		return false
	case c.lost.at < recent && d.sawDelay(holder):
		o.w.count("drains whose peer had lost a copy in a backlog")
		return false
	}
	return true
}

// leftEvidence reports whether the leader had any way to learn that the index may lack a copy. It had none if the
// process ended before the store event or a gap arrived. It also had none if the server's last report was lost, and
// that report's deletes kept the key count equal to that of the index. The second excuse does not apply to a drain with
// a minimum, which must ask for another report.
func (o *oracle) leftEvidence(d *drainRecord, drain *directory.Job, c *copyHistory) bool {
	s := d.process.server
	revealedByGap := c.stored.knownAt < never
	revealedByCount := o.history(s).sampledKeys[drain.ID] != o.w.directory().Chunks().L1Keys(s.id)
	return !c.stored.undelivered && (revealedByGap || revealedByCount || d.sawDelay(s) || drain.Copy.MinSavedPPM > 0)
}

// recordSample records the key count that a job learns from a server, or directory.UnknownCount.
func (o *oracle) recordSample(jobID string, s *server, keys int64) {
	if o == nil {
		return
	}
	o.history(s).sampledKeys[jobID] = keys
	for _, d := range o.drains {
		if d.id == jobID && keys != directory.UnknownCount && d.visible(s) == nil {
			registration, _ := o.w.directory().Server(s.id)
			d.streams[s] = &visibleStream{
				term: o.w.cluster.term, registrationID: registration.RegistrationID, sampledAt: o.w.now,
				delayedSince: never,
			}
		}
	}
}

func (o *oracle) isIndexed(s *server, object mpmodel.Object) bool {
	var entry chunks.Entry
	return o.w.directory().Chunks().Find(keyOf(object, s.ranks()), &entry) &&
		slices.ContainsFunc(entry.Placements, func(p chunks.Placement) bool { return p.Instance == s.id })
}
