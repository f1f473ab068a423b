package directory

import (
	"bytes"
	"cmp"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// contents holds the token IDs of the replicated state below format level 4, in two generations. A proposer starts the
// next generation when the younger one has grown enough, which drops the older one. It is empty after DropGenerations,
// and the methods of this file then read the prefix store.
type contents struct {
	generation uint64
	young, old generation
	bytes      int64 // of the younger
	// twice are the indexed chunks, and the different texts of them, that are in both generations.
	twice struct{ chunks, texts int }
}

// contentCost is what a content takes besides its tokens, about.
const contentCost = 256

// indexed says which contents are indexed: those of so many tokens, 0 for any, or -1 for none. The last
// chunk of a prompt can have fewer than the others, and nobody looks for it.
type indexed int

func (i indexed) has(tokens int) bool { return i == 0 || int(i) == tokens }

// indexed returns which contents are indexed in a fleet with a chunk size.
func (d *Directory) indexed(chunkSize int64) indexed {
	if !d.Blend {
		return -1
	}
	return indexed(cmp.Or(int(chunkSize), d.BlendSize))
}

// generation only grows, so whoever has its pages can read them without a lock.
type generation struct {
	places  map[string]*blend.Chunk
	pages   texts
	index   *blend.Index // of those with an offset; nil if nobody asks for fragments
	indexed int
}

// texts are full pages, but for the last one.
type texts [][]blend.Chunk

const textPage = 1024

func (c *contents) turn(generation uint64) {
	if generation > c.generation {
		*c = contents{generation: generation, old: c.young}
	}
}

// PackTokens appends tokens in the form that Content.Packed has.
func PackTokens(dst []byte, tokens []uint32) (packed []byte, width int) {
	return blend.Pack(dst, tokens)
}

// put adds contents that are not in the younger generation yet. Those of so many tokens are indexed.
func (c *contents) put(all []Content, index indexed) {
	for _, one := range all {
		if c.young.places[string(one.Hash)] != nil {
			continue
		}
		if one.Packed == nil {
			one.Packed, one.Width = blend.Pack(nil, one.Tokens)
		}
		packed := bytes.Clone(one.Packed)
		c.add(blend.Chunk{Hash: string(one.Hash), Offset: one.Offset, Tokens: packed, Width: one.Width}, index)
	}
}

func (c *contents) add(one blend.Chunk, index indexed) {
	g := &c.young
	if g.places == nil {
		g.places = map[string]*blend.Chunk{}
	}
	if len(g.places)%textPage == 0 {
		g.pages = append(g.pages, make([]blend.Chunk, 0, textPage))
	}
	last := &g.pages[len(g.pages)-1]
	*last = append(*last, one)
	added := &(*last)[len(*last)-1]
	g.places[one.Hash] = added
	c.bytes += int64(len(one.Tokens)) + contentCost
	if one.Offset < 0 || len(one.Tokens) == 0 || !index.has(one.Len()) {
		return
	}
	if g.index == nil {
		g.index = &blend.Index{}
	}
	g.indexed++
	if first := g.index.Add(added); c.old.index != nil {
		if first && c.old.index.Has(added) {
			c.twice.texts++
		}
		if c.old.places[one.Hash] != nil {
			c.twice.chunks++
		}
	}
}

// learn puts what a batch says of contents, and takes over from the older generation what was read.
// Only whoever changes the directory may call it.
func (d *Directory) learn(b *Batch) {
	d.storePrefixes(d.contentsInGenerations(b))
	d.storePrefixes(b.Contents)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.recordTokenSender(b)
	d.recordTokenless(b)
	if d.prefixStoreOnly {
		return
	}
	c, steps, index := &d.contents, 0, d.indexed(d.chunkSize)
	step := func() { steps++; d.letReadersIn(steps) }
	for i := range b.Contents {
		c.put(b.Contents[i:i+1], index)
		step()
	}
	if b.Type != Access || len(c.old.places) == 0 {
		return
	}
	for _, r := range b.Runs {
		width := b.Families[r.Family].Width
		for h := r.Hashes; len(h) >= width; h = h[width:] {
			if one := c.old.places[string(h[:width])]; one != nil && c.young.places[one.Hash] == nil {
				c.add(*one, index)
			}
			step()
		}
	}
}

// contentsInGenerations returns the contents that the generations hold for the chunks of a Store batch. Below format
// level 4, a proposer omits those token IDs, although the prefix store may have collected them after an eviction.
func (d *Directory) contentsInGenerations(b *Batch) (known []Content) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if b.Type != Store || len(d.contents.young.places)+len(d.contents.old.places) == 0 {
		return nil
	}
	for _, r := range b.Runs {
		width := b.Families[r.Family].Width
		for h := r.Hashes; len(h) >= width; h = h[width:] {
			if c := d.contents.find(h[:width]); c != nil {
				known = append(known, Content{Hash: h[:width], Offset: c.Offset, Packed: c.Tokens, Width: c.Width})
			}
		}
	}
	return known
}

// reindexed returns the same contents with another index.
func (c *contents) reindexed(index indexed) contents {
	all := contents{generation: c.generation}
	for _, g := range []*generation{&c.old, &c.young} {
		all.old, all.young, all.bytes = all.young, generation{}, 0
		for _, page := range g.pages {
			for _, one := range page {
				all.add(one, index)
			}
		}
	}
	return all
}

func (c *contents) find(hash []byte) *blend.Chunk {
	if one := c.young.places[string(hash)]; one != nil {
		return one
	}
	return c.old.places[string(hash)]
}

func (t texts) public() (out []Content) {
	for _, page := range t {
		for _, c := range page {
			out = append(out, Content{Hash: []byte(c.Hash), Offset: c.Offset, Packed: c.Tokens, Width: c.Width})
		}
	}
	return out
}

// Content returns what a chunk consists of, if that is known.
func (d *Directory) Content(hash []byte) (Content, bool) {
	if d.usesPrefixStore() {
		info, _ := d.Prefixes().Lookup(hash)
		ids, known := d.Prefixes().AppendTokens(make([]uint32, 0, info.NumTokens), hash)
		if !known {
			return Content{}, false
		}
		return Content{Hash: hash, Offset: info.Offset, Tokens: ids}, true
	}
	d.mu.RLock()
	c := d.contents.find(hash)
	d.mu.RUnlock()
	if c == nil {
		return Content{}, false
	}
	return Content{Hash: hash, Offset: c.Offset, Tokens: c.Append(make([]uint32, 0, c.Len()))}, true
}

// ContentLen returns how many tokens a chunk has, if its content is known.
func (d *Directory) ContentLen(hash []byte) (tokens int, ok bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.prefixStoreOnly {
		info, known := d.Prefixes().Lookup(hash)
		return info.NumTokens, known
	}
	if c := d.contents.find(hash); c != nil {
		return c.Len(), true
	}
	return 0, false
}

// Young reports whether a chunk's content is known and in the younger generation, so that it
// need not be sent to the log again.
func (d *Directory) Young(hash []byte) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.prefixStoreOnly {
		return !d.Prefixes().Needs(hash)
	}
	return d.contents.young.places[string(hash)] != nil
}

// ContentSpace returns the younger generation's number, and its size. Whoever proposes events
// when that is large names the next one.
func (d *Directory) ContentSpace() (generation uint64, bytes int64) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.contents.generation, d.contents.bytes
}

// Turn begins a generation of contents, unless there is one with this number or a later one.
func (d *Directory) Turn(generation uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.contents.turn(generation)
}

// Fragments returns the indexes in which to look for parts of a prompt, if there are any
// (Directory.Blend).
func (d *Directory) Fragments() (in []*blend.Index) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.prefixStoreOnly {
		return d.Prefixes().Fragments()
	}
	for _, g := range []*generation{&d.contents.old, &d.contents.young} {
		if g.index != nil {
			in = append(in, g.index)
		}
	}
	return in
}

// FragmentCounts describe what can be found.
type FragmentCounts struct {
	Texts  int `json:"num_contents"` // equal ones stand after different beginnings, in different chunks
	Chunks int `json:"num_chunks"`
	Claims int `json:"num_claims"`     // the chunks of each space
	Spaces int `json:"num_namespaces"` // models, tenants and numbers of ranks that have chunks
	Slots  int `json:"table_size"`     // of the tables that lead to texts
}

// FragmentCounts returns the counts. With claims, it reads the whole table of placements.
func (d *Directory) FragmentCounts(claims bool) (n FragmentCounts) {
	d.mu.RLock()
	c := &d.contents
	n.Chunks, n.Texts = c.old.indexed+c.young.indexed-c.twice.chunks, -c.twice.texts
	d.mu.RUnlock()
	for _, x := range d.Fragments() {
		texts, slots := x.Size()
		n.Texts, n.Slots = n.Texts+texts, n.Slots+slots
	}
	if d.usesPrefixStore() {
		n.Chunks, n.Texts, n.Slots = d.Prefixes().FragmentSize()
	}
	n.Spaces = d.Chunks().Spaces()
	if claims {
		for hash := range d.Chunks().Claims() {
			if d.fragment(hash) {
				n.Claims++
			}
		}
	}
	return n
}

// fragment reports whether a chunk has a text that can be found.
func (d *Directory) fragment(hash []byte) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.prefixStoreOnly {
		return d.Prefixes().IsFragment(hash)
	}
	c := d.contents.find(hash)
	return c != nil && c.Offset >= 0 && d.indexed(d.chunkSize).has(c.Len())
}
