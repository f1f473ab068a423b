package simulation

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// reported is what a server held when it took its latest report, including temporary copies.
type reported struct {
	contents map[copyID]bool
	reports  int   // taken by all processes
	lastSeq  int64 // of the latest batch of the current process
	// checkedSeq is the batch after which the index was last compared, and hadGap is true if it has been incomplete
	// since.
	checkedSeq int64
	hadGap     bool
	// diskUnknowable is true if a process has ended with undelivered events. No gap reveals those, and L2 outlives it.
	diskUnknowable bool
}

func (r *reported) restart(s *server, lostEvents bool) {
	r.contents = map[copyID]bool{}
	for o := range s.process.cache.Objects(mpmodel.L2) {
		r.contents[copyID{Object: o, tier: mpmodel.L2}] = true
	}
	r.lastSeq = 0
	r.checkedSeq = 0
	r.hadGap = false
	r.diskUnknowable = r.diskUnknowable || lostEvents
}

func (r *reported) add(report *mpmodel.Report) {
	r.reports++
	for _, batch := range report.Batches {
		r.lastSeq = int64(batch.Seq)
		for _, p := range batch.Parts {
			switch id := (copyID{Object: p.Object, tier: batch.Tier}); batch.Type {
			case mpmodel.StoreEvent:
				r.contents[id] = true
			case mpmodel.DeleteEvent:
				delete(r.contents, id)
			}
		}
	}
}

// checkIndex checks that an index without a gap mark is exact. It compares the index with the server's contents as of
// the latest report, once that report has been applied.
func (o *oracle) checkIndex(s *server) {
	d := o.w.directory()
	h := o.history(s)
	// Reports do not describe a server that has dropped events, and the scrapes that mark its index are not simulated.
	if s.process == nil || s.process.cache.Counters().DroppedEvents > 0 {
		return
	}
	stream, found := d.StreamState(s.id)
	if !found || stream.Incarnation != s.process.cache.Config().Incarnation {
		return
	}
	h.hadGap = h.hadGap || stream.Gap
	if stream.Gap || stream.RegistrationID == 0 || stream.Next.Seq != h.lastSeq+1 {
		return
	}
	// An index that follows every event rarely goes wrong and stays wrong if it does, so an occasional check suffices.
	const batchesBetweenChecks = 50
	state := d.IndexState(s.id)
	due := h.hadGap || h.checkedSeq == 0 || h.lastSeq >= h.checkedSeq+batchesBetweenChecks
	if state == directory.IndexUnknown || !due {
		return
	}
	if h.hadGap {
		o.w.count("repaired indexes checked")
	}
	h.checkedSeq = h.lastSeq
	h.hadGap = false

	o.compareTier(s, mpmodel.L1, chunks.Holder{Instance: s.id, Incarnation: stream.Incarnation, Tier: chunks.L1,
		Backend: "dram"})
	if s.config.Adapter != "" && state == directory.IndexComplete && !h.diskUnknowable {
		o.compareTier(s, mpmodel.L2, chunks.Holder{Instance: s.id, Incarnation: stream.Incarnation, Tier: chunks.L2,
			Backend: s.config.Adapter})
	}
}

func (o *oracle) compareTier(s *server, tier mpmodel.Tier, holder chunks.Holder) {
	const invariant = indexIsExact
	contents := o.history(s).contents
	var indexed, held int
	o.w.directory().Chunks().Walk(holder, func(key chunks.Key) {
		indexed++
		if object := objectOf(key); !contents[copyID{Object: object, tier: tier}] {
			o.w.violate(invariant, "the index lists %v in the %s of %s, which lacks it", o.w.names(object), tier, s.id)
		}
	})
	for id := range contents {
		if id.tier == tier && !o.removedByPurge(s, id) {
			held++
		}
	}
	if indexed != held {
		o.w.violate(invariant, "the index lists %d objects in the %s of %s, which has %d", indexed, tier, s.id, held)
	}
}
