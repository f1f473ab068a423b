package simulation

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// leaseOverrun is how long a lease may outlast its TTL. It allows for an election and a slow commit.
const leaseOverrun = 10 * time.Second

// pin is a pin or lease as its client knows it, in true time.
type pin struct {
	id             string
	prompt         *prompt
	acknowledgedAt time.Duration
	// endsAt is the end of the TTL or the time of the release request, or never.
	endsAt time.Duration
	gone   bool // the directory no longer has the pin
}

// checkPins checks that every acknowledged pin exists until its end, and not much longer.
func (o *oracle) checkPins() {
	w := o.w
	for _, p := range o.pins {
		if p.gone {
			continue
		}
		_, exists := w.directory().PinByID(p.id)
		switch {
		case !exists && w.now < p.endsAt:
			w.violate("no lease ends early", "%s is gone, although it should last until %v", p.id, p.endsAt)
		case !exists:
			p.gone = true
			w.count("pins and leases that ended")
		case w.now-leaseOverrun > max(p.endsAt, p.acknowledgedAt) && w.now-leaseOverrun > w.cluster.lastElectionAt:
			w.violate("every lease ends", "%s still exists, although it should have ended at %v", p.id, p.endsAt)
		}
	}
}

// checkEviction checks that an object was not pinned when the leader decided to evict it.
func (o *oracle) checkEviction(d deletion, object mpmodel.Object) {
	for _, p := range o.pins {
		if p.acknowledgedAt >= d.decidedAt || p.endsAt <= d.decidedAt || p.prompt.salt != object.Salt {
			continue
		}
		o.w.count("evictions while the tenant had pins")
		if slices.ContainsFunc(p.prompt.Parts, func(part mpmodel.Part) bool { return part.Object == object }) {
			o.w.violate("no pinned chunk is evicted", "%s has deleted %v from %s, which %s protects",
				d.by, o.w.names(object), d.server.id, p.id)
		}
	}
}
