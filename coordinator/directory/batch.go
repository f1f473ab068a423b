package directory

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// EventType is what a batch reports.
type EventType uint8

// LMCache's types of events.
const (
	Store  EventType = 1
	Delete EventType = 2
	Access EventType = 3
	Config EventType = 4 // the capacity of one holder
)

// Batch is what an MP server reports of one of its holders. A large one comes in parts, since
// an entry has a limit. No name in it may be longer than codec.MaxName bytes, and no number
// negative but Content.Offset.
type Batch struct {
	chunks.Holder       // of an access: the backend may be ""
	Seq           int64 // counts the batches of an incarnation, from 1; 0 without runs: only contents
	Part          int64 // from 0
	More          bool  // another part follows
	Type          EventType
	Sent          registry.Micros // by the server's clock; 0 if unknown
	// Dropped is how many events this incarnation has lost so far before they were sent.
	Dropped int64
	// Capacity is in bytes, and declared together with all others that have its revision.
	// Only for Config.
	Capacity, Revision int64
	Families           []chunks.Family
	Runs               []chunks.Run
	Contents           []Content
}

// Content is what a chunk consists of.
type Content struct {
	Hash   []byte
	Offset int64 // of its first token in the sequence it was stored for; -1 if unknown
	Tokens []uint32
	// Packed are the tokens as an entry has them: 1 to 4 bytes each, little endian. If it is
	// set, Tokens is not.
	Packed []byte
	Width  int // bytes of a token in Packed
	// Parent is the hash of the preceding chunk, or empty for the first chunk of a prompt. Unless ParentKnown is true,
	// it is only the server's claim, which Directory.ResolveParents verifies and the log does not carry.
	Parent      []byte
	ParentKnown bool
}

// MaxSeq is the highest number that a batch or a part can have, so that it can be counted on.
const MaxSeq = 1<<62 - 1

// Verdict is what became of a batch.
type Verdict uint8

const (
	Applied   Verdict = 1
	Duplicate Verdict = 2 // it was applied before
	Late      Verdict = 3 // never applied, but a later one was; clients see a duplicate
	Stale     Verdict = 4 // from a process that has ended or deregistered
	Refused   Verdict = 5 // a limit is reached, such as MaxStreams
	Learned   Verdict = 6 // it has only contents, and no place in the stream
)

// MaxPositions is how many sources of events can be read. It is part of the state's rules.
const MaxPositions = 10_000

// Position is how far a source of events was read, such as a partition of a topic.
type Position struct {
	Source string
	Next   int64
}

// Advance notes how far sources were read. A position never goes back. It reports false, and
// notes nothing, if there would be more than MaxPositions or MaxPositionBytes.
func (d *Directory) Advance(positions []Position) bool {
	if len(positions) == 0 {
		return true
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	added, addedBytes := map[string]bool{}, 0
	for _, p := range positions {
		if !d.positions.has(p.Source) && !added[p.Source] {
			added[p.Source] = true
			addedBytes += p.nameBytes()
		}
	}
	if len(added) > 0 && d.positions.len()+len(added) > MaxPositions ||
		d.exceedsByteLimit(d.positions.nameBytes(), addedBytes, MaxPositionBytes) {
		return false
	}
	for _, p := range positions {
		if old, ok := d.positions.get(p.Source); !ok || old.Next < p.Next {
			d.positions.set(p.Source, p)
		}
	}
	return true
}

// Position returns how far a source was read, or 0.
func (d *Directory) Position(source string) int64 {
	p, _ := find(d, &d.positions, source)
	return p.Next
}
