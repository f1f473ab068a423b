package directory

import (
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/registry"
)

// Limits of the state that is kept for event streams. All replicas must use the same values.
const (
	// MaxStreams is the maximum number of event streams, including those of absent servers.
	MaxStreams = 2 * MaxServers
	// MaxCapacities is the maximum number of holders for which a server can declare a capacity.
	MaxCapacities = 64

	// maxHoles and maxEnded limit Cursor.Holes and Cursor.Ended. The oldest element is dropped first.
	maxHoles = 16
	maxEnded = 8
)

// Placeholders for the numbers of a Cursor that are not known yet.
const (
	noIncarnation = -1 // Cursor.Incarnation before the server's first batch
	noRevision    = -1 // Cursor.Revision before the next declaration of capacities
)

// Cursor is the replicated state of one server's event stream.
type Cursor struct {
	// Instance is the ID of the server.
	Instance string
	// Incarnation identifies the process that owns the stream. It is -1 if the server deregistered
	// before its first batch.
	Incarnation int64
	// Next is the position of the next expected batch.
	Next StreamPosition
	// Gap is true while the server's L1 index may be wrong because events were lost.
	Gap bool
	// GapSince is the time of the loss that set Gap, by the server's clock, or 0 if unknown.
	GapSince registry.Micros
	// Missing counts the batches that were skipped by a gap in the sequence numbers, even if they arrived later.
	// Dropped counts the events that the server reported as lost. Both cover the whole incarnation, including gaps that
	// have been repaired.
	Missing, Dropped int64
	// Reported is the server's own latest count of lost events (Batch.Dropped), or -1 if it is not known yet.
	Reported int64
	// Sent is the latest timestamp of a batch, by the server's clock.
	Sent registry.Micros
	// Holes lists the skipped positions in ascending order.
	Holes []Hole
	// Ended lists the incarnations of the server's earlier processes, oldest first.
	Ended []int64

	// Deregistered is true if the server has deregistered. Its L1 events and capacities are rejected until it
	// registers again or a new process reports.
	Deregistered bool
	// Absent is true while the server is absent: it has deregistered or expired, and has not reported since.
	// Lookups do not return its L1 placements meanwhile.
	Absent bool
	// Since is the time at which the server deregistered or expired.
	Since registry.Micros
	// Renewed is true if no batch is known to have been sent after the server's latest registration.
	// The next batch may then come from a new process, even from one with a lower incarnation.
	Renewed bool

	// Revision is the revision of Capacities, or -1 if any declaration replaces them.
	Revision int64
	// Capacities is the server's latest declaration of the capacities of its holders.
	Capacities []DeclaredCapacity
	// Mounts lists the L2 pools that the server has named in any batch.
	Mounts []Mount
	// Volatile lists the types of the process's L2 adapters whose contents end with it. See Batch.Volatile.
	Volatile []string
}

// StreamPosition is a position in an event stream: a batch number, and a part number within that batch.
type StreamPosition struct{ Seq, Part int64 }

// before reports whether p comes earlier in the stream than other.
func (p StreamPosition) before(other StreamPosition) bool {
	return p.Seq < other.Seq || p.Seq == other.Seq && p.Part < other.Part
}

// Hole is a range of stream positions whose batches never arrived in order. It includes From and excludes To.
type Hole struct{ From, To StreamPosition }

// BatchStats holds the counters of event ingest since the cluster was created.
type BatchStats struct {
	// Applied, Duplicate, Late, Stale and Rejected count the batches with the Verdict of the same name.
	Applied, Duplicate, Late, Stale, Rejected uint64
	// Missing counts the batches that were skipped by a gap in the sequence numbers. A skipped batch that arrives later
	// is also counted in Late. Dropped counts the events that servers reported as lost.
	Missing, Dropped uint64
}

// counter returns the field that counts the batches with a verdict.
func (s *BatchStats) counter(verdict Verdict) *uint64 {
	return [...]*uint64{
		Applied:   &s.Applied,
		Duplicate: &s.Duplicate,
		Late:      &s.Late,
		Stale:     &s.Stale,
		Rejected:  &s.Rejected,
	}[verdict]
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

// newCursor returns the cursor of a stream that expects batch 1 of a process.
func newCursor(instance string, incarnation int64) Cursor {
	return Cursor{
		Instance:    instance,
		Incarnation: incarnation,
		Next:        StreamPosition{Seq: 1},
		Reported:    UnknownCount,
		Revision:    noRevision,
	}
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

// hasReported is false for the stream of a server that deregistered before its first batch.
func (c *Cursor) hasReported() bool { return c.Incarnation >= 0 }

// skipped reports whether a position lies in one of the stream's holes.
func (c *Cursor) skipped(position StreamPosition) bool {
	return slices.ContainsFunc(c.Holes, func(hole Hole) bool {
		return !position.before(hole.From) && position.before(hole.To)
	})
}

// sortedCursors returns the cursors of all streams, sorted by server ID. The caller must not modify them.
func (d *Directory) sortedCursors() []*Cursor {
	byInstance := func(a, b *Cursor) int { return strings.Compare(a.Instance, b.Instance) }
	return slices.SortedFunc(captureMap(d, &d.streams).each(), byInstance)
}

// Streams returns the streams of all servers that have neither expired nor deregistered, sorted by server ID.
func (d *Directory) Streams() []Stream {
	cursors := slices.DeleteFunc(d.sortedCursors(), func(c *Cursor) bool { return c.Absent || !c.hasReported() })
	streams := slices.Grow([]Stream(nil), len(cursors))
	for _, cursor := range cursors {
		newestSeq := cursor.Next.Seq
		if cursor.Next.Part == 0 {
			newestSeq--
		}
		streams = append(streams, Stream{
			Instance:    cursor.Instance,
			Incarnation: cursor.Incarnation,
			Seq:         newestSeq,
			Gap:         cursor.Gap,
			Missing:     cursor.Missing,
			Dropped:     cursor.Dropped,
			Sent:        cursor.Sent,
			GapSince:    cursor.GapSince,
		})
	}
	return streams
}

// BatchStats returns the cluster's counters of batches and of lost events.
func (d *Directory) BatchStats() BatchStats {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.batchStats
}

// Incarnation returns the incarnation that owns a server's stream, or -1 if the server has not reported.
func (d *Directory) Incarnation(instance string) int64 {
	if stream, found := lookup(d, &d.streams, instance); found {
		return stream.Incarnation
	}
	return noIncarnation
}
