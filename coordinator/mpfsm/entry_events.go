package mpfsm

import (
	"bytes"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// MaxBatches is the maximum number of batches in one entry.
const MaxBatches = 10_000

// events is the entry that applies batches of cache events from MP servers.
type events struct {
	generation uint64               // generation of the token ID cache below format level 4
	positions  []directory.Position // offsets in the batches' sources, such as Kafka partitions
	batches    []directory.Batch
	at         int64 // time of the proposal in Unix seconds, from version2 on; 0 if unknown
	// withParents is true if the contents carry their parents and go only to the prefix store: in version3, and in
	// version4 if a batch has contents.
	withParents bool
	// ordered is true from version4 on, where batches are applied with directory.Directory.ApplyOrdered.
	ordered bool
}

// encodeEvents encodes e in the oldest version that can represent it.
func encodeEvents(e *events) []byte {
	if e.ordered && slices.ContainsFunc(e.batches, func(b directory.Batch) bool { return b.Volatile }) {
		return encode(TypeEvents, version7, e)
	}
	if e.ordered {
		return encode(TypeEvents, version4, e)
	}
	if e.withParents {
		return encode(TypeEvents, version3, e)
	}
	if e.at != 0 {
		return encode(TypeEvents, version2, e)
	}
	return encode(TypeEvents, oldestVersionFor(e.batches...), e)
}

// EncodeReportsAt returns the entry for batches that MP servers have just sent, and records at as the time at which
// their chunks were used. It omits keys that exceed a limit (directory.Directory.Prepare). positions are the offsets up
// to which the batches' sources have been read. The entry must not exceed fsm.MaxEntry: use EventsSize to estimate a
// batch, and SplitBatch to split a large one.
//
// Ownership: it may replace the Runs slice of each batch, but does not modify the original slice.
func EncodeReportsAt(d *directory.Directory, at time.Time, batches []directory.Batch,
	positions ...directory.Position) []byte {
	generation, _ := d.CurrentGeneration()
	for i := range batches {
		d.Prepare(&batches[i])
	}
	e := events{generation: generation, positions: positions, batches: batches}
	e.ordered = true
	e.at = max(at.Add(time.Second-1).Unix(), 0)
	return encodeEvents(&e)
}

func (e *events) fields(f *codec.Fields) {
	f.Uint(&e.generation)
	if f.Version >= version2 {
		f.Count("time", &e.at)
	}
	codec.List(f, "positions", 2, &e.positions, func(p *directory.Position) { sourcePositionFields(f, p) })
	batchListFields(f, &e.batches)
	hasContents := func(b directory.Batch) bool { return len(b.Contents) > 0 }
	e.ordered = f.Version >= version4
	e.withParents = f.Version == version3 || e.ordered && slices.ContainsFunc(e.batches, hasContents)
}

// sourcePositionFields encodes or decodes the offset in an event source, such as a Kafka partition.
func sourcePositionFields(f *codec.Fields, p *directory.Position) {
	f.Name("source", &p.Source)
	f.Count("position", &p.Next)
}

// batchListFields encodes or decodes a dictionary, followed by the batches that refer to it.
func batchListFields(f *codec.Fields, all *[]directory.Batch) {
	if f.In == nil {
		size := 64
		for i := range *all {
			size += EventsSize(&(*all)[i])
		}
		f.Out = slices.Grow(f.Out, size)
	}
	d := dictionaryFields(f, *all)
	codec.List(f, "batches", 10, all, func(b *directory.Batch) {
		if len(*all) > MaxBatches {
			f.Require(false, "%d batches, limit %d", len(*all), MaxBatches)
			return
		}
		batchFields(f, d, b)
	})
}

// batchFields encodes or decodes one batch of cache events.
func batchFields(f *codec.Fields, d *dictionary, b *directory.Batch) {
	f.Byte((*uint8)(&b.Type))
	if f.In != nil && (b.Type < directory.Store || b.Type > directory.Config) {
		f.In.FailNewer("batch of type %d, this build knows 1 to 4", b.Type)
	}
	if f.Version >= version7 {
		tierFields(f, &b.Tier, &b.Shared, &b.More, &b.Volatile)
	} else {
		tierFields(f, &b.Tier, &b.Shared, &b.More)
	}
	indexedNameFields(f, d, "server", &b.Instance)
	indexedNameFields(f, d, "backend", &b.Backend)
	f.Count("incarnation", &b.Incarnation)
	f.Count("batch", &b.Seq)
	f.Count("part", &b.Part)
	if f.In != nil && max(b.Seq, b.Part) > directory.MaxSeq {
		f.In.Fail("part %d of batch %d, limit %d", b.Part, b.Seq, int64(directory.MaxSeq))
	}
	codec.Ints(f, &b.Sent)
	f.Count("lost events", &b.Dropped)
	if b.Type == directory.Config {
		f.Count("capacity", &b.Capacity)
		f.Count("revision", &b.Revision)
		return
	}
	runsFields(f, d, b)
	if b.Type == directory.Store {
		contentsFields(f, &b.Contents)
	}
}

func (e *events) apply(d *directory.Directory) fsm.PlaneResult {
	if e.withParents {
		d.DropGenerations()
	}
	d.RotateGenerations(e.generation)
	out := make(fsm.PlaneResult, len(e.batches))
	if !d.AdvancePositions(e.positions) { // Batches whose offset cannot be stored must not be applied.
		d.RejectForPositions(e.batches, e.at)
		return bytes.Repeat(fsm.PlaneResult{byte(directory.Rejected)}, len(out))
	}
	d.Chunks().SetMinute(e.at / 60)
	defer d.Chunks().SetMinute(0)
	applyBatch := d.ApplyAt
	if e.ordered {
		applyBatch = d.ApplyOrdered
	}
	for i := range e.batches {
		out[i] = byte(applyBatch(&e.batches[i], e.at))
	}
	return out
}

// DecodeVerdicts decodes the result of an events entry: for each batch, whether it was applied or why not.
func DecodeVerdicts(result any) (verdicts []directory.Verdict, err error) {
	return decodeResult(result, func(f *codec.Fields, all *[]directory.Verdict) {
		for _, v := range f.In.Bytes(f.In.Left()) {
			*all = append(*all, directory.Verdict(v))
		}
	})
}
