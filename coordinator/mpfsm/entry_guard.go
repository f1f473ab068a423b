package mpfsm

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file deduplicates writes at format level 3. From level 4 on, proposers use write tickets (entry_tickets.go).

// guardable maps the entry types that overwrite a value unconditionally to the version that can be guarded. All other
// entries carry their own precondition or idempotency key: a registration ID, a stream position, a term or a nonce.
var guardable = map[fsm.Type]uint8{
	TypeRegister: version1, TypeDeregister: version1, TypeForget: version1,
	TypeQuota: version1, TypeDefaultQuota: version1, TypeBindChunkSize: version2,
}

// guarded wraps a guardable entry with an idempotency key.
type guarded struct {
	key       uint64
	innerType fsm.Type
	inner     entry
}

// entryBody returns an encoded entry without its header and its checksum.
func entryBody(entry []byte) []byte {
	const headerBytes, checksumBytes = 4, 4
	return entry[headerBytes : len(entry)-checksumBytes]
}

func (g *guarded) fields(f *codec.Fields) {
	f.Fixed(&g.key)
	f.Byte((*uint8)(&g.innerType))
	if f.In != nil {
		if guardable[g.innerType] == 0 {
			f.In.Fail("a guarded entry of type %d", g.innerType)
			return
		}
		g.inner = entryTypes[g.innerType].empty()
	}
	f.Version = int(guardable[g.innerType])
	g.inner.fields(f)
}

// apply applies the inner entry unless it is a duplicate. Registrations and deregistrations are compared by their
// times and store no key, because a large fleet that registers would evict all other keys from the state.
func (g *guarded) apply(d *directory.Directory) fsm.PlaneResult {
	if d.Superseded(0, g.inner.(overwrite).target(), false) {
		// The entry was proposed before the level rose to 4, so it may be older than a write that had a ticket.
		return fsm.PlaneResult{ticketRequired}
	}
	switch e := g.inner.(type) {
	case *register:
		if d.NextChangeTime(e.ID, e.At) != e.At {
			return encodeResult(directory.RegisterResult{Late: true}, registeredFields)
		}
		return e.apply(d)
	case *deregister:
		if e.registrationID == 0 && d.NextChangeTime(e.id, e.at) != e.at {
			return nil
		}
		return e.apply(d)
	}
	if d.HasIdempotencyKey(g.key) {
		return g.duplicateResult(d)
	}
	out := g.inner.apply(d)
	if _, isQuota := g.inner.(*quota); isQuota {
		if _, err := decodeChanged(out); err != nil {
			return out // the key is not stored, so that a duplicate also reports the limit
		}
	}
	d.RecordIdempotencyKey(g.key)
	return out
}

// duplicateResult returns the result of an entry whose key is already stored.
func (g *guarded) duplicateResult(d *directory.Directory) fsm.PlaneResult {
	switch g.inner.(type) {
	case *quota:
		return encodeResult(changed{}, changedFields)
	case *setChunkSize:
		return encodeResult(d.ChunkSize(), int64Fields)
	}
	return nil
}
