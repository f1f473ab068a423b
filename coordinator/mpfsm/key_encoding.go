package mpfsm

import (
	"bytes"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file has the wire format of cache keys and token IDs, which several entry types and snapshot blocks share.

// keysFields encodes or decodes a set of keys in the format of a batch's runs, with its own dictionary. Keys of
// the type directory.Store include their sizes.
func keysFields(f *codec.Fields, t directory.EventType, families *[]chunks.Family, keyRuns *[]chunks.Run) {
	b := directory.Batch{Type: t, Families: *families, Runs: *keyRuns}
	runsFields(f, dictionaryFields(f, []directory.Batch{b}), &b)
	if f.In != nil {
		*families = b.Families
		*keyRuns = b.Runs
	}
}

// oldestVersionFor returns the oldest entry version that can encode the keys of the batches.
func oldestVersionFor(batches ...directory.Batch) int {
	for i := range batches {
		b := &batches[i]
		if slices.ContainsFunc(b.Families, func(f chunks.Family) bool { return f.Tags != "" }) ||
			slices.ContainsFunc(b.Runs, func(r chunks.Run) bool { return r.Size == chunks.SizeKept }) {
			return version2
		}
	}
	return version1
}

// dictionary lists the distinct names and families of an entry in order of first use. The rest of the entry refers
// to them by index.
type dictionary struct {
	names    codec.Table[string]
	families codec.Table[chunks.Family]
}

// dictionaryFields builds and encodes the dictionary of the batches, or decodes a dictionary. It returns the
// dictionary.
func dictionaryFields(f *codec.Fields, batches []directory.Batch) *dictionary {
	d := &dictionary{}
	for i := range batches {
		if f.In != nil {
			break
		}
		d.names.Place(batches[i].Instance)
		d.names.Place(batches[i].Backend)
		for _, fam := range batches[i].Families {
			d.names.Place(fam.Model)
			d.names.Place(fam.Salt)
			d.families.Place(fam)
		}
	}
	codec.List(f, "names", 1, &d.names.All, func(name *string) { f.Name("name", name) })
	codec.List(f, "families", 5, &d.families.All, func(fam *chunks.Family) {
		familyFields(f, fam, func(what string, name *string) { indexedNameFields(f, d, what, name) })
	})
	return d
}

// indexedNameFields encodes or decodes a name as its index in the dictionary.
func indexedNameFields(f *codec.Fields, d *dictionary, what string, name *string) {
	codec.Field(f, name, func(c *codec.Reader) string {
		if i := c.Index(what, len(d.names.All)); c.Err == nil {
			return d.names.All[i]
		}
		return ""
	}, func(b []byte, name string) []byte {
		index, _ := d.names.Place(name)
		return codec.AppendUint(b, index)
	})
}

// Runs converts keys to the families and runs of a batch. sizes[i] is the size of keys[i] in bytes. Adjacent keys for
// ascending ranks of the same chunk share one run.
func Runs(keys []chunks.Key, sizes []int64) (families []chunks.Family, runs []chunks.Run) {
	indexOfFamily := map[chunks.Family]int{}
	for i, key := range keys {
		family, rankIndex := key.Family()
		familyIndex, known := indexOfFamily[family]
		if !known {
			familyIndex = len(families)
			indexOfFamily[family] = familyIndex
			families = append(families, family)
		}
		rankBit := uint16(1) << rankIndex
		if len(runs) > 0 {
			last := &runs[len(runs)-1]
			sameChunk := last.Family == familyIndex && bytes.Equal(last.Hashes, key.Hash)
			if sameChunk && last.Size == sizes[i] && last.Ranks < rankBit {
				last.Ranks |= rankBit
				continue
			}
		}
		runs = append(runs, chunks.Run{Family: familyIndex, Ranks: rankBit, Size: sizes[i], Hashes: key.Hash})
	}
	return families, runs
}

// runsFields encodes or decodes the runs of a batch. It bypasses codec.List for speed, because there can be one run per
// chunk.
func runsFields(f *codec.Fields, d *dictionary, b *directory.Batch) {
	if f.In != nil {
		b.Families = d.families.All
		b.Runs = readRuns(f.In, f.Version, b)
		return
	}
	familyIndexes := make([]uint64, len(b.Families))
	for i, x := range b.Families {
		familyIndexes[i], _ = d.families.Place(x)
	}
	out := codec.AppendUint(f.Out, uint64(len(b.Runs)))
	for i := range b.Runs {
		r := &b.Runs[i]
		out = codec.AppendUint(codec.AppendUint(out, familyIndexes[r.Family]), uint64(r.Ranks))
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

// readRuns decodes the runs of a batch. Their hashes point into the reader's data.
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
			r.Size = c.Int()
			if r.Size < 0 && (r.Size != chunks.SizeKept || version < version2) {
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

// contentsFields encodes or decodes the token IDs of chunks and, from version3 on, their parents. Decoded values point
// into the reader's data.
func contentsFields(f *codec.Fields, all *[]directory.ChunkTokens) {
	var previous []byte
	codec.List(f, "contents", 4, all, func(c *directory.ChunkTokens) {
		packed := c.Packed
		width := c.Width
		if f.In == nil && packed == nil {
			packed, width = directory.PackTokens(nil, c.Tokens)
		}
		f.Bytes("hash", chunks.MaxHash, &c.Hash)
		f.Int(&c.Offset)
		f.Small("bytes of a token", 4, &width)
		if f.In != nil {
			c.Packed = f.In.Bytes(f.In.Count("tokens", max(width, 1)) * width)
			c.Width = width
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
func parentFields(f *codec.Fields, c *directory.ChunkTokens, previous []byte) {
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

// keysOf expands runs into individual keys.
func keysOf(families []chunks.Family, runs []chunks.Run) (keys []chunks.Key) {
	for k := range chunks.Keys(families, runs) {
		keys = append(keys, k)
	}
	return keys
}
