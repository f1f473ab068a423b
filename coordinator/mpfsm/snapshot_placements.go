package mpfsm

import (
	"encoding/binary"
	"math"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// placementPageFields encodes or decodes one page of the placement table. From version2 on, rows include the minute of
// their last use. From version5 on, they do so as a long stamp.
func placementPageFields(f *codec.Fields, p *chunks.Page) {
	f.Uint(&p.Clock)
	if f.Version >= version2 {
		f.Int(&p.Since)
	}
	if f.Version >= version5 {
		f.Count("reference minute", &p.Reference)
		f.Count("latest minute", &p.Latest)
	}
	codec.List(f, "hidden servers", 1, &p.Hidden, func(id *string) { f.Name("server", id) })
	codec.List(f, "families", 5, &p.Families, func(x *chunks.Family) { familyFields(f, x, f.Name) })
	codec.List(f, "holders", 4, &p.Holders, func(h *chunks.Holder) {
		f.Name("server", &h.Instance)
		f.Int(&h.Incarnation)
		holderFields(f, &h.Tier, &h.Shared, &h.Backend)
	})
	if f.In == nil {
		f.Out = appendRows(f.Out, p, f.Version)
	} else {
		readRows(f.In, p, f.Version)
	}
}

// appendRows encodes the rows of a page. It bypasses codec.Fields, which is two to three times slower, because a
// table has millions of rows.
func appendRows(b []byte, p *chunks.Page, version int) []byte {
	b = codec.AppendUint(b, uint64(len(p.Rows)))
	for i := range p.Rows {
		r := &p.Rows[i]
		b = codec.AppendUint(codec.AppendUint(b, uint64(r.Family)), uint64(r.Held))
		b = codec.AppendUint(binary.LittleEndian.AppendUint16(b, r.Counted), r.Used)
		if version >= version5 {
			b = append(binary.LittleEndian.AppendUint16(b, uint16(r.Stamp)), byte(r.Stamp>>16))
		} else if version >= version2 {
			b = binary.LittleEndian.AppendUint16(b, r.Minute)
		}
	}
	b = append(codec.AppendUint(b, uint64(len(p.Hashes))), p.Hashes...)
	b = codec.AppendUint(b, uint64(len(p.Held)))
	for i := range p.Held {
		h := &p.Held[i]
		b = binary.LittleEndian.AppendUint16(codec.AppendUint(b, uint64(h.Holder)), h.Ranks)
		b = codec.AppendInt(b, h.Size)
	}
	b = codec.AppendUint(b, uint64(len(p.Accesses)))
	for _, n := range p.Accesses {
		b = codec.AppendUint(b, n)
	}
	return b
}

// readRows decodes the output of appendRows and appends the rows to p.
func readRows(c *codec.Reader, p *chunks.Page, version int) {
	for range c.Count("rows", 5) {
		r := chunks.Row{Family: c.Uint32("family"), Held: c.Uint32("placements"), Counted: c.Fixed16(), Used: c.Uint()}
		if version >= version5 {
			r.Stamp = uint32(c.Fixed16()) | uint32(c.Byte())<<16
		} else if version >= version2 {
			r.Minute = c.Fixed16()
		}
		p.Rows = append(p.Rows, r)
	}
	p.Hashes = c.RawString("hashes", math.MaxInt32)
	for range c.Count("placements", 4) {
		h := chunks.PageRecord{Holder: c.Uint32("holder"), Ranks: c.Fixed16(), Size: c.Int()}
		p.Held = append(p.Held, h)
		if h.Size < 0 {
			c.Fail("size %d", h.Size)
		}
	}
	for range c.Count("accesses", 1) {
		p.Accesses = append(p.Accesses, c.Uint())
	}
}
