package fsm

import (
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// dictionary numbers the names, workers and streams of one entry in the order in which they are first used. The rest
// of the entry has their numbers. Its memory is used again for the next entry.
type dictionary struct {
	names   table[string]
	workers table[registry.WorkerRef]
	streams table[registry.StreamRef]
	known   map[string]string // names that were read
}

// table is one part of a dictionary. A new item is written at once, so that the size of the entry is known.
type table[K comparable] struct {
	codec.Table[K]
	items codec.Fields
}

func (d *dictionary) name(f *codec.Fields, what string, s *string) {
	if codec.Ref(f, what, &d.names.Table, s) {
		d.names.items.Name("name", s)
	}
}

func (d *dictionary) worker(f *codec.Fields, w *registry.WorkerRef) {
	if codec.Ref(f, "worker", &d.workers.Table, w) {
		d.workerItem(&d.workers.items, w)
	}
}

func (d *dictionary) workerItem(f *codec.Fields, w *registry.WorkerRef) {
	d.name(f, "instance name", &w.Instance)
	f.Int(&w.Worker)
}

func (d *dictionary) stream(f *codec.Fields, s *registry.StreamRef) {
	if codec.Ref(f, "stream", &d.streams.Table, s) {
		d.streamItem(&d.streams.items, s)
	}
}

func (d *dictionary) streamItem(f *codec.Fields, s *registry.StreamRef) {
	d.worker(f, &s.WorkerRef)
	d.name(f, "location name", &s.Location)
}

// fields has names and workers, and the streams where the entry has any.
func (d *dictionary) fields(f *codec.Fields, streams bool) {
	items(f, &d.names, "names", 1, func(s *string) { *s = d.intern(f.In.RawString("name", MaxName)) })
	items(f, &d.workers, "workers", 2, func(w *registry.WorkerRef) { d.workerItem(f, w) })
	if streams {
		items(f, &d.streams, "streams", 2, func(s *registry.StreamRef) { d.streamItem(f, s) })
	}
}

// items encodes or decodes all items of a table. Each item takes at least the given number of bytes.
func items[K comparable](f *codec.Fields, t *table[K], what string, least int, read func(*K)) {
	if f.In == nil {
		f.Out = append(codec.AppendUint(f.Out, uint64(len(t.All))), t.items.Out...)
		return
	}
	t.All = t.All[:0]
	codec.List(f, what, least, &t.All, read)
}

func (d *dictionary) reset() {
	d.names.reset()
	d.workers.reset()
	d.streams.reset()
}

func (t *table[K]) reset() {
	t.Reset()
	t.items.Out = t.items.Out[:0]
}

// len bounds what fields write.
func (d *dictionary) len() int {
	return 3*maxUint + len(d.names.items.Out) + len(d.workers.items.Out) + len(d.streams.items.Out)
}

const maxInterned = 1 << 14

// intern returns a copy of a name. The same few come with every entry, so it remembers them;
// when there are too many, it forgets them all at once.
func (d *dictionary) intern(name []byte) string {
	if s, ok := d.known[string(name)]; ok {
		return s
	}
	if d.known == nil || len(d.known) >= maxInterned {
		d.known = make(map[string]string)
	}
	s := string(name)
	d.known[s] = s
	return s
}
