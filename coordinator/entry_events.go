package coordinator

import (
	"bytes"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// MaxBatches is how many batches fit into one entry.
const MaxBatches = 10_000

// events are batches of MP servers, with what is to be applied together with them.
type events struct {
	generation uint64
	positions  []directory.Position
	batches    []directory.Batch
	at         int64 // since version2: when it was proposed, in Unix seconds; 0 if unknown
	// withParents is true if the contents carry their parents and go only to the prefix store: in version3, and in
	// version4 if a batch has contents.
	withParents bool
	// ordered is true for version4, whose batches are applied with directory.Directory.ApplyOrdered.
	ordered bool
}

// EncodeEvents returns the entry that applies batches, in order. It must not become larger
// than fsm.MaxEntry: SplitBatch makes parts of a large batch, and EventsSize tells how much one
// takes. generation is that of the contents (directory.ContentSpace), and the positions are
// how far the sources were read from which the batches come, if they have any.
func EncodeEvents(generation uint64, batches []directory.Batch, positions ...directory.Position) []byte {
	return encodeEvents(&events{generation: generation, positions: positions, batches: batches})
}

func encodeEvents(e *events) []byte {
	if e.ordered {
		return encode(TypeEvents, version4, e)
	}
	if e.withParents {
		return encode(TypeEvents, version3, e)
	}
	if e.at != 0 {
		return encode(TypeEvents, version2, e)
	}
	return encode(TypeEvents, versionOf(e.batches...), e)
}

// EncodeReports is EncodeReportsAt an unknown time.
//
// Deprecated: without a time, nobody knows when chunks were used.
func EncodeReports(d *directory.Directory, memory int64, batches []directory.Batch,
	positions ...directory.Position) []byte {
	return EncodeReportsAt(d, time.Time{}, memory, batches, positions...)
}

// EncodeReportsAt is EncodeEvents for the proposer of what servers report now: it leaves out the keys that the
// log does not take now (directory.Directory.Prepare). What they say was used then.
//
// From format level 4 on, contents carry their parents (directory.Directory.ResolveParents). Below that level, the
// state keeps two generations of contents. When the younger one takes half of the memory, the next entry starts a new
// generation and drops the older one, unless memory is 0.
//
// Ownership: the batches get other Runs; the old ones are not changed.
func EncodeReportsAt(d *directory.Directory, at time.Time, memory int64, batches []directory.Batch,
	positions ...directory.Position) []byte {
	generation, bytes := d.ContentSpace()
	if memory > 0 && bytes > 0 && bytes >= memory/2 {
		generation++
	}
	for i := range batches {
		d.Prepare(&batches[i])
	}
	e := events{generation: generation, positions: positions, batches: batches}
	e.ordered = d.KnowsLevel4()
	if d.KnowsLevel3() {
		e.at = max(at.Add(time.Second-1).Unix(), 0)
	}
	return encodeEvents(&e)
}

func (e *events) fields(f *codec.Fields) {
	f.Uint(&e.generation)
	if f.Version >= version2 {
		f.Count("time", &e.at)
	}
	codec.List(f, "positions", 2, &e.positions, func(p *directory.Position) { position(f, p) })
	batches(f, &e.batches)
	hasContents := func(b directory.Batch) bool { return len(b.Contents) > 0 }
	e.ordered = f.Version >= version4
	e.withParents = f.Version == version3 || e.ordered && slices.ContainsFunc(e.batches, hasContents)
}

func position(f *codec.Fields, p *directory.Position) {
	f.Name("source", &p.Source)
	f.Count("position", &p.Next)
}

// batches stand behind the names and families that they use.
func batches(f *codec.Fields, all *[]directory.Batch) {
	if f.In == nil {
		size := 64
		for i := range *all {
			size += EventsSize(&(*all)[i])
		}
		f.Out = slices.Grow(f.Out, size)
	}
	d := dictionaryOf(f, *all)
	codec.List(f, "batches", 10, all, func(b *directory.Batch) {
		if len(*all) > MaxBatches {
			f.Require(false, "%d batches, limit %d", len(*all), MaxBatches)
			return
		}
		batch(f, d, b)
	})
}

func batch(f *codec.Fields, d *dictionary, b *directory.Batch) {
	f.Byte((*uint8)(&b.Type))
	if f.In != nil && (b.Type < directory.Store || b.Type > directory.Config) {
		f.In.FailNewer("batch of type %d, this build knows 1 to 4", b.Type)
	}
	tier(f, &b.Tier, &b.Shared, &b.More)
	listed(f, d, "server", &b.Instance)
	listed(f, d, "backend", &b.Backend)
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
	if runs(f, d, b); b.Type == directory.Store {
		contents(f, &b.Contents)
	}
}

// keys are the runs of a batch of this type, and nothing else of it.
func keys(f *codec.Fields, t directory.EventType, families *[]chunks.Family, of *[]chunks.Run) {
	b := directory.Batch{Type: t, Families: *families, Runs: *of}
	if runs(f, dictionaryOf(f, []directory.Batch{b}), &b); f.In != nil {
		*families, *of = b.Families, b.Runs
	}
}

// versionOf returns that of an entry with batches.
func versionOf(batches ...directory.Batch) int {
	for i := range batches {
		b := &batches[i]
		if slices.ContainsFunc(b.Families, func(f chunks.Family) bool { return f.Tags != "" }) ||
			slices.ContainsFunc(b.Runs, func(r chunks.Run) bool { return r.Size == chunks.SizeKept }) {
			return version2
		}
	}
	return version
}

// dictionary has the names and families of an entry, in order of their first use. The rest has their places.
type dictionary struct {
	names    codec.Table[string]
	families codec.Table[chunks.Family]
}

// dictionaryOf returns that of some batches, or the one that is read.
func dictionaryOf(f *codec.Fields, of []directory.Batch) *dictionary {
	d := &dictionary{}
	for i := range of {
		if f.In != nil {
			break
		}
		d.names.Place(of[i].Instance)
		d.names.Place(of[i].Backend)
		for _, x := range of[i].Families {
			d.names.Place(x.Model)
			d.names.Place(x.Salt)
			d.families.Place(x)
		}
	}
	codec.List(f, "names", 1, &d.names.All, func(name *string) { f.Name("name", name) })
	codec.List(f, "families", 5, &d.families.All, func(x *chunks.Family) {
		family(f, x, func(what string, name *string) { listed(f, d, what, name) })
	})
	return d
}

// listed is a name by its place in the dictionary.
func listed(f *codec.Fields, d *dictionary, what string, name *string) {
	codec.Field(f, name, func(c *codec.Reader) string {
		if i := c.Index(what, len(d.names.All)); c.Err == nil {
			return d.names.All[i]
		}
		return ""
	}, func(b []byte, name string) []byte {
		at, _ := d.names.Place(name)
		return codec.AppendUint(b, at)
	})
}

// Runs returns keys, and their sizes, as a batch has them.
func Runs(keys []chunks.Key, sizes []int64) (families []chunks.Family, runs []chunks.Run) {
	places := map[chunks.Family]int{}
	for i, k := range keys {
		f, place := k.Family()
		at, ok := places[f]
		if !ok {
			at = len(families)
			places[f], families = at, append(families, f)
		}
		if n := len(runs) - 1; n >= 0 && runs[n].Family == at && runs[n].Ranks < 1<<place && runs[n].Size == sizes[i] &&
			bytes.Equal(runs[n].Hashes, k.Hash) {
			runs[n].Ranks |= 1 << place // the next rank of the same chunk
			continue
		}
		runs = append(runs, chunks.Run{Family: at, Ranks: 1 << place, Size: sizes[i], Hashes: k.Hash})
	}
	return families, runs
}

// runs are those of a batch. There may be one for each chunk, so they have loops of their own.
func runs(f *codec.Fields, d *dictionary, b *directory.Batch) {
	if f.In != nil {
		b.Families = d.families.All
		b.Runs = readRuns(f.In, f.Version, b)
		return
	}
	places := make([]uint64, len(b.Families))
	for i, x := range b.Families {
		places[i], _ = d.families.Place(x)
	}
	out := codec.AppendUint(f.Out, uint64(len(b.Runs)))
	for i := range b.Runs {
		r := &b.Runs[i]
		out = codec.AppendUint(codec.AppendUint(out, places[r.Family]), uint64(r.Ranks))
		switch b.Type {
		case directory.Store:
			out = codec.AppendInt(out, r.Size)
		case directory.Access:
			out = codec.AppendUint(out, uint64(r.Times))
		}
		out = codec.AppendUint(out, uint64(len(r.Hashes)/b.Families[r.Family].Width))
		out = append(out, r.Hashes...)
	}
	f.Out = out
}

// readRuns returns runs that share the reader's memory.
func readRuns(c *codec.Reader, version int, b *directory.Batch) []chunks.Run {
	n := c.Count("runs", 4)
	if c.Err != nil || n == 0 {
		return nil
	}
	runs := make([]chunks.Run, n)
	for i := range runs {
		r := &runs[i]
		r.Family = c.Index("family", len(b.Families))
		ranks := c.Uint()
		if c.Err == nil && (ranks == 0 || ranks > math.MaxUint16) {
			c.Fail("ranks %x", ranks)
		}
		r.Ranks = uint16(ranks)
		switch b.Type {
		case directory.Store:
			if r.Size = c.Int(); r.Size < 0 && (r.Size != chunks.SizeKept || version < version2) {
				c.Fail("size %d", r.Size)
			}
		case directory.Access:
			r.Times = c.Uint32("accesses")
		}
		if c.Err != nil {
			return nil
		}
		width := b.Families[r.Family].Width
		n := c.Count("hashes", width)
		if c.Err == nil && n == 0 {
			c.Fail("no hashes")
		}
		r.Hashes = c.Bytes(n * width)
	}
	return runs
}

// contents share the memory of what they are read from.
func contents(f *codec.Fields, all *[]directory.Content) {
	var previous []byte
	codec.List(f, "contents", 4, all, func(c *directory.Content) {
		packed, width := c.Packed, c.Width
		if f.In == nil && packed == nil {
			packed, width = directory.PackTokens(nil, c.Tokens)
		}
		f.Bytes("hash", chunks.MaxHash, &c.Hash)
		f.Int(&c.Offset)
		f.Small("bytes of a token", 4, &width)
		if f.In != nil {
			c.Packed, c.Width = f.In.Bytes(f.In.Count("tokens", max(width, 1))*width), width
		} else {
			f.Out = append(codec.AppendUint(f.Out, uint64(len(packed)/width)), packed...)
		}
		if f.Version >= version3 {
			parentFields(f, c, previous)
			previous = c.Hash
		}
	})
}

// The forms of a content's parent in an entry.
const (
	parentUnknown  = iota
	parentNone     // the chunk is the first of its prompt
	parentPrevious // the preceding content of the batch
	parentExplicit // the hash follows
)

// parentFields encodes or decodes the parent hash of a chunk. previous is the hash of the preceding chunk in the batch,
// or empty for the first chunk.
func parentFields(f *codec.Fields, c *directory.Content, previous []byte) {
	form := uint8(parentExplicit)
	switch {
	case !c.ParentKnown:
		form = parentUnknown
	case len(c.Parent) == 0:
		form = parentNone
	case bytes.Equal(c.Parent, previous):
		form = parentPrevious
	}
	f.Byte(&form)
	if form == parentExplicit {
		f.Bytes("parent", chunks.MaxHash, &c.Parent)
	}
	if f.In == nil {
		return
	}
	if form == parentPrevious {
		c.Parent = previous
	}
	c.ParentKnown = form != parentUnknown
	f.Require(form <= parentExplicit && (form < parentPrevious || len(c.Parent) > 0), "parent of form %d", form)
}

// keysOf returns the keys that runs name.
func keysOf(families []chunks.Family, runs []chunks.Run) (keys []chunks.Key) {
	for k := range chunks.Keys(families, runs) {
		keys = append(keys, k)
	}
	return keys
}

func (e *events) apply(d *directory.Directory) fsm.PlaneResult {
	if e.withParents {
		d.DropGenerations()
	}
	d.Turn(e.generation)
	out := make(fsm.PlaneResult, len(e.batches))
	if !d.Advance(e.positions) { // what cannot be read on from its place is not begun
		d.RejectForPositions(e.batches, e.at)
		return bytes.Repeat(fsm.PlaneResult{byte(directory.Refused)}, len(out))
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

// DecodeVerdicts reads the result of events: what became of each batch.
func DecodeVerdicts(result any) (verdicts []directory.Verdict, err error) {
	return read(result, func(f *codec.Fields, all *[]directory.Verdict) {
		for _, v := range f.In.Bytes(f.In.Left()) {
			*all = append(*all, directory.Verdict(v))
		}
	})
}
