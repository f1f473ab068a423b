package fsm

import (
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// dictionary deduplicates the names, workers and streams of one log entry. Each value gets an index in order of
// first use, and the rest of the entry refers to the value by that index. The buffers are reused for the next
// entry.
type dictionary struct {
	names    table[string]
	workers  table[registry.WorkerRef]
	streams  table[registry.StreamRef]
	interned map[string]string // decoding only: names from earlier entries, to avoid allocating them again
}

// table holds the values of one type in a dictionary.
type table[K comparable] struct {
	codec.Table[K]
	encoded codec.Fields // encoding only: the values so far, so that the entry's size is always known
}

// codeName encodes or decodes a name as its dictionary index. Encoding adds a new name to the dictionary. label
// identifies the field in decoding errors.
func (d *dictionary) codeName(f *codec.Fields, label string, s *string) {
	if codec.Ref(f, label, &d.names.Table, s) {
		d.names.encoded.Name("name", s)
	}
}

// codeWorker encodes or decodes a worker as its dictionary index. Encoding adds a new worker to the dictionary.
func (d *dictionary) codeWorker(f *codec.Fields, w *registry.WorkerRef) {
	if codec.Ref(f, "worker", &d.workers.Table, w) {
		d.codeWorkerItem(&d.workers.encoded, w)
	}
}

// codeWorkerItem encodes or decodes an item of the worker table: the instance name's index and the worker ID.
func (d *dictionary) codeWorkerItem(f *codec.Fields, w *registry.WorkerRef) {
	d.codeName(f, "instance name", &w.Instance)
	f.Int(&w.Worker)
}

// codeStream encodes or decodes a stream as its dictionary index. Encoding adds a new stream to the dictionary.
func (d *dictionary) codeStream(f *codec.Fields, s *registry.StreamRef) {
	if codec.Ref(f, "stream", &d.streams.Table, s) {
		d.codeStreamItem(&d.streams.encoded, s)
	}
}

// codeStreamItem encodes or decodes an item of the stream table: the indexes of its worker and location name.
func (d *dictionary) codeStreamItem(f *codec.Fields, s *registry.StreamRef) {
	d.codeWorker(f, &s.WorkerRef)
	d.codeName(f, "location name", &s.Location)
}

// fields encodes or decodes the dictionary itself: the name table, the worker table and, if withStreams is set, the
// stream table.
func (d *dictionary) fields(f *codec.Fields, withStreams bool) {
	codeTable(f, &d.names, "names", 1, func(s *string) { *s = d.intern(f.In.RawString("name", MaxName)) })
	codeTable(f, &d.workers, "workers", 2, func(w *registry.WorkerRef) { d.codeWorkerItem(f, w) })
	if withStreams {
		codeTable(f, &d.streams, "streams", 2, func(s *registry.StreamRef) { d.codeStreamItem(f, s) })
	}
}

// codeTable encodes or decodes a table as a count followed by the items. Encoding copies the items that were
// encoded when they were added. Decoding calls decodeItem for each item, and rejects a count for which the input is
// too short at minItemBytes per item. label identifies the table in decoding errors.
func codeTable[K comparable](f *codec.Fields, t *table[K], label string, minItemBytes int, decodeItem func(*K)) {
	if f.In == nil {
		f.Out = append(codec.AppendUint(f.Out, uint64(len(t.All))), t.encoded.Out...)
		return
	}
	t.All = t.All[:0]
	codec.List(f, label, minItemBytes, &t.All, decodeItem)
}

// reset empties the tables for the next entry. It keeps the interned names.
func (d *dictionary) reset() {
	d.names.reset()
	d.workers.reset()
	d.streams.reset()
}

func (t *table[K]) reset() {
	t.Reset()
	t.encoded.Out = t.encoded.Out[:0]
}

// maxEncodedSize returns an upper bound on the number of bytes that fields writes.
func (d *dictionary) maxEncodedSize() int {
	return 3*maxVarintLen + len(d.names.encoded.Out) + len(d.workers.encoded.Out) + len(d.streams.encoded.Out)
}

// maxInterned is the maximum number of names in dictionary.interned.
const maxInterned = 1 << 14

// intern returns name as a string that shares no memory with the entry. Most entries repeat the same few names, so
// the strings are cached. The cache is cleared when it is full.
func (d *dictionary) intern(name []byte) string {
	if s, ok := d.interned[string(name)]; ok {
		return s
	}
	if d.interned == nil || len(d.interned) >= maxInterned {
		d.interned = make(map[string]string)
	}
	s := string(name)
	d.interned[s] = s
	return s
}
