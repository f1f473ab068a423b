package wire

import (
	"bytes"
	"encoding/hex"
	"hash/maphash"
	"math"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// groups collects the keys of one batch by chunk. The ranks of a chunk report apart from each
// other, so they are anywhere in the batch.
//
// Cost: about 15 ns a key, and no memory of its own for one batch after another.
type groups struct {
	event    directory.EventType
	wanted   func(hash []byte) bool // whose contents to keep; nil for none
	families []chunks.Family
	numbers  map[chunks.Family]int32 // their places
	contents []directory.Content
	packed   []byte // memory that the next contents take a part of

	chunks []chunk // in the order in which they came first
	hashes []byte
	newest int     // the chunk of the last key
	table  []int32 // open addressing: a chunk's place + 1
	apart  [][16]int64
	seed   maphash.Seed

	last []int32 // of runs: the last run of each family, + 1
}

// chunk is one chunk of one family. It has no pointers, which the garbage collector would look
// for in a million of them.
type chunk struct {
	family int32
	apart  int32 // 0, or where in groups.apart each rank has its value, + 1
	value  int64 // a size, or a number of accesses: of each rank
	hash   int   // where its hash begins in groups.hashes
	text   int   // for the scanner: where its hash is in the body
	ids    list  // and its token ids
	ranks  uint16
	asked  bool // whether its content is wanted
}

var groupsPool = sync.Pool{New: func() any { return &groups{seed: maphash.MakeSeed()} }}

// keepChunks is how many chunks a batch may have had whose memory is kept.
const keepChunks = 1 << 17

// newGroups returns empty groups. Release them with fill.
func newGroups(event directory.EventType, wanted func([]byte) bool) *groups {
	g := groupsPool.Get().(*groups)
	if event != directory.Store {
		wanted = nil
	}
	if len(g.table) > 16*len(g.chunks) { // small batches should not clear a large table
		g.table = g.table[:0]
	}
	clear(g.table)
	g.event, g.wanted, g.numbers = event, wanted, map[chunks.Family]int32{}
	g.newest = 0
	g.chunks, g.hashes, g.apart = g.chunks[:0], g.hashes[:0], g.apart[:0]
	return g
}

// fill puts everything into a batch. The groups must not be used after that.
func (g *groups) fill(b *directory.Batch) {
	b.Families, b.Runs, b.Contents = g.families, g.runs(), g.contents
	g.wanted, g.families, g.numbers, g.contents, g.packed = nil, nil, nil, nil, nil
	if cap(g.chunks) <= keepChunks {
		groupsPool.Put(g)
	}
}

// wants reports whether to keep the content of a chunk. It is so once for each chunk.
func (g *groups) wants(c *chunk, hash []byte) bool {
	if g.wanted == nil || c.asked {
		return false
	}
	c.asked = true
	return g.wanted(hash)
}

func (g *groups) content(hash []byte, offset int64, tokens []uint32) {
	c := directory.Content{Offset: offset}
	if need := len(hash) + 4*len(tokens) + 4; cap(g.packed)-len(g.packed) < need {
		g.packed = make([]byte, 0, max(64<<10, need))
	}
	at := len(g.packed)
	g.packed = append(g.packed, hash...)
	g.packed, c.Width = directory.PackTokens(g.packed, tokens)
	all := g.packed[at:len(g.packed):len(g.packed)]
	c.Hash, c.Packed = all[:len(hash):len(hash)], all[len(hash):]
	g.contents = append(g.contents, c)
}

// claimParent records the parent_hash_hex of the entry whose content was added last. raw is the field's JSON value, or
// nil. The claim is only a hint that is verified later, so an invalid one is ignored, as LMCache's releases ignore it.
func (g *groups) claimParent(raw []byte) {
	if len(raw) <= 2 || len(raw) > 2+hex.EncodedLen(chunks.MaxHash) || raw[0] != '"' {
		return
	}
	if parent, err := hex.AppendDecode(nil, raw[1:len(raw)-1]); err == nil {
		g.contents[len(g.contents)-1].Parent = parent
	}
}

// family returns the place of a key's family, which is added if it is new, and of its rank within that.
func (g *groups) family(k *chunks.Key) (family int32, rank int) {
	f, rank := k.Family()
	at, known := g.numbers[f]
	if !known {
		at = int32(len(g.families))
		g.numbers[f], g.families = at, append(g.families, f)
	}
	return at, rank
}

// add adds a key, and returns its chunk until the next one comes.
func (g *groups) add(family int32, rank int, hash []byte, size int64) *chunk {
	value := g.value(size)
	if 2*len(g.chunks) >= len(g.table) {
		g.grow()
	}
	for at := g.slot(family, hash); ; at = (at + 1) & (len(g.table) - 1) {
		i := g.table[at]
		if i == 0 {
			g.chunks = append(g.chunks, chunk{family: family, ranks: 1 << rank, hash: len(g.hashes), value: value})
			g.hashes = append(g.hashes, hash...)
			g.table[at] = int32(len(g.chunks))
			g.newest = len(g.chunks) - 1
			return &g.chunks[g.newest]
		}
		if c := &g.chunks[i-1]; c.family == family && bytes.Equal(g.hashes[c.hash:c.hash+len(hash)], hash) {
			g.newest = int(i - 1)
			g.more(c, rank, value)
			return c
		}
	}
}

// following returns the chunk that came after the one of the last key, if its hash is also at
// b[i:]. It nearly always is: each rank lists the same chunks in the same order.
func (g *groups) following(b []byte, i int) (hash []byte, c *chunk) {
	if g.newest+1 >= len(g.chunks) {
		return nil, nil
	}
	c = &g.chunks[g.newest+1]
	width := g.families[c.family].Width
	if size := 1 + 2*width; c.text == 0 || len(b)-i < size || string(b[i:i+size]) != string(b[c.text:c.text+size]) {
		return nil, nil
	}
	return g.hashes[c.hash:][:width], c
}

// again adds a key of the chunk that following has returned.
func (g *groups) again(c *chunk, rank int, size int64) {
	g.newest++
	g.more(c, rank, g.value(size))
}

// value returns what a group keeps of a key.
func (g *groups) value(size int64) int64 {
	switch g.event {
	case directory.Store:
		return size
	case directory.Access:
		return 1
	}
	return 0
}

// slot is where to look for a chunk first. The hashes are the clients', so the seed keeps them
// from choosing it.
func (g *groups) slot(family int32, hash []byte) int {
	return int(maphash.Bytes(g.seed, hash)+uint64(family)) & (len(g.table) - 1)
}

func (g *groups) grow() {
	size := max(64, 4*len(g.table))
	if cap(g.table) < size {
		g.table = make([]int32, size)
	}
	g.table = g.table[:size]
	clear(g.table)
	for i := range g.chunks {
		c := &g.chunks[i]
		at := g.slot(c.family, g.hashes[c.hash:][:g.families[c.family].Width])
		for g.table[at] != 0 {
			at = (at + 1) & (size - 1)
		}
		g.table[at] = int32(i + 1)
	}
}

// more adds a rank to a chunk, or another value for one that is there.
func (g *groups) more(c *chunk, rank int, value int64) {
	counts := g.event == directory.Access // equal keys add up; of others, the last one counts
	bit, known := uint16(1)<<rank, c.ranks&(1<<rank) != 0
	if c.apart == 0 && value == c.value && (!known || !counts) {
		c.ranks |= bit
		return
	}
	if c.apart == 0 {
		var values [16]int64
		for i := range values {
			values[i] = c.value
		}
		g.apart = append(g.apart, values)
		c.apart = int32(len(g.apart))
	}
	if known && counts {
		value += g.apart[c.apart-1][rank]
	}
	g.apart[c.apart-1][rank] = value
	c.ranks |= bit
}

// runs returns the keys as runs of equal chunks. Chunks of a family keep their order.
func (g *groups) runs() (runs []chunks.Run) {
	g.last = append(g.last[:0], make([]int32, len(g.families))...)
	g.pieces(func(c *chunk, ranks uint16, value int64) {
		run := chunks.Run{Family: int(c.family), Ranks: ranks}
		switch g.event {
		case directory.Store:
			run.Size = value
		case directory.Access:
			run.Times = uint32(min(value, math.MaxUint32))
		}
		at := g.last[c.family]
		if at == 0 || runs[at-1].Ranks != ranks || runs[at-1].Size != run.Size || runs[at-1].Times != run.Times {
			if len(runs) == 0 { // nearly always, there is only one
				run.Hashes = make([]byte, 0, len(g.hashes))
			}
			runs = append(runs, run)
			at = int32(len(runs))
			g.last[c.family] = at
		}
		r := &runs[at-1]
		r.Hashes = append(r.Hashes, g.hashes[c.hash:][:g.families[c.family].Width]...)
	})
	return runs
}

// pieces calls f for the ranks of each chunk that have the same value.
func (g *groups) pieces(f func(c *chunk, ranks uint16, value int64)) {
	for i := range g.chunks {
		c := &g.chunks[i]
		if c.apart == 0 {
			f(c, c.ranks, c.value)
			continue
		}
		values := &g.apart[c.apart-1]
		for left := c.ranks; left != 0; {
			var same uint16
			value := int64(-1)
			for rank := range 16 {
				if bit := uint16(1) << rank; left&bit != 0 && (same == 0 || values[rank] == value) {
					same, value = same|bit, values[rank]
				}
			}
			f(c, same, value)
			left &^= same
		}
	}
}
