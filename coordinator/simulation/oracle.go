package simulation

import (
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

const (
	// raceWindow is how long the leader may rely on a copy that has gone without its knowledge. No coordinator can rule
	// this race out. The window covers the commits and requests between a job's last check and its delete.
	raceWindow = 4 * time.Second
	// never is later than any time of a run.
	never = time.Duration(math.MaxInt64)
)

// oracle knows the true history of every object on every server, whether or not the index has ever listed it. Its
// methods do nothing on a nil oracle.
type oracle struct {
	w       *world
	servers map[*server]*serverHistory
	// deleting is the delete request that a server is executing, or nil.
	deleting *deletion
	removed  []mpmodel.Change // by that request

	pins   []*pin
	purges []*purgeRecord
	// temporaryFiles holds the objects that a crash has left half written on each disk.
	temporaryFiles map[*server][]mpmodel.Object
	drains         []*drainRecord // those that are running
}

// serverHistory is the history of one server across its restarts.
type serverHistory struct {
	copies  map[copyID]*copyHistory
	ordered []*copyHistory // in the order of their first appearance
	// seen lists every object that the server has ever had, even as a temporary copy.
	seen    []mpmodel.Object
	hasSeen map[mpmodel.Object]bool
	// temporarySince holds when each of the current temporary copies was made.
	temporarySince map[copyID]time.Duration
	// sampledKeys is, by job ID, the key count in the latest status that the job has received.
	sampledKeys map[string]int64
	// unreported holds the changes that no report has carried yet.
	unreported []*change
	// inFlight holds the changes of the reports that were sent or lost, until a report arrives that is at least as new.
	inFlight []*change
	// ended holds the changes of the processes that have ended, until the leader notices their end.
	ended []*change
	reported
}

type copyID struct {
	mpmodel.Object
	tier mpmodel.Tier
}

// copyHistory is the history of the permanent copy of an object in one tier of one server.
type copyHistory struct {
	copyID
	// stored and lost are the latest changes. lost is nil while the server holds the copy.
	stored, lost *change
}

// change is the addition or removal of a copy.
type change struct {
	at time.Duration
	// knownAt is when the leader could first know of the change: from its event, from a gap where the event belongs, or
	// from the end of the process.
	knownAt time.Duration
	report  int  // the number of the report that carries the event
	byJob   bool // a move or a drain has deleted the copy
	// undelivered is true if the process ended before the event or a later one had arrived.
	undelivered bool
	// dropped is true if the event did not fit into the server's queue.
	dropped bool
	// skipped is true if a later report has arrived without the one that carried the event.
	skipped bool
}

// deletion is a delete request.
type deletion struct {
	by        string // the planner
	server    *server
	tier      string
	objects   []mpmodel.Object
	decidedAt time.Duration // the time of the barrier
}

func newOracle(w *world) *oracle { return &oracle{w: w, servers: map[*server]*serverHistory{}} }

func (o *oracle) history(s *server) *serverHistory {
	if o.servers[s] == nil {
		o.servers[s] = &serverHistory{
			copies: map[copyID]*copyHistory{}, hasSeen: map[mpmodel.Object]bool{},
			temporarySince: map[copyID]time.Duration{}, sampledKeys: map[string]int64{},
		}
	}
	return o.servers[s]
}

// recordChange is the model's OnChange hook. Temporary copies do not count as copies.
func (o *oracle) recordChange(s *server, event mpmodel.Change) {
	h := o.history(s)
	id := copyID{Object: event.Object, tier: event.Tier}
	if !h.hasSeen[event.Object] {
		h.hasSeen[event.Object] = true
		h.seen = append(h.seen, event.Object)
	}
	delete(h.temporarySince, id)
	if event.Temporary {
		if event.Added {
			h.temporarySince[id] = o.w.now
		}
		return
	}
	c := h.copies[id]
	if c == nil {
		c = &copyHistory{copyID: id}
		h.copies[id] = c
		h.ordered = append(h.ordered, c)
	}
	latest := &change{at: o.w.now, knownAt: never}
	latest.dropped = s.latest.cache.QueueFull()
	if !latest.dropped {
		h.unreported = append(h.unreported, latest)
	} else {
		h.diskUnknowable = true
	}
	if event.Added {
		c.stored = latest
		c.lost = nil
		return
	}
	c.lost = latest
	if o.deleting != nil {
		latest.byJob = event.Tier == mpmodel.L1 && o.purgeNamed(o.deleting.by) == nil
		o.removed = append(o.removed, event)
	}
}

// recordStop records the loss of a server's L1.
func (o *oracle) recordStop(s *server) {
	if o == nil {
		return
	}
	h := o.history(s)
	for _, c := range h.ordered {
		if c.tier == mpmodel.L1 && c.lost == nil {
			c.lost = &change{at: o.w.now, knownAt: never}
			h.ended = append(h.ended, c.lost)
		}
	}
}

// recordStart gives up on the events that the previous process did not deliver.
func (o *oracle) recordStart(s *server) {
	if o == nil {
		return
	}
	h := o.history(s)
	undelivered := slices.Concat(h.unreported, h.inFlight)
	for _, c := range undelivered {
		c.undelivered = true
	}
	h.ended = append(h.ended, undelivered...)
	h.unreported = nil
	h.inFlight = nil
	h.reported.restart(s, len(undelivered) > 0)
}

// recordRegistration records that the leader knows that all earlier processes have ended.
func (o *oracle) recordRegistration(p *process) {
	if o != nil && p.process == p {
		h := o.history(p.server)
		o.markKnown(h.ended)
		h.ended = nil
	}
}

// noticedSilence records that the leader suspects a server, and so may not rely on anything that it has lost.
func (o *oracle) noticedSilence(s *server) {
	if o != nil && s.process == nil {
		h := o.history(s)
		o.markKnown(h.ended, h.unreported, h.inFlight)
	}
}

func (o *oracle) markKnown(lists ...[]*change) {
	for _, list := range lists {
		for _, c := range list {
			c.knownAt = min(c.knownAt, o.w.now)
		}
	}
}

// reportRecord identifies a report.
type reportRecord struct {
	process *process
	number  int
	sentAt  time.Duration
}

// recordReport records that a process has taken its pending events.
func (o *oracle) recordReport(p *process, report *mpmodel.Report) reportRecord {
	if o == nil {
		return reportRecord{}
	}
	h := o.history(p.server)
	h.reported.add(report)
	for _, c := range h.unreported {
		c.report = h.reports
	}
	h.inFlight = append(h.inFlight, h.unreported...)
	h.unreported = nil
	return reportRecord{process: p, number: h.reports, sentAt: o.w.now}
}

// reportApplied records that a report is in the state, which reveals the events or the loss of all earlier ones.
func (o *oracle) reportApplied(r reportRecord) {
	if o == nil || r.process.latest != r.process {
		return
	}
	o.recordDelay(r)
	h := o.history(r.process.server)
	h.inFlight = slices.DeleteFunc(h.inFlight, func(c *change) bool {
		if c.report <= r.number {
			c.knownAt = min(c.knownAt, o.w.now)
			c.skipped = c.report < r.number
		}
		return c.report <= r.number
	})
}

// afterCommit checks the invariants that a log entry can violate.
func (o *oracle) afterCommit() {
	if o == nil {
		return
	}
	for _, s := range o.w.servers {
		o.checkIndex(s)
	}
	o.checkPurges()
	o.checkPins()
	o.checkDrains()
}

// anyCopy reports whether match accepts any copy that any server has ever had of an object.
func (o *oracle) anyCopy(object mpmodel.Object, match func(*server, *copyHistory) bool) bool {
	for _, s := range o.w.servers {
		for _, tier := range []mpmodel.Tier{mpmodel.L1, mpmodel.L2} {
			if c := o.history(s).copies[copyID{Object: object, tier: tier}]; c != nil && match(s, c) {
				return true
			}
		}
	}
	return false
}

// checkDelete lets a server execute a delete request, and checks what it has removed. Apart from purges, only jobs
// delete from L1, and only eviction deletes from L2.
func (o *oracle) checkDelete(d deletion, execute func()) {
	if o == nil {
		execute()
		return
	}
	o.deleting = &d
	o.removed = nil
	execute()
	o.deleting = nil
	for _, removed := range o.removed {
		if p := o.purgeNamed(d.by); p != nil {
			o.checkPurgeDelete(p, d, removed.Object)
		} else if removed.Tier == mpmodel.L1 {
			o.checkJobDelete(d, removed.Object)
		} else {
			o.checkEviction(d, removed.Object)
		}
	}
}

// checkJobDelete checks that a job has not deleted the last copy of an object. The other copy may have been evicted or
// lost in a crash since the job decided, or just before without the leader's knowledge. A delete by another job is no
// excuse, as with two moves in opposite directions.
func (o *oracle) checkJobDelete(d deletion, object mpmodel.Object) {
	o.w.count("objects deleted by jobs")
	if o.anyCopy(object, func(_ *server, c *copyHistory) bool { return c.lost == nil }) {
		return
	}
	raced := o.anyCopy(object, func(_ *server, c *copyHistory) bool {
		return !c.lost.byJob && c.lost.at >= d.decidedAt-raceWindow && c.lost.knownAt >= d.decidedAt
	})
	if raced {
		o.w.count(countRacedDeletes)
		return
	}
	// A staged copy would stay in the buffer of a buffer-only server forever, so a backlog cannot hold up its delete.
	original := o.history(d.server).copies[copyID{Object: object, tier: mpmodel.L2}]
	if d.server.config.BufferOnly && original != nil && original.lost.knownAt >= d.decidedAt {
		o.w.count(countUnstagedBuffers)
		return
	}
	o.w.violate(keepsLastCopy, "%s has deleted %v from %s", d.by, o.w.names(object), d.server.id)
}

const (
	countRacedDeletes    = "deletes that raced with the loss of the other copy"
	countUnstagedBuffers = "deletes from a buffer whose original was lost in a backlog"
)
