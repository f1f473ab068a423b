package directory

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// EventType is the type of the cache events in a Batch.
type EventType uint8

// LMCache's event types. The numbers are stored in log entries.
const (
	Store  EventType = 1 // the holder has stored keys
	Delete EventType = 2 // the holder has deleted keys
	Access EventType = 3 // an engine has read keys
	Config EventType = 4 // the server declares the holder's capacity
)

// MaxSeq is the largest valid Batch.Seq and Batch.Part. It leaves room to increment both without overflow.
const MaxSeq = 1<<62 - 1

// Batch holds cache events of one type that an MP server reports about one of its holders. A batch that exceeds the
// size of a log entry is split into parts, each of which is a Batch.
//
// No name may be longer than codec.MaxName bytes, and no number may be negative except ChunkTokens.Offset.
type Batch struct {
	// Holder names the server process, the tier and the backend. The backend may be empty in an Access batch.
	chunks.Holder
	// Seq is the batch's number within its incarnation, starting at 1. A batch with Seq 0 and no Runs only carries
	// token IDs, and has no position in the stream.
	Seq int64
	// Part is the index of this part within the batch, starting at 0.
	Part int64
	// More is true if another part of the batch follows.
	More bool
	Type EventType
	// Volatile is true if the holder is an L2 adapter that loses its contents when the process ends. The proposer sets
	// it, because what kvctrl knows about adapters changes between versions. It needs format level 7.
	Volatile bool
	// Sent is the time at which the server sent the batch, by the server's clock, or 0 if unknown.
	Sent registry.Micros
	// Dropped is the cumulative number of events that the server's process has discarded without sending them.
	Dropped int64
	// Capacity is the holder's capacity in bytes, in a Config batch.
	Capacity int64
	// Revision numbers a server's declarations of capacities. All Config batches with one revision form a declaration.
	Revision int64
	// Families and Runs name the keys of the events. Each run lists chunk hashes and refers to a family by its index.
	Families []chunks.Family
	Runs     []chunks.Run
	// Contents holds the token IDs of some or all of the batch's chunks.
	Contents []ChunkTokens
}

// Position returns the position of the batch in its stream.
func (b *Batch) Position() StreamPosition { return StreamPosition{Seq: b.Seq, Part: b.Part} }

// NextPosition returns the position that follows the batch in its stream.
func (b *Batch) NextPosition() StreamPosition {
	if b.More {
		return StreamPosition{Seq: b.Seq, Part: b.Part + 1}
	}
	return StreamPosition{Seq: b.Seq + 1}
}

// applyTo applies the stores, deletes or accesses of a batch to a table of placements.
func (b *Batch) applyTo(table *chunks.Table) {
	switch b.Type {
	case Store:
		table.Store(b.Holder, b.Families, b.Runs)
	case Delete:
		table.Delete(b.Holder, b.Families, b.Runs)
	case Access:
		table.Access(b.Tier, b.Families, b.Runs)
	}
}

// Verdict is the result of applying a Batch.
type Verdict uint8

// The verdicts. The numbers are stored in the results of log entries.
const (
	// Applied means that the batch's events took effect.
	Applied Verdict = 1
	// Duplicate means that the stream had already received the batch.
	Duplicate Verdict = 2
	// Late means that the batch was ignored because a later batch arrived first. The sender sees a duplicate.
	Late Verdict = 3
	// Stale means that the batch was ignored because its process has ended or deregistered.
	Stale Verdict = 4
	// Rejected means that the batch was rejected because of a limit, such as MaxStreams.
	Rejected Verdict = 5
	// Learned means that the batch carried only token IDs, which were recorded.
	Learned Verdict = 6
)
