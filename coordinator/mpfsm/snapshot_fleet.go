package mpfsm

import (
	"math"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// fleetFields encodes or decodes the first snapshot block: the servers, event streams, quotas, source positions,
// idempotency keys and repair state.
func fleetFields(f *codec.Fields, w *directory.FullState) {
	f.Count("chunk size", &w.ChunkSize)
	f.Uint(&w.Changes.Registered, &w.Changes.Again, &w.Changes.Deregistered, &w.Changes.Expired)
	f.Uint(&w.Stats.Applied, &w.Stats.Missing, &w.Stats.Dropped)
	codec.List(f, "servers", 16, &w.Servers, func(s *directory.Server) {
		registrationFields(f, &s.Registration)
		f.Bool(&s.Again)
	})
	codec.List(f, "streams", 14, &w.Cursors, func(c *directory.Cursor) { cursorFields(f, c) })
	codec.List(f, "quotas", 2, &w.Quotas, func(q *directory.Quota) {
		f.Name("salt", &q.Salt)
		f.Count("quota", &q.Bytes)
	})
	quotaBytesFields(f, &w.DefaultQuota)
	codec.List(f, "positions", 2, &w.Positions, func(p *directory.Position) { sourcePositionFields(f, p) })
	codec.List(f, "changes of pins", 8, &w.Once, f.Fixed)
	f.Uint(&w.Generation)
	codec.List(f, "losses", 7, &w.Losses, func(l *directory.IncompletePool) {
		poolFields(f, &l.Pool)
		codec.Ints(f, &l.Since)
		f.Uint(&l.Last)
		f.Int(&l.Batches, &l.Events)
		f.Flags(&l.Certain, &l.Unlistable)
	})
	h := &w.Repair
	l := &w.Repair.Listing
	f.Uint(&h.Losses, &h.Repairs, &h.Added, &h.Removed, &l.Term, &l.Number, &l.Seen)
	poolFields(f, &l.Pool)
	f.Int(&l.Changed)
	f.Bytes("filter", math.MaxInt32, &l.Filter)
	if f.In != nil && len(l.Filter) == 0 {
		l.Filter = nil // No repair is running.
	}
}

// cursorFields encodes or decodes the state of one server's event stream.
func cursorFields(f *codec.Fields, c *directory.Cursor) {
	f.Name("server", &c.Instance)
	f.Int(&c.Incarnation)
	f.Flags(&c.Gap, &c.Deregistered, &c.Absent, &c.Renewed)
	streamPositionFields(f, &c.Next)
	f.Int(&c.Missing, &c.Dropped, &c.Reported)
	codec.Ints(f, &c.Sent, &c.GapSince, &c.Since)
	f.Int(&c.Revision)
	codec.List(f, "holes", 4, &c.Holes, func(h *directory.Hole) {
		streamPositionFields(f, &h.From)
		streamPositionFields(f, &h.To)
	})
	codec.List(f, "incarnations", 1, &c.Ended, func(n *int64) { f.Int(n) })
	codec.List(f, "capacities", 3, &c.Capacities, func(o *directory.DeclaredCapacity) {
		holderFields(f, &o.Tier, &o.Shared, &o.Backend)
		f.Count("capacity", &o.Bytes)
	})
	codec.List(f, "pools", 2, &c.Mounts, func(m *directory.Mount) {
		f.Name("backend", &m.Backend)
		f.Bool(&m.Shared)
	})
}

// streamPositionFields encodes or decodes a position in an event stream: a batch number and a part number.
func streamPositionFields(f *codec.Fields, p *directory.StreamPosition) {
	f.Count("batch", &p.Seq)
	f.Count("part", &p.Part)
}

// unappliedCountsFields encodes or decodes the counts of batches that were not applied. The digest does not cover them.
func unappliedCountsFields(f *codec.Fields, n *directory.BatchStats) {
	f.Uint(&n.Duplicate, &n.Late, &n.Stale, &n.Rejected)
}

// keyPinsFields encodes or decodes pins and leases of individual keys. Pin objects are in snapshot_pins.go.
func keyPinsFields(f *codec.Fields, all *[]directory.Pin) {
	codec.List(f, "pins", 5, all, func(p *directory.Pin) {
		f.Bytes("hash", chunks.MaxHash, &p.Hash)
		f.Name("model", &p.Model)
		f.Name("salt", &p.Salt)
		f.Int(&p.Rank, &p.Count)
		if f.Version >= version2 {
			tagsFields(f, &p.Tags)
			f.Count("end of a lease", &p.Until)
			f.Count("renewal of a lease", &p.Renew)
			f.Count("leased bytes", &p.Bytes)
		}
	})
}

// tagsFields encodes or decodes the tags of a key. Decoding rejects malformed tags.
func tagsFields(f *codec.Fields, v *chunks.Tags) {
	codec.Field(f, v, func(c *codec.Reader) chunks.Tags {
		t := chunks.Tags(c.RawString("tags", chunks.MaxTags))
		if c.Err == nil && !t.Valid() {
			c.Fail("tags %q", string(t))
		}
		return t
	}, func(b []byte, t chunks.Tags) []byte { return codec.AppendString(b, string(t)) })
}

// familyFields encodes or decodes a key family. nameField handles the model and the salt, so that an entry can replace
// them with indexes into its dictionary.
func familyFields(f *codec.Fields, x *chunks.Family, nameField func(what string, v *string)) {
	nameField("model", &x.Model)
	nameField("salt", &x.Salt)
	f.Int(&x.Group, &x.Ranks)
	f.Small("bytes in a hash", chunks.MaxHash, &x.Width)
	if f.Version >= version2 {
		tagsFields(f, &x.Tags)
	}
}

// tierFields encodes or decodes a holder's tier, its shared flag and any extra flags as one byte.
func tierFields(f *codec.Fields, t *chunks.Tier, shared *bool, extraFlags ...*bool) {
	isL2 := *t == chunks.L2
	f.Flags(append([]*bool{&isL2, shared}, extraFlags...)...)
	if f.In == nil {
		return
	}
	*t = chunks.L1
	if isL2 {
		*t = chunks.L2
	}
}

// holderFields encodes or decodes a storage location within a server: its tier, shared flag and backend.
func holderFields(f *codec.Fields, t *chunks.Tier, shared *bool, backend *string) {
	tierFields(f, t, shared)
	f.Name("backend", backend)
}

// poolFields encodes or decodes the identity of an L2 pool.
func poolFields(f *codec.Fields, p *directory.Pool) {
	f.Name("server", &p.Instance)
	f.Name("backend", &p.Backend)
}
