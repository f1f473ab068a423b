package coordinator

import (
	"math"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// fleet is all that has no block of its own.
func fleet(f *codec.Fields, w *directory.Whole) {
	f.Count("chunk size", &w.ChunkSize)
	f.Uint(&w.Changes.Registered, &w.Changes.Again, &w.Changes.Deregistered, &w.Changes.Expired)
	f.Uint(&w.Counts.Applied, &w.Counts.Missing, &w.Counts.Dropped)
	codec.List(f, "servers", 16, &w.Servers, func(s *directory.Server) {
		registration(f, &s.Registration)
		f.Bool(&s.Again)
	})
	codec.List(f, "streams", 14, &w.Cursors, func(c *directory.Cursor) { cursor(f, c) })
	codec.List(f, "quotas", 2, &w.Quotas, func(q *directory.Quota) {
		f.Name("salt", &q.Salt)
		f.Count("quota", &q.Bytes)
	})
	limit(f, &w.DefaultQuota)
	codec.List(f, "positions", 2, &w.Positions, func(p *directory.Position) { position(f, p) })
	codec.List(f, "changes of pins", 8, &w.Once, f.Fixed)
	f.Uint(&w.Generation)
	codec.List(f, "losses", 7, &w.Losses, func(l *directory.Loss) {
		pool(f, &l.Pool)
		codec.Ints(f, &l.Since)
		f.Uint(&l.Last)
		f.Int(&l.Batches, &l.Events)
		f.Flags(&l.Certain, &l.Unlistable)
	})
	h, l := &w.Healing, &w.Healing.Listing
	f.Uint(&h.Losses, &h.Repairs, &h.Added, &h.Removed, &l.Term, &l.Number, &l.Seen)
	pool(f, &l.Pool)
	f.Int(&l.Changed)
	if f.Bytes("filter", math.MaxInt32, &l.Filter); f.In != nil && len(l.Filter) == 0 {
		l.Filter = nil // the repair has ended
	}
}

// cursor is how far the reports of a server have come.
func cursor(f *codec.Fields, c *directory.Cursor) {
	f.Name("server", &c.Instance)
	f.Int(&c.Incarnation)
	f.Flags(&c.Gap, &c.Left, &c.Silent, &c.Renewed)
	place(f, &c.Next)
	f.Int(&c.Missing, &c.Dropped, &c.Reported)
	codec.Ints(f, &c.Sent, &c.GapSince, &c.Since)
	f.Int(&c.Revision)
	codec.List(f, "holes", 4, &c.Holes, func(h *directory.Hole) {
		place(f, &h.From)
		place(f, &h.To)
	})
	codec.List(f, "incarnations", 1, &c.Ended, func(n *int64) { f.Int(n) })
	codec.List(f, "capacities", 3, &c.Capacities, func(o *directory.Declared) {
		holder(f, &o.Tier, &o.Shared, &o.Backend)
		f.Count("capacity", &o.Bytes)
	})
	codec.List(f, "pools", 2, &c.Mounts, func(m *directory.Mount) {
		f.Name("backend", &m.Backend)
		f.Bool(&m.Shared)
	})
}

func place(f *codec.Fields, p *directory.Place) {
	f.Count("batch", &p.Seq)
	f.Count("part", &p.Part)
}

// refused are the counts of batches that changed nothing.
func refused(f *codec.Fields, n *directory.Counts) {
	f.Uint(&n.Duplicate, &n.Late, &n.Stale, &n.Refused)
}

func pinned(f *codec.Fields, all *[]directory.Pin) {
	codec.List(f, "pins", 5, all, func(p *directory.Pin) {
		f.Bytes("hash", chunks.MaxHash, &p.Hash)
		f.Name("model", &p.Model)
		f.Name("salt", &p.Salt)
		f.Int(&p.Rank, &p.Count)
		if f.Version >= version2 {
			tags(f, &p.Tags)
			f.Count("end of a lease", &p.Until)
			f.Count("renewal of a lease", &p.Renew)
			f.Count("leased bytes", &p.Bytes)
		}
	})
}

func tags(f *codec.Fields, v *chunks.Tags) {
	codec.Field(f, v, func(c *codec.Reader) chunks.Tags {
		t := chunks.Tags(c.RawString("tags", chunks.MaxTags))
		if c.Err == nil && !t.Valid() {
			c.Fail("tags %q", string(t))
		}
		return t
	}, func(b []byte, t chunks.Tags) []byte { return codec.AppendString(b, string(t)) })
}

// family has a model and a tenant, for which name is called.
func family(f *codec.Fields, x *chunks.Family, name func(what string, v *string)) {
	name("model", &x.Model)
	name("salt", &x.Salt)
	f.Int(&x.Group, &x.Ranks)
	f.Small("bytes in a hash", chunks.MaxHash, &x.Width)
	if f.Version >= version2 {
		tags(f, &x.Tags)
	}
}

// tier is that of a holder, with more flags.
func tier(f *codec.Fields, t *chunks.Tier, shared *bool, more ...*bool) {
	l2 := *t == chunks.L2
	if f.Flags(append([]*bool{&l2, shared}, more...)...); f.In != nil {
		if *t = chunks.L1; l2 {
			*t = chunks.L2
		}
	}
}

// holder tells where in a server something is.
func holder(f *codec.Fields, t *chunks.Tier, shared *bool, backend *string) {
	tier(f, t, shared)
	f.Name("backend", backend)
}

func pool(f *codec.Fields, p *directory.Pool) {
	f.Name("server", &p.Instance)
	f.Name("backend", &p.Backend)
}
