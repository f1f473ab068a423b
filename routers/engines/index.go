package engines

import (
	"hash/maphash"
	"math/bits"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
)

// index knows which blocks of prompts lie in which caches. A block is named by all that comes
// before it, too: a hash over the adapter, the salt and every token up to its end. So blocks of
// all engines are the same if their contents are, whatever the engines call them and however
// large their blocks are.
//
// Concurrency: mu guards everything, also what caches and blocks have.
type index struct {
	mu     sync.RWMutex
	seed   maphash.Seed
	texts  Texts // nil if nobody wants them
	most   int64 // bytes that blocks and copies may take, about
	copies int
	blocks map[uint64]*block // by place
	sizes  []size            // of the blocks
	caches []*cache          // by number; nil where one is gone
	oldest block             // the end of a ring of all blocks; newer is the one told first, older the last one

	// Of the batch that is applied.
	removed map[uint64]spot // by the engine's hash
	chunk   int             // tokens in one of LMCache's chunks; 0 if its texts are not wanted

	counts Counts
	cost   int64 // of a block, with its text
}

// tier is an index into what caches have for each tier.
type tier uint8

const (
	gpu tier = iota
	cpu
	disk
	tiers
	// doubted has what was on the GPU before events were lost. It counts nowhere, but the names
	// of the blocks are still good.
	doubted = tiers
	// remote is storage that all engines with the same model can read.
	remote = tiers + 1
	places = tiers + 2
)

func tierOf(e *kvevents.Event) tier {
	switch {
	case e.Remote:
		return remote
	case e.Medium == "", e.Medium == "GPU":
		return gpu
	case e.Medium == "CPU", e.Medium == "CPU_PINNED":
		return cpu
	}
	return disk
}

// cache is what one process of an engine keeps.
type cache struct {
	pod     *pod
	number  uint32
	blocks  [places]map[uint64]*block // by the engine's hash
	windows uint64                    // groups of a hybrid model that keep only a part of each prompt
}

// block is a part of a prompt. It stays while a cache has it, or a block after it.
type block struct {
	spot
	size         int
	parent       *block // before it; nil for the first one, or if it was not there
	children     int
	copies       []copyOf
	text         *text
	older, newer *block
}

// spot is a place in a prompt: how many tokens come before it, and their hash.
type spot struct {
	prompt uint64
	end    int
}

// copyOf says that a cache has a block. An engine has it several times if several requests computed it
// at once, and tells of each that comes and goes.
type copyOf struct {
	hash  uint64 // the engine's
	cache uint32
	tier  tier
	group uint8  // of layers
	times uint16 // that it was stored and not removed
}

// size is a size of blocks, and how many have it.
type size struct{ tokens, blocks int }

// What a block, its text and a copy take in memory, in bytes, about.
const (
	blockCost = 128
	textCost  = 112
	copyCost  = 48
)

// maxSizes bounds what a question must look for.
const maxSizes = 16

func newIndex(most int64, texts Texts) *index {
	x := &index{seed: maphash.MakeSeed(), texts: texts, most: most, cost: blockCost, blocks: map[uint64]*block{},
		removed: map[uint64]spot{}}
	x.oldest.older, x.oldest.newer = &x.oldest, &x.oldest
	if texts != nil {
		x.cost += textCost
	}
	return x
}

// begin returns where a prompt begins.
func (x *index) begin(lora, salt string) spot {
	return spot{prompt: maphash.Comparable(x.seed, [2]string{lora, salt})}
}

// after returns the spot after more tokens.
func (s spot) after(tokens []uint32) spot {
	for _, t := range tokens {
		s.prompt = mix(s.prompt, t)
	}
	s.end += len(tokens)
	return s
}

// mix returns the hash of a prompt with one more token.
func mix(prompt uint64, token uint32) uint64 {
	high, low := bits.Mul64(prompt^0xa0761d6478bd642f, uint64(token)^0xe7037ed1a0b428db)
	return high ^ low
}

// block names the block of a size that ends there.
func (s spot) block(size int) uint64 { return s.prompt ^ uint64(size)*0x9e3779b97f4a7c15 }

// join adds an empty cache.
func (x *index) join(p *pod) *cache {
	x.mu.Lock()
	defer x.mu.Unlock()
	n := slices.Index(x.caches, nil)
	if n < 0 {
		n = len(x.caches)
		x.caches = append(x.caches, nil)
	}
	c := &cache{pod: p, number: uint32(n)}
	x.caches[n] = c
	return c
}

// leave removes a cache.
func (x *index) leave(c *cache) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.forget(c)
	x.caches[c.number] = nil
}

// miss doubts what a cache has on its GPU.
func (x *index) miss(c *cache) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.counts.Gaps++
	for hash, b := range c.blocks[gpu] {
		x.put(b, c, doubted, 0, hash)
		x.take(c, gpu, hash)
	}
}

// restart forgets all that a cache has.
func (x *index) restart(c *cache) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.counts.Restarts++
	c.pod.cleared = false
	x.forget(c)
}

// model notes the model of a pod that has no name for it yet.
func (x *index) model(p *pod, name []byte) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if p.model == "" {
		p.model = string(name)
	}
}

func (x *index) forget(c *cache) {
	for t := range c.blocks {
		x.empty(c, tier(t))
	}
}

func (x *index) empty(c *cache, t tier) {
	for hash := range c.blocks[t] {
		x.take(c, t, hash)
	}
	c.blocks[t] = nil
}

// cleared forgets what is gone when an engine says that it has cleared its cache. What LMCache has stays, but
// routers forget that, too, and the engine never repeats it.
func (x *index) cleared(c *cache) {
	for t := range tiers {
		if t == gpu || c.pod.tells&(1<<t) == 0 {
			x.empty(c, t)
		}
	}
	x.empty(c, doubted)
	c.pod.cleared = true
}

// apply applies what a cache told. It reports whether the pod now tells of other tiers than before,
// beside its GPU, or has cleared them.
func (x *index) apply(c *cache, b *kvevents.Batch) (changed bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	told := c.pod.tells
	x.chunk = 0
	if x.texts != nil {
		x.chunk = x.texts.ChunkSize()
	}
	x.counts.Senseless += uint64(b.Lost)
	for i := range b.Events {
		switch e := &b.Events[i]; e.Kind {
		case kvevents.Stored:
			x.stored(c, e)
		case kvevents.Removed:
			x.counts.Removed++
			if c.windows&(1<<group(e)) == 0 {
				x.remove(c, e)
			}
		case kvevents.Cleared:
			x.counts.Cleared++
			changed = true
			x.cleared(c)
		}
	}
	clear(x.removed)
	return changed || (c.pod.tells^told)&^routers.GPU != 0
}

// group returns the group of layers that an event is about.
func group(e *kvevents.Event) uint8 { return uint8(e.Group % 64) }

func (x *index) stored(c *cache, e *kvevents.Event) {
	x.counts.Stored++
	switch e.Attention {
	case "", "full_attention", "mla_attention", "sink_full_attention":
		c.windows &^= 1 << group(e)
	default:
		c.windows |= 1 << group(e)
		x.counts.Partial++
		return
	}
	t := tierOf(e)
	c.pod.hears(t, e, x.chunk)
	if e.BlockSize == 0 || !x.admits(e.BlockSize) {
		x.counts.Unplaced++
		return
	}
	if len(e.Tokens) == 0 {
		x.moved(c, t, e)
		return
	}
	at, parent, known := x.begin(e.LoRA, e.Salt), (*block)(nil), true
	if e.HasParent {
		at, parent, known = x.locate(c, t, e.Parent)
	}
	if !known || at.end%e.BlockSize != 0 {
		x.counts.Unplaced++
		return
	}
	if t == gpu {
		x.restore(c, parent)
	}
	hashes := e.Hashes[:len(e.Hashes)-min(e.Other, len(e.Hashes))]
	for i, hash := range hashes {
		tokens := e.Tokens[i*e.BlockSize : (i+1)*e.BlockSize]
		at = at.after(tokens)
		parent = x.at(at, e.BlockSize, parent)
		x.name(parent, tokens)
		x.put(parent, c, t, group(e), hash)
	}
	x.renew(parent, len(hashes))
	x.shrink()
}

// moved notes blocks of which only the tier is told. They may be larger than in the other one,
// and then have the name of the last part.
func (x *index) moved(c *cache, t tier, e *kvevents.Event) {
	for _, hash := range e.Hashes {
		at, _, known := x.locate(c, t, hash)
		if !known || at.end%e.BlockSize != 0 {
			x.counts.Unplaced++
			continue
		}
		b := x.at(at, e.BlockSize, nil)
		x.put(b, c, t, group(e), hash)
		x.renew(b, 1)
	}
	x.shrink()
}

// locate returns where the block ends that an engine calls so, and the block if it is still there.
func (x *index) locate(c *cache, t tier, hash uint64) (spot, *block, bool) {
	if b := c.blocks[t][hash]; b != nil {
		return b.spot, b, true
	}
	for _, blocks := range c.blocks {
		if b := blocks[hash]; b != nil {
			return b.spot, b, true
		}
	}
	s, known := x.removed[hash]
	return s, nil, known
}

// restore ends the doubt about a block and those before it: an engine that continues a prompt has
// all of it on its GPU.
func (x *index) restore(c *cache, b *block) {
	for ; b != nil; b = b.parent {
		i := slices.IndexFunc(b.copies, func(one copyOf) bool { return one.cache == c.number && one.tier == doubted })
		if i < 0 {
			return
		}
		x.put(b, c, gpu, 0, b.copies[i].hash)
	}
}

func (x *index) remove(c *cache, e *kvevents.Event) {
	t := tierOf(e)
	for _, hash := range e.Hashes {
		if b := c.blocks[t][hash]; b != nil {
			x.removed[hash] = b.spot
		}
		x.less(c, t, group(e), hash)
		if t == gpu {
			x.take(c, doubted, hash)
		}
	}
}
