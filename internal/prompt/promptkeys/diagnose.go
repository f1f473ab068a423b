package promptkeys

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// commonSizes are the chunk sizes that Diagnose tries in addition to the given ones.
var commonSizes = []int{256, 16, 32, 64, 128, 512, 1024, 2048}

const (
	// maxFollowed is the number of chunks whose holders are listed, under a profile that finds any. A prompt of a
	// million tokens has about that many.
	maxFollowed = 4096
	// maxStrayed replaces maxFollowed while no holder of any chunk has been found.
	maxStrayed = 16
)

// Finding is the result of looking up a prompt with one candidate. Its JSON names are those of the /diagnose response.
type Finding struct {
	Profile    string `json:"profile"`
	ChunkSize  int    `json:"chunk_size"`
	FullChunks int    `json:"full_chunks"` // of the prompt
	HitChunks  int    `json:"hit_chunks"`  // held by the instance that holds the most
	// Tried means that lookups try this candidate, InUse that they try it first. Candidates
	// that lookups do not try (another profile than the fixed one, another chunk size) are
	// only listed if they hit.
	Tried     bool       `json:"tried"`
	InUse     bool       `json:"in_use"`
	Instances []Instance `json:"instances"` // the requested one, or all, in the order of a lookup

	Evicted bool     `json:"-"` // the first chunk was cached but has been evicted; see registry.WasEvicted
	Holders []Holder `json:"-"` // of any of the chunks, in all instances
}

// Instance is an instance that holds a prefix of the prompt.
type Instance struct {
	Instance string `json:"instance_id"`
	Location string `json:"location"`
	Tokens   int    `json:"tokens"`
	Suspect  bool   `json:"suspect"`
	Lossy    bool   `json:"lossy"`
	Chunks   int    `json:"-"`
}

// Holder is a location of a worker that holds some of the prompt's chunks.
type Holder struct {
	Instance  string `json:"instance_id"`
	Worker    int64  `json:"worker_id"`
	Location  string `json:"location"`
	Profile   string `json:"profile"`
	ChunkSize int    `json:"chunk_size"`
	Chunks    int    `json:"chunks"`
	Prefix    int    `json:"prefix_chunks"` // contiguous ones, from the first on
	First     int    `json:"first_chunk"`   // the index of the first one that it holds
}

// othersOf returns the profiles at the given and at common sizes that are not candidates.
func othersOf(profiles []lmcache.Profile, sizes []int, candidates []*candidate) []*candidate {
	all := slices.Clone(sizes)
	for _, n := range commonSizes {
		if !slices.Contains(all, n) {
			all = append(all, n)
		}
	}
	return slices.DeleteFunc(candidatesOf(profiles, all), func(c *candidate) bool {
		same := func(t *candidate) bool { return t.profile == c.profile && t.size == c.size }
		return slices.ContainsFunc(candidates, same)
	})
}

// Diagnose tries every candidate, including those that a lookup would not. The result lists
// the profiles in use, latest hit first, then the others that lookups try, in their order,
// then everything else that hits. Diagnose remembers nothing.
//
// Cost: a first chunk with every profile at every common chunk size, about 0.5 ms, and the
// chunks that are held.
func (f *Finder) Diagnose(reg *registry.Registry, p Prompt) []Finding {
	var all []Finding
	add := func(c *candidate, tried, inUse bool) {
		if found := c.diagnose(reg, p); tried || found.HitChunks > 0 {
			found.Tried, found.InUse, found.Holders = tried, inUse, c.holders(reg, p)
			all = append(all, found)
		}
	}
	k := f.known.Load()
	latest := func(a, b *candidate) int { return cmp.Compare(b.last.Load(), a.last.Load()) }
	for _, c := range slices.SortedStableFunc(slices.Values(k.use), latest) {
		add(c, true, true)
	}
	for _, c := range k.rest {
		add(c, true, false)
	}
	for _, c := range f.others {
		if len(p.Tokens) >= c.size {
			add(c, false, false)
		}
	}
	return all
}

func (c *candidate) diagnose(reg *registry.Registry, p Prompt) Finding {
	found := Finding{Profile: c.name, ChunkSize: c.size, FullChunks: len(p.Tokens) / c.size, Instances: []Instance{}}
	if len(p.Tokens) == 0 || !c.canHash(p) {
		return found
	}
	first, hits := c.search(reg, p)
	found.Evicted = len(hits) == 0 && reg.WasEvicted(first) && !reg.Held(first)
	for _, h := range hits {
		found.HitChunks = max(found.HitChunks, h.Chunks)
		tokens := min(h.Chunks*c.size, len(p.Tokens))
		found.Instances = append(found.Instances,
			Instance{h.Instance, h.Location, tokens, h.Suspect, h.Lossy, h.Chunks})
	}
	return found
}

func (c *candidate) holders(reg *registry.Registry, p Prompt) (all []Holder) {
	if !c.canHash(p) {
		return nil
	}
	h := c.hasher(p.Tokens)
	defer c.putBack(h)
	at := map[registry.StreamRef]int{}
	for n, most := 0, maxStrayed; n < most; n++ {
		key, _, ok := h.Next()
		if !ok {
			break
		}
		for _, ref := range reg.Holders(registry.Key(key)) {
			most = maxFollowed
			i, known := at[ref]
			if !known {
				i, at[ref] = len(all), len(all)
				all = append(all, Holder{ref.Instance, ref.Worker, ref.Location, c.name, c.size, 0, 0, n})
			}
			all[i].Chunks++
			if all[i].Prefix == n {
				all[i].Prefix++
			}
		}
	}
	return all
}
