package simulation

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// purgeRecord is a purge as its client knows it, in true time.
type purgeRecord struct {
	id    string
	spec  purge.Spec
	began time.Duration
	ended bool
	// surveyedAt is when the purge last took the index for complete, in the term surveyedIn. countAgreed holds the
	// servers that then had no more keys than their index.
	surveyedAt  time.Duration
	surveyedIn  uint64
	countAgreed map[*server]bool
}

func matchesObject(f purge.Filter, o mpmodel.Object) bool {
	return f.Matches(chunks.Space{Model: o.Model, Salt: o.Salt})
}

// purgeNamed returns the purge whose planner has a name, or nil.
func (o *oracle) purgeNamed(name string) *purgeRecord {
	if i := slices.IndexFunc(o.purges, func(p *purgeRecord) bool { return p.id == name }); i >= 0 {
		return o.purges[i]
	}
	return nil
}

// checkPurgeDelete checks an object that a purge has deleted.
func (o *oracle) checkPurgeDelete(p *purgeRecord, d deletion, object mpmodel.Object) {
	o.w.count("objects deleted by purges")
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
			p.surveyedAt, p.surveyedIn, p.countAgreed = o.w.now, o.w.cluster.term, map[*server]bool{}
			for _, s := range o.w.servers {
				sampled, asked := o.history(s).sampledKeys[p.id]
				p.countAgreed[s] = asked && sampled >= 0 && sampled <= d.Chunks().L1Keys(s.id)
			}
		}
		if p.ended = !job.Running(); job.Result.State == registry.EventDone {
			o.checkPurged(p, job.PurgeProgress.Warnings)
		}
		if job.PurgeProgress.Verified {
			o.checkVerified(p)
		}
	}
}

// checkVerified reads the caches and the stores. It allows only the objects that were stored during the purge.
func (o *oracle) checkVerified(p *purgeRecord) {
	const invariant = "no verified purge leaves a byte"
	w := o.w
	w.count("purges that were verified")
	for _, s := range w.servers {
		for _, tier := range []mpmodel.Tier{mpmodel.L1, mpmodel.L2} {
			if s.latest == nil || tier == mpmodel.L1 && s.process == nil {
				continue
			}
			for object := range s.latest.cache.Objects(tier) {
				c := o.history(s).copies[copyID{Object: object, tier: tier}]
				if matchesObject(p.spec.Filter, object) && (c == nil || c.stored.at < p.began) {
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

// checkPurged checks that nothing is left that was cached or pinned when a successful purge began.
func (o *oracle) checkPurged(p *purgeRecord, warnings []purge.Finding) {
	const invariant = "no purge overstates"
	w := o.w
	w.advanceCaches()
	for _, s := range w.servers {
		warned := slices.Contains(warnings, purge.Finding{Reason: purge.ServerExpired, Subject: s.id}) ||
			slices.Contains(warnings, purge.Finding{Reason: purge.NotVerified, Subject: s.id})
		diskNamed := slices.ContainsFunc(warnings, func(f purge.Finding) bool {
			return (f.Reason == purge.NotConfirmed || f.Reason == purge.NotListed) &&
				f.Subject == s.id+"/"+s.config.Adapter
		})
		for _, c := range o.history(s).ordered {
			unnoticed := c.stored.knownAt == never || c.stored.knownAt > p.surveyedAt && w.cluster.term > p.surveyedIn
			excused := c.stored.undelivered || warned && c.stored.knownAt == never || unnoticed && p.countAgreed[s]
			excused = excused || c.tier == mpmodel.L2 && diskNamed && slices.Contains(s.undeletable, c.Object)
			if c.lost == nil && c.stored.at < p.began && matchesObject(p.spec.Filter, c.Object) && !excused {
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
