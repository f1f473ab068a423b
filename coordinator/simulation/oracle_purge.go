package simulation

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// purgeRecord is a purge as its client knows it, in true time.
type purgeRecord struct {
	id    string
	spec  purge.Spec
	began time.Duration
	ended bool
	// lastDeleteAt is when the purge decided on its latest delete.
	lastDeleteAt time.Duration
	// scope holds the processes that were registered when the purge last proposed an entry, and their stores.
	scope map[*process]*mount
	// decidedAt is the time of that proposal.
	decidedAt time.Duration
	// countAgreed holds the servers that had no more keys than their index at the end of the survey.
	countAgreed map[*server]bool
}

func matchesObject(f purge.Filter, o mpmodel.Object) bool {
	return f.Matches(chunks.Namespace{Model: o.Model, Salt: o.Salt})
}

// purgeNamed returns the purge whose planner has a name, or nil.
func (o *oracle) purgeNamed(name string) *purgeRecord {
	if i := slices.IndexFunc(o.purges, func(p *purgeRecord) bool { return p.id == name }); i >= 0 {
		return o.purges[i]
	}
	return nil
}

// recordPurgeScope records what a purge must have inspected, in case the entry that it proposes is its verdict.
func (w *world) recordPurgeScope(planner string) {
	var purges []*purgeRecord
	if w.layout != nil {
		purges = w.layout.purges
	} else if w.oracle != nil {
		purges = w.oracle.purges
	}
	for _, p := range purges {
		if p.id != planner {
			continue
		}
		p.scope = map[*process]*mount{}
		p.decidedAt = w.now
		for _, s := range w.servers {
			if _, registered := w.directory().Server(s.id); registered && s.latest.hasRegistered {
				p.scope[s.latest] = s.mount
			}
		}
	}
}

// covers reports whether a server's latest process is within the purge's scope.
func (p *purgeRecord) covers(s *server) bool {
	_, found := p.scope[s.latest]
	return found
}

// coversStore reports whether a process within the purge's scope uses a store.
func (p *purgeRecord) coversStore(st *store) bool {
	for _, m := range p.scope {
		if m.store == st || m.second == st {
			return true
		}
	}
	return false
}

// checkInventory checks that a verified purge lists each tier of each server within its scope.
func (w *world) checkInventory(p *purgeRecord, inventory purge.Inventory) {
	inspections, _ := inventory.List()
	l1, l2 := map[string]bool{}, map[string]bool{}
	for _, i := range inspections {
		if i.Storage == i.Server+"/l1" {
			l1[i.Server] = true
		} else {
			l2[i.Server] = true
		}
	}
	for _, s := range w.servers {
		lacksL2 := s.config.Adapter != "" && !l2[s.id]
		if p.covers(s) && (!l1[s.id] || lacksL2) {
			w.violate("a verified purge lists its scope", "%s lacks a tier of %s: %v", p.id, s.id, inspections)
		}
	}
}

// checkPurgeDelete checks an object that a purge has deleted.
func (o *oracle) checkPurgeDelete(p *purgeRecord, d deletion, object mpmodel.Object) {
	o.w.count("objects deleted by purges")
	p.lastDeleteAt = max(p.lastDeleteAt, d.decidedAt)
	if !matchesObject(p.spec.Filter, object) {
		o.w.violate("a purge deletes only what it names", "%s has deleted %v", p.id, o.w.names(object))
	}
	for _, pin := range o.pins {
		protects := slices.ContainsFunc(pin.prompt.Parts, func(part mpmodel.Part) bool { return part.Object == object })
		if protects && pin.acknowledgedAt < d.decidedAt && pin.endsAt > d.decidedAt {
			o.w.violate("no pinned chunk is evicted", "%s has deleted %v, which %s protects",
				p.id, o.w.names(object), pin.id)
		}
	}
}

// removedByPurge reports whether a purge may have removed a copy from the index ahead of the report of its deletion.
func (o *oracle) removedByPurge(s *server, id copyID) bool {
	if !slices.ContainsFunc(o.purges, func(p *purgeRecord) bool { return matchesObject(p.spec.Filter, id.Object) }) {
		return false
	}
	var entry chunks.Entry
	o.w.directory().Chunks().Find(keyOf(id.Object, s.ranks()), &entry)
	indexed := slices.ContainsFunc(entry.Placements, func(p chunks.Placement) bool {
		return p.Instance == s.id && p.Tier.String() == string(id.tier)
	})
	// The deletion itself is unreported, or else the object has been stored again since.
	h := o.history(s)
	c := h.copies[id]
	return !indexed && (c == nil || c.lost != nil || slices.Contains(h.unreported, c.stored))
}

// checkPurges accepts the releases of forced purges, and checks the verdict of each purge that has just succeeded.
func (o *oracle) checkPurges() {
	d := o.w.directory()
	for _, p := range o.purges {
		job, created := d.Job(p.id)
		if p.ended || !created {
			continue
		}
		for _, pin := range o.pins {
			if !p.spec.Force || pin.endsAt <= o.w.now || !matchesObject(p.spec.Filter, pin.prompt.Parts[0].Object) {
				continue
			}
			if _, exists := d.PinByID(pin.id); !exists {
				pin.endsAt = o.w.now
				o.w.count("pins released by purges")
			}
		}
		if !job.PurgeProgress.IndexWasComplete {
			p.countAgreed = nil
		} else if p.countAgreed == nil {
			p.countAgreed = map[*server]bool{}
			for _, s := range o.w.servers {
				sampled, asked := o.history(s).sampledKeys[p.id]
				p.countAgreed[s] = asked && sampled >= 0 && sampled <= d.Chunks().L1Keys(s.id)
			}
		}
		p.ended = !job.Running()
		if job.Result.State == registry.EventDone {
			o.checkPurged(p, job.PurgeProgress.Warnings)
		}
		if job.PurgeProgress.Verified {
			o.checkVerified(p)
			o.w.checkInventory(p, job.PurgeProgress.Inspected)
		}
	}
}

// checkVerified reads the caches and stores within a purge's scope. It allows only objects that are newer than the
// purge, and in L1 only those that are newer than its last delete.
func (o *oracle) checkVerified(p *purgeRecord) {
	const invariant = "no verified purge leaves a byte"
	w := o.w
	w.count("purges that were verified")
	for _, s := range w.servers {
		if !p.covers(s) {
			continue
		}
		for _, tier := range []mpmodel.Tier{mpmodel.L1, mpmodel.L2} {
			if tier == mpmodel.L1 && s.process == nil {
				continue
			}
			allowedFrom := p.began
			if tier == mpmodel.L1 {
				allowedFrom = max(p.began, p.lastDeleteAt)
			}
			for object := range s.latest.cache.Objects(tier) {
				h := o.history(s)
				id := copyID{Object: object, tier: tier}
				storedAt, isTemporary := h.temporarySince[id]
				if c := h.copies[id]; c != nil && !isTemporary {
					storedAt = c.stored.at
				}
				if matchesObject(p.spec.Filter, object) && storedAt < allowedFrom {
					w.violate(invariant, "%s has left %v in the %s of %s", p.id, w.names(object), tier, s.id)
				}
			}
		}
		for _, object := range o.temporaryFiles[s] {
			if matchesObject(p.spec.Filter, object) {
				w.violate(invariant, "%s has left a temporary file of %v on %s", p.id, w.names(object), s.id)
			}
		}
	}
}

// mayLeave reports whether a successful purge may leave a copy on a server, because it could not know of the copy or
// has warned about it.
func (o *oracle) mayLeave(p *purgeRecord, warnings []purge.Finding, s *server, c *copyHistory) bool {
	warnsOf := func(subject string, reasons ...string) bool {
		return slices.ContainsFunc(warnings, func(f purge.Finding) bool {
			return f.Subject == subject && slices.Contains(reasons, f.Reason)
		})
	}
	if c.stored.undelivered {
		return true
	}
	if c.stored.knownAt == never && warnsOf(s.id, purge.ServerExpired, purge.NotVerified) {
		return true
	}

	if c.tier == mpmodel.L1 {
		_, registered := o.w.directory().Server(s.id)
		isExiting := s.process != nil && s.process.departing && !registered
		// An expired server cannot be asked about the events that it has lost.
		return isExiting || (c.stored.skipped && warnsOf(s.id, purge.ServerExpired))
	}

	disk := s.id + "/" + s.config.Adapter
	switch {
	case warnsOf(disk, purge.ReportsLost):
		return true // A report about the disk has turned out to be lost during the deletes.
	case c.stored.knownAt > p.decidedAt && p.countAgreed[s]:
		return true // The loss showed only after the verdict.
	case c.stored.dropped && warnsOf(disk, purge.NotListed):
		return true // Only a listing finds a file whose event was dropped in an overflow.
	}
	warnsOfSharedPool := s.config.SharedL2 && warnsOf("shared/"+s.config.Adapter, purge.NotConfirmed)
	warnsOfKeptFiles := warnsOf(disk, purge.NotConfirmed, purge.NotListed) || warnsOfSharedPool
	return slices.Contains(s.undeletable, c.Object) && warnsOfKeptFiles
}

// checkPurged checks that nothing is left that was cached or pinned when a successful purge began.
func (o *oracle) checkPurged(p *purgeRecord, warnings []purge.Finding) {
	const invariant = "no purge overstates"
	w := o.w
	w.advanceCaches()
	for _, s := range w.servers {
		for _, c := range o.history(s).ordered {
			isLeft := c.lost == nil && c.stored.at < p.began && matchesObject(p.spec.Filter, c.Object)
			if isLeft && !o.mayLeave(p, warnings, s, c) {
				w.violate(invariant, "%s has left %v in the %s of %s", p.id, w.names(c.Object), c.tier, s.id)
			}
		}
	}
	for _, pin := range o.pins {
		matches := matchesObject(p.spec.Filter, pin.prompt.Parts[0].Object)
		if matches && pin.acknowledgedAt < p.began && pin.endsAt > w.now {
			w.violate(invariant, "%s has left %s", p.id, pin.id)
		}
	}
	for i, request := range w.erasers.request {
		if request == 0 || request != w.directory().RequestedErasure() || w.erasers.doneAt[i] > w.now {
			w.violate(invariant, "%s has succeeded before replica %d has erased", p.id, i)
		}
	}
}
