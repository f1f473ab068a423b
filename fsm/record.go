package fsm

import (
	"encoding/binary"
	"slices"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// The records of a worker batch. Each opens with one byte: the kind in its low half,
// flags in its high half.
const (
	recOps        = 1
	recRegister   = 2
	recDeregister = 3
	recSyncStart  = 4
	recSyncBatch  = 5
	recSyncEnd    = 6
)

// records are those of one batch, written or read one after the other.
type records struct {
	f      codec.Fields
	names  dictionary
	lastAt registry.Micros

	// For reading.
	skipKeys bool
	scratch  []registry.Key // the keys of the latest record
	run      registry.Ops   // the latest one
}

// head has what precedes the records, and returns how many these are; a writer says so.
func (x *records) head(f *codec.Fields, b *WorkerBatch, count int) int {
	f.Array16((*[16]byte)(&b.Session))
	f.Uint(&b.Number)
	codec.Ints(f, &b.At)
	x.names.fields(f, true)
	if f.In != nil {
		return f.In.Count("records", 3)
	}
	f.Out = codec.AppendUint(f.Out, uint64(count))
	return count
}

// next decodes the next record. The types are those of a WorkerBatch, except that operations are returned as a
// *registry.Ops. That value and all key slices are reused by the next call.
func (x *records) next() any {
	switch first := x.f.In.Byte(); first & 0x0f {
	case recOps:
		x.run = registry.Ops{}
		x.ops(&x.run)
		return &x.run
	case recRegister:
		return read(x.register)
	case recDeregister:
		return read(x.deregister)
	case recSyncStart:
		return read(x.syncStart)
	case recSyncBatch:
		return read(x.syncBatch)
	case recSyncEnd:
		return read(x.syncEnd)
	default:
		x.unknown(first)
		return nil
	}
}

func read[T any](fields func(*T)) (record T) {
	fields(&record)
	return record
}

func (x *records) ops(o *registry.Ops) {
	evicts := evicts(o.Evict, len(o.Keys))
	x.tag(recOps, &o.Numbered, &o.Continues, &evicts)
	x.names.stream(&x.f, &o.Stream)
	x.at(&o.At)
	if o.Numbered {
		x.f.Int(&o.First)
	}
	if n := x.keys(&o.Keys); evicts {
		x.bitmap(&o.Evict, n)
	}
}

func (x *records) register(g *registry.Registration) {
	peer := g.PeerInitURL != nil
	x.tag(recRegister, &g.ByHeartbeat, &peer)
	x.names.worker(&x.f, &g.WorkerRef)
	x.at(&g.At)
	x.f.Name("ip", &g.IP)
	x.f.Int(&g.Port)
	x.f.NameIf(peer, "peer url", &g.PeerInitURL)
}

func (x *records) deregister(d *Deregistration) {
	x.tag(recDeregister)
	x.names.worker(&x.f, &d.WorkerRef)
	x.at(&d.At)
}

func (x *records) syncStart(s *registry.SyncStart) {
	x.sync(recSyncStart, &s.Stream, &s.At, &s.SyncID)
	x.f.Int(&s.TotalKeys, &s.BatchCount)
}

func (x *records) syncBatch(s *registry.SyncBatch) {
	x.sync(recSyncBatch, &s.Stream, &s.At, &s.SyncID)
	x.f.Int(&s.BatchID)
	x.keys(&s.Keys)
}

func (x *records) syncEnd(s *registry.SyncEnd) {
	x.sync(recSyncEnd, &s.Stream, &s.At, &s.SyncID)
	x.f.Int(&s.TotalKeys)
}

// sync has what the three records of a full sync begin with.
func (x *records) sync(kind byte, s *registry.StreamRef, at *registry.Micros, id *string) {
	x.tag(kind)
	x.names.stream(&x.f, s)
	x.at(at)
	x.f.Name("sync id", id)
}

// tag has the first byte of a record, which a reader has just passed: its kind, and the flags that it may have.
func (x *records) tag(kind byte, flags ...*bool) {
	if c := x.f.In; c == nil {
		x.f.Out = append(x.f.Out, kind|byte(codec.Pack(flags...))<<4)
	} else if first := c.Data[c.Off-1]; !codec.Unpack(uint64(first>>4), flags...) {
		x.unknown(first)
	}
}

func (x *records) unknown(first byte) {
	x.f.In.Off--
	x.f.In.FailNewer("record tag 0x%02x is not known", first)
}

// at is a record's time, as the difference from that of the record before.
func (x *records) at(t *registry.Micros) {
	if c := x.f.In; c != nil {
		*t = x.lastAt + registry.Micros(c.Int())
	} else {
		x.f.Out = codec.AppendInt(x.f.Out, int64(*t-x.lastAt))
	}
	x.lastAt = *t
}

// keys returns how many there are.
func (x *records) keys(all *[]registry.Key) int {
	if c := x.f.In; c != nil {
		n := c.Count("keys", keyWidth)
		if raw := c.Bytes(n * keyWidth); !x.skipKeys {
			keys := slices.Grow(x.scratch[:0], n)[:n]
			for i := range keys {
				keys[i] = registry.Key(binary.LittleEndian.Uint64(raw[keyWidth*i : keyWidth*i+keyWidth]))
			}
			*all, x.scratch = keys, keys
		}
		return n
	}
	n := len(*all)
	out := slices.Grow(codec.AppendUint(x.f.Out, uint64(n)), keyWidth*n)
	for _, k := range *all {
		out = binary.LittleEndian.AppendUint64(out, uint64(k))
	}
	x.f.Out = out
	return n
}

// bitmap is one with a bit for each of n operations, at least one of which is set. What is read is not copied.
func (x *records) bitmap(m *registry.Bitmap, n int) {
	size := (n + 7) / 8
	if c := x.f.In; c != nil {
		b := c.Bytes(size)
		if *m = b; c.Err == nil && n%8 != 0 && b[size-1]>>(n%8) != 0 {
			c.Fail("evict bitmap has bits beyond operation %d", n)
		} else if !evicts(b, n) {
			c.Fail("evict bitmap is empty")
		}
		return
	}
	at := len(x.f.Out)
	x.f.Out = append(x.f.Out, make([]byte, size)...)
	out := x.f.Out[at:]
	if copy(out, *m); n%8 != 0 {
		out[size-1] &= 1<<(n%8) - 1
	}
}

// evicts reports whether one of the first n bits is set.
func evicts(m registry.Bitmap, n int) bool {
	for i, v := range m[:min(len(m), (n+7)/8)] {
		if i == n/8 {
			v &= 1<<(n%8) - 1
		}
		if v != 0 {
			return true
		}
	}
	return false
}
