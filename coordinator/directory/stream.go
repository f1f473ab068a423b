package directory

import (
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/registry"
)

// Limits of the state that is kept for event streams. All replicas must use the same values.
const (
	// MaxStreams is the maximum number of event streams, including those of servers that have left.
	MaxStreams = 2 * MaxServers
	// MaxCapacities is the maximum number of holders for which a server can declare a capacity.
	MaxCapacities = 64

	// maxHoles and maxEnded limit Cursor.Holes and Cursor.Ended. The oldest element is dropped first.
	maxHoles = 16
	maxEnded = 8

	// silentFor is how long the L1 index of an expired server is kept in case the server returns.
	silentFor registry.Micros = 3600e6
	// leftFor is how long the stream of a deregistered server is kept.
	leftFor registry.Micros = 24 * 3600e6
)

// Cursor is the replicated state of one server's event stream.
type Cursor struct {
	Instance string
	// Incarnation identifies the process that owns the stream. It is -1 if the server deregistered
	// before its first batch.
	Incarnation int64
	// Next is the position of the next expected batch.
	Next Place
	// Gap is true while the server's L1 index may be wrong because events were lost. GapSince is the
	// time of the first such loss by the server's clock, or 0 if unknown.
	Gap      bool
	GapSince registry.Micros
	// Missing counts the batches that never arrived, and Dropped the events that the server reported
	// as lost. Both cover the whole incarnation, including gaps that have been repaired.
	Missing, Dropped int64
	// Reported is the server's own latest count of lost events, or -1 if it is not known yet.
	Reported int64
	// Sent is the latest timestamp of a batch, by the server's clock.
	Sent registry.Micros
	// Holes lists the skipped positions in ascending order.
	Holes []Hole
	// Ended lists earlier incarnations, oldest first.
	Ended []int64

	// Left is true if the server has deregistered. Its L1 events and capacities are rejected until it
	// registers again or a new process reports.
	Left bool
	// Silent is true if the server has deregistered or expired. Its L1 is hidden meanwhile.
	Silent bool
	// Since is the time at which the server deregistered or expired.
	Since registry.Micros
	// Renewed is true if no batch is known to have been sent after the server's latest registration.
	// The next batch may then come from a new process, even from one with a lower incarnation.
	Renewed bool

	// Revision is the revision of Capacities, or -1 if any declaration replaces them.
	Revision   int64
	Capacities []Declared
	// Mounts lists the L2 pools that the server has named in any batch.
	Mounts []Mount
}

// Place is a position in an event stream: a batch number, and a part number within that batch.
type Place struct{ Seq, Part int64 }

func (p Place) before(q Place) bool { return p.Seq < q.Seq || p.Seq == q.Seq && p.Part < q.Part }

// Hole is a range of skipped positions. It includes From and excludes To.
type Hole struct{ From, To Place }

// Counts holds the numbers of batches by result, and of lost batches and events, since the cluster began.
type Counts struct {
	Applied, Duplicate, Late, Stale, Refused uint64
	Missing, Dropped                         uint64
}

// counter returns the field that counts the batches with a result.
func (n *Counts) counter(v Verdict) *uint64 {
	return [...]*uint64{
		Applied: &n.Applied, Duplicate: &n.Duplicate, Late: &n.Late, Stale: &n.Stale, Refused: &n.Refused,
	}[v]
}

// Stream summarizes the event stream of an active server. See Cursor for the meaning of its fields.
type Stream struct {
	Instance    string          `json:"-"`
	Incarnation int64           `json:"incarnation"`
	Seq         int64           `json:"last_seq"` // number of the newest batch
	Gap         bool            `json:"gap_detected"`
	Missing     int64           `json:"missing_batches"`
	Dropped     int64           `json:"events_dropped"`
	Sent        registry.Micros `json:"-"`
	GapSince    registry.Micros `json:"-"`
}

func newCursor(instance string, incarnation int64) Cursor {
	return Cursor{Instance: instance, Incarnation: incarnation, Next: Place{Seq: 1}, Reported: -1, Revision: -1}
}

// forNewProcess returns the cursor with which another process of the same server starts.
func (c *Cursor) forNewProcess(incarnation int64) Cursor {
	next := newCursor(c.Instance, incarnation)
	next.Reported = 0
	next.Ended = append(slices.Clone(c.Ended), c.Incarnation)
	next.Ended = next.Ended[max(0, len(next.Ended)-maxEnded):]
	next.Capacities = c.Capacities
	next.Mounts = c.Mounts
	return next
}

// skipped reports whether a position lies in one of the stream's holes.
func (c *Cursor) skipped(at Place) bool {
	return slices.ContainsFunc(c.Holes, func(h Hole) bool { return !at.before(h.From) && at.before(h.To) })
}

// cursors returns all streams, sorted by instance. The caller must not modify them.
func (d *Directory) cursors() []*Cursor {
	byInstance := func(a, b *Cursor) int { return strings.Compare(a.Instance, b.Instance) }
	return slices.SortedFunc(listed(d, &d.streams).each(), byInstance)
}

// Streams returns the streams of all servers that have neither expired nor left, sorted by instance.
func (d *Directory) Streams() []Stream {
	var streams []Stream
	for _, c := range d.cursors() {
		if c.Silent || c.Incarnation < 0 {
			continue
		}
		newestSeq := c.Next.Seq
		if c.Next.Part == 0 {
			newestSeq--
		}
		streams = append(streams, Stream{
			Instance:    c.Instance,
			Incarnation: c.Incarnation,
			Seq:         newestSeq,
			Gap:         c.Gap,
			Missing:     c.Missing,
			Dropped:     c.Dropped,
			Sent:        c.Sent,
			GapSince:    c.GapSince,
		})
	}
	return streams
}

// Counts returns the cluster's batch counters.
func (d *Directory) Counts() Counts {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.counts
}

// Incarnation returns the incarnation that owns a server's stream, or -1 if the server has not reported.
func (d *Directory) Incarnation(instance string) int64 {
	if c, ok := find(d, &d.streams, instance); ok {
		return c.Incarnation
	}
	return -1
}
