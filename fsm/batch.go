package fsm

import (
	"encoding/binary"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

const sessionSize = len(registry.SessionID{})

const (
	maxVarintLen = binary.MaxVarintLen64
	// maxRecordOverhead is an upper bound on the size of a record and its new dictionary items, excluding names and
	// keys: five varints, plus 20 bytes for the tag, flags, lengths and indexes.
	maxRecordOverhead = 7 * maxVarintLen
)

// Batch builds one worker-batch entry: a sequence of worker messages. Instances, workers
// and streams are written once and then referred to by number, so that each operation of
// a long run costs only its key and one bit.
//
// Every method that appends a record returns its number, which is its index in
// BatchResult.Records. It returns -1, and appends nothing, when an identifier is longer
// than MaxName or when the entry would grow beyond MaxEntry. So check names where
// messages come in, and flush well before the limit.
//
// Concurrency: one goroutine. Ownership: the methods do not retain their arguments.
type Batch struct {
	session registry.SessionID
	count   int
	records recordCodec
}

// NewBatch returns an empty batch of this session.
func NewBatch(session registry.SessionID) *Batch {
	return &Batch{session: session}
}

// Reset empties the batch and keeps its memory.
func (b *Batch) Reset() {
	b.count = 0
	b.records.lastAt = 0
	b.records.f.Out = b.records.f.Out[:0]
	b.records.dict.reset()
}

// Records returns the number of records in the batch.
func (b *Batch) Records() int { return b.count }

// Len returns an upper bound on the size in bytes of the entry that Encode returns.
func (b *Batch) Len() int {
	return headerSize + sessionSize + 3*maxVarintLen + b.records.dict.maxEncodedSize() +
		len(b.records.f.Out) + trailerSize
}

// Ops appends a run of operations.
func (b *Batch) Ops(o registry.Ops) int {
	n := len(o.Keys)
	return b.add(func() { b.records.codeOps(&o) }, keyWidth*n+(n+7)/8, o.Stream.Instance, o.Stream.Location)
}

// Register appends a registration.
func (b *Batch) Register(r registry.Registration) int {
	url := ""
	if r.PeerInitURL != nil {
		url = *r.PeerInitURL
	}
	return b.add(func() { b.records.codeRegister(registrationKind(r), &r) }, 0, r.Instance, r.IP, url)
}

// Deregister appends a deregistration.
func (b *Batch) Deregister(w registry.WorkerRef, at registry.Micros) int {
	return b.add(func() { b.records.codeDeregister(&Deregistration{w, at}) }, 0, w.Instance)
}

// SyncStart appends the beginning of a full sync.
func (b *Batch) SyncStart(s registry.SyncStart) int {
	return b.add(func() { b.records.codeSyncStart(&s) }, 0, s.Stream.Instance, s.Stream.Location, s.SyncID)
}

// SyncBatch appends one batch of a full sync.
func (b *Batch) SyncBatch(s registry.SyncBatch) int {
	size := keyWidth * len(s.Keys)
	return b.add(func() { b.records.codeSyncBatch(&s) }, size, s.Stream.Instance, s.Stream.Location, s.SyncID)
}

// SyncEnd appends the end of a full sync.
func (b *Batch) SyncEnd(s registry.SyncEnd) int {
	return b.add(func() { b.records.codeSyncEnd(&s) }, 0, s.Stream.Instance, s.Stream.Location, s.SyncID)
}

// add calls write to append a record, and returns the record's number. size is the size in bytes of the record's
// keys and evict bitmap. If a name is too long or the record might not fit, add returns -1 without calling write.
func (b *Batch) add(write func(), size int, names ...string) int {
	for _, n := range names {
		if len(n) > MaxName {
			return -1
		}
		size += len(n)
	}
	if b.Len()+maxRecordOverhead+size > MaxEntry {
		return -1
	}
	write()
	b.count++
	return b.count - 1
}

// Encode returns the entry, in a new slice because raft keeps it. A retry must use the
// same number: the registry applies each number of a session only once.
func (b *Batch) Encode(number uint64, at registry.Micros) []byte {
	f := codec.Fields{Out: appendHeader(make([]byte, 0, b.Len()), TypeWorkerBatch)}
	b.records.codeHeader(&f, &WorkerBatch{Session: b.session, Number: number, At: at}, b.count)
	return seal(append(f.Out, b.records.f.Out...))
}
