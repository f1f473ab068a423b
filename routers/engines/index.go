package engines

import (
	"hash/maphash"
	"math/bits"
	"slices"
	"sync"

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
	removed map[uint64]location // by the engine's hash
	chunk   int                 // tokens in one of LMCache's chunks; 0 if its texts are not wanted

	// hasTenants is set once any engine has stored a block with a cache salt or a LoRA adapter. From then on, an event
	// that names neither no longer proves that the block belongs to the default tenant.
	hasTenants bool
	// hasSalts is set once any engine has stored a block with a cache salt. From then on, an offloading event that
	// names only an adapter no longer proves that the block belongs to the default tenant.
	hasSalts bool
	// connectorSize is the block size of the latest event from LMCache's connector, or 0 if there was none.
	connectorSize int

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
	// connector has the L1 chunks that LMCache's connector publishes through the engine. Their tenant is unknown.
	connector = tiers + 2
	places    = tiers + 3
)

func tierOf(e *kvevents.Event) tier {
	switch {
	case e.Remote, e.Medium == "EXTERNAL": // EXTERNAL is SGLang's name for shared storage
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
	pod    *pod
	number uint32
	blocks [places]map[uint64]*block // by the engine's hash
	// fullGroups has a bit for each layer group that keeps whole prompts, and windowGroups for each one that keeps only
	// a part. A group is in neither until the engine has stored a readable block of it.
	fullGroups, windowGroups uint64
	// gpuChunks has the LMCache chunks whose last token is in a GPU block.
	gpuChunks map[chunkKey]struct{}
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

// spot is a position in a prompt.
type spot struct {
	prompt uint64 // hash of the tokens before the position
	scope  uint64 // hash of the LoRA adapter and the cache salt, or unknownScope
	end    int    // number of tokens before the position
}

// unknownScope is the scope of the blocks in the connector tier.
const unknownScope = 0

// location is what the index knows about one of an engine's block hashes.
type location struct {
	spot
	size  int
	block *block // nil if the block was removed in the current batch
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
		removed: map[uint64]location{}}
	x.oldest.older, x.oldest.newer = &x.oldest, &x.oldest
	if texts != nil {
		x.cost += textCost
	}
	return x
}

// begin returns where a prompt begins.
func (x *index) begin(lora, salt string) spot {
	return spot{prompt: maphash.String(x.seed, ""), scope: maphash.Comparable(x.seed, [2]string{lora, salt})}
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
func (s spot) block(size int) uint64 { return s.prompt ^ s.scope ^ uint64(size)*0x9e3779b97f4a7c15 }

// join adds an empty cache.
func (x *index) join(p *pod) *cache {
	x.mu.Lock()
	defer x.mu.Unlock()
	n := slices.Index(x.caches, nil)
	if n < 0 {
		n = len(x.caches)
		x.caches = append(x.caches, nil)
	}
	c := &cache{pod: p, number: uint32(n), gpuChunks: map[chunkKey]struct{}{}}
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
