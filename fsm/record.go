package fsm

import (
	"encoding/binary"
	"slices"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Record kinds of a worker batch. Each record starts with a tag byte, which has the kind in its low four bits and
// flags in its high four bits.
const (
	recOps        = 1
	recRegister   = 2
	recDeregister = 3
	recSyncStart  = 4
	recSyncBatch  = 5
	recSyncEnd    = 6

	// recRegisterScoped is recRegister for a worker that separates scopes, because that tag has no flag left.
	recRegisterScoped = 7
	// recRegisterVersioned is recRegister followed by the protocol version of the worker's plugin.
	recRegisterVersioned = 8
	// recRegisterIdentified is recRegisterVersioned followed by the registration's ID.
	recRegisterIdentified = 9
)

// The parts of a tag byte.
const (
	tagKindMask   = 0x0f
	tagFlagsShift = 4
)

// recordCodec encodes or decodes the records of one worker batch in order. Its code methods decode if f.In is set,
// and encode otherwise.
type recordCodec struct {
	f      codec.Fields
	dict   dictionary
	lastAt registry.Micros // timestamp of the previous record, the base for delta encoding

	// Used only for decoding.
	skipKeys   bool           // true during validation, which does not need the keys
	keyBuf     []registry.Key // reused buffer for the keys of the current record
	currentOps registry.Ops   // reused value for the current Ops record
}

// codeHeader encodes or decodes the part of a batch before the records: session, number, time, dictionary and
// record count. It returns the record count. The count argument is used only for encoding.
func (x *recordCodec) codeHeader(f *codec.Fields, b *WorkerBatch, count int) int {
	f.Array16((*[16]byte)(&b.Session))
	f.Uint(&b.Number)
	codec.Ints(f, &b.At)
	x.dict.fields(f, true)
	if f.In != nil {
		return f.In.Count("records", 3)
	}
	f.Out = codec.AppendUint(f.Out, uint64(count))
	return count
}

// decodeNext decodes the next record. It returns one of the record types of WorkerBatch, except that operations are
// returned as a *registry.Ops to avoid an allocation. That value and all key slices are valid only until the next
// call.
func (x *recordCodec) decodeNext() any {
	tag := x.f.In.Byte()
	switch kind := tag & tagKindMask; kind {
	case recOps:
		x.currentOps = registry.Ops{}
		x.codeOps(&x.currentOps)
		return &x.currentOps
	case recRegister, recRegisterScoped, recRegisterVersioned, recRegisterIdentified:
		g := registry.Registration{SeparatesScopes: kind == recRegisterScoped}
		x.codeRegister(kind, &g)
		return g
	case recDeregister:
		return decodeRecord(x.codeDeregister)
	case recSyncStart:
		return decodeRecord(x.codeSyncStart)
	case recSyncBatch:
		return decodeRecord(x.codeSyncBatch)
	case recSyncEnd:
		return decodeRecord(x.codeSyncEnd)
	default:
		x.failUnknownTag(tag)
		return nil
	}
}

// decodeRecord returns a new record that the fields function has filled in.
func decodeRecord[T any](fields func(*T)) (record T) {
	fields(&record)
	return record
}

// codeOps encodes or decodes a run of admits and evicts. The evict bitmap is omitted if the run has only admits.
func (x *recordCodec) codeOps(o *registry.Ops) {
	hasEvicts := anyBitSet(o.Evict, len(o.Keys))
	x.codeTag(recOps, &o.Numbered, &o.Continues, &hasEvicts)
	x.dict.codeStream(&x.f, &o.Stream)
	x.codeTime(&o.At)
	if o.Numbered {
		x.f.Int(&o.First)
	}
	if n := x.codeKeys(&o.Keys); hasEvicts {
		x.codeEvictBitmap(&o.Evict, n)
	}
}

// registrationKind returns the oldest kind of record that can hold a registration.
func registrationKind(g registry.Registration) byte {
	switch {
	case g.ID != 0:
		return recRegisterIdentified
	case g.PluginProtocol != 0:
		return recRegisterVersioned
	case g.SeparatesScopes:
		return recRegisterScoped
	}
	return recRegister
}

// codeRegister encodes or decodes a registration record of the given kind.
func (x *recordCodec) codeRegister(kind byte, g *registry.Registration) {
	hasPeerURL := g.PeerInitURL != nil
	x.codeTag(kind, &g.ByHeartbeat, &hasPeerURL, &g.Plugin, &g.ReleasesPins)
	x.dict.codeWorker(&x.f, &g.WorkerRef)
	x.codeTime(&g.At)
	x.f.Name("ip", &g.IP)
	x.f.Int(&g.Port)
	x.f.NameIf(hasPeerURL, "peer url", &g.PeerInitURL)
	if kind >= recRegisterVersioned {
		x.f.Flags(&g.SeparatesScopes)
		x.f.Int(&g.PluginProtocol)
		x.f.Require(g.PluginProtocol != 0, "registration of kind %d without a protocol version", kind)
	}
	if kind == recRegisterIdentified {
		x.f.Int(&g.ID)
		x.f.Require(g.ID != 0, "registration of kind %d without an ID", kind)
	}
}

// codeDeregister encodes or decodes a deregistration record.
func (x *recordCodec) codeDeregister(d *Deregistration) {
	x.codeTag(recDeregister)
	x.dict.codeWorker(&x.f, &d.WorkerRef)
	x.codeTime(&d.At)
}

// codeSyncStart encodes or decodes the record that starts a full sync.
func (x *recordCodec) codeSyncStart(s *registry.SyncStart) {
	x.codeSyncHeader(recSyncStart, &s.Stream, &s.At, &s.SyncID)
	x.f.Int(&s.TotalKeys, &s.BatchCount)
}

// codeSyncBatch encodes or decodes one batch of keys of a full sync.
func (x *recordCodec) codeSyncBatch(s *registry.SyncBatch) {
	x.codeSyncHeader(recSyncBatch, &s.Stream, &s.At, &s.SyncID)
	x.f.Int(&s.BatchID)
	x.codeKeys(&s.Keys)
}

// codeSyncEnd encodes or decodes the record that ends a full sync.
func (x *recordCodec) codeSyncEnd(s *registry.SyncEnd) {
	x.codeSyncHeader(recSyncEnd, &s.Stream, &s.At, &s.SyncID)
	x.f.Int(&s.TotalKeys)
}

// codeSyncHeader encodes or decodes the fields that all three full sync records start with.
func (x *recordCodec) codeSyncHeader(kind byte, s *registry.StreamRef, at *registry.Micros, id *string) {
	x.codeTag(kind)
	x.dict.codeStream(&x.f, s)
	x.codeTime(at)
	x.f.Name("sync id", id)
}

// codeTag encodes or decodes a record's tag byte. When decoding, decodeNext has already consumed the byte, so
// codeTag only extracts the flags. An unknown flag is an error.
func (x *recordCodec) codeTag(kind byte, flags ...*bool) {
	c := x.f.In
	if c == nil {
		x.f.Out = append(x.f.Out, kind|byte(codec.Pack(flags...))<<tagFlagsShift)
		return
	}
	tag := c.Data[c.Off-1]
	allKnown := codec.Unpack(uint64(tag>>tagFlagsShift), flags...)
	if !allKnown {
		x.failUnknownTag(tag)
	}
}

// failUnknownTag records a decoding error at the tag byte that was just read. The error attributes the tag to a
// newer build.
func (x *recordCodec) failUnknownTag(tag byte) {
	x.f.In.Off--
	x.f.In.FailNewer("record tag 0x%02x is not known", tag)
}

// codeTime encodes or decodes a record's timestamp as a delta from the previous record's timestamp.
func (x *recordCodec) codeTime(t *registry.Micros) {
	if c := x.f.In; c != nil {
		*t = x.lastAt + registry.Micros(c.Int())
	} else {
		x.f.Out = codec.AppendInt(x.f.Out, int64(*t-x.lastAt))
	}
	x.lastAt = *t
}

// codeKeys encodes or decodes a list of keys and returns its length. Decoded keys use x.keyBuf. If x.skipKeys is
// set, decoding skips the keys and leaves the list unchanged.
func (x *recordCodec) codeKeys(list *[]registry.Key) int {
	if c := x.f.In; c != nil {
		n := c.Count("keys", keyWidth)
		if raw := c.Bytes(n * keyWidth); !x.skipKeys {
			keys := slices.Grow(x.keyBuf[:0], n)[:n]
			for i := range keys {
				keys[i] = registry.Key(binary.LittleEndian.Uint64(raw[keyWidth*i : keyWidth*i+keyWidth]))
			}
			*list = keys
			x.keyBuf = keys
		}
		return n
	}
	n := len(*list)
	out := slices.Grow(codec.AppendUint(x.f.Out, uint64(n)), keyWidth*n)
	for _, k := range *list {
		out = binary.LittleEndian.AppendUint64(out, uint64(k))
	}
	x.f.Out = out
	return n
}

// codeEvictBitmap encodes or decodes the evict bitmap of n operations. At least one bit must be set. A decoded
// bitmap aliases the entry.
func (x *recordCodec) codeEvictBitmap(m *registry.Bitmap, n int) {
	size := (n + 7) / 8
	if c := x.f.In; c != nil {
		b := c.Bytes(size)
		*m = b
		hasExtraBits := c.Err == nil && n%8 != 0 && b[size-1]>>(n%8) != 0
		if hasExtraBits {
			c.Fail("evict bitmap has bits beyond operation %d", n)
		} else if !anyBitSet(b, n) {
			c.Fail("evict bitmap is empty")
		}
		return
	}
	at := len(x.f.Out)
	x.f.Out = append(x.f.Out, make([]byte, size)...)
	out := x.f.Out[at:]
	copy(out, *m)
	if n%8 != 0 {
		out[size-1] &= lastByteMask(n)
	}
}

// lastByteMask returns the bits that a bitmap of n bits uses in its last byte, if n is not a multiple of 8.
func lastByteMask(n int) byte { return 1<<(n%8) - 1 }

// anyBitSet reports whether any of the first n bits of m is set.
func anyBitSet(m registry.Bitmap, n int) bool {
	for i, v := range m[:min(len(m), (n+7)/8)] {
		if i == n/8 {
			v &= lastByteMask(n)
		}
		if v != 0 {
			return true
		}
	}
	return false
}
