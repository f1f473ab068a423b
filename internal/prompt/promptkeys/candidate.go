package promptkeys

import (
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/prompt"
	"github.com/kvctrl/kvctrl/registry"
)

// candidate is a combination of hash profile and chunk size that engines may use to compute chunk keys.
type candidate struct {
	profile   lmcache.Profile
	name      string    // profile.String()
	size      int       // chunk size in tokens
	sizeIndex int       // index of size in Finder.sizes
	builtin   bool      // the profile uses Python's built-in hash, which accepts integers of any size
	hashers   sync.Pool // idle *lmcache.Hasher values

	hits          atomic.Uint64 // number of lookups that hit with this candidate
	lastHitMicros atomic.Int64  // time of the last hit, in Unix microseconds
	everInUse     atomic.Bool   // markInUse has put this candidate in use at least once
}

// newCandidates returns every valid combination of profile and chunk size, ordered by sizes and then by profiles, so
// the most likely candidate is first. Pickle-based profiles support chunks of up to 13,000 tokens.
func newCandidates(profiles []lmcache.Profile, sizes []int) []*candidate {
	var list []*candidate
	for sizeIndex, size := range sizes {
		for _, p := range profiles {
			if p.Validate(size) != nil {
				continue
			}
			c := &candidate{profile: p, name: p.String(), size: size, sizeIndex: sizeIndex}
			c.builtin = strings.HasPrefix(c.name, "builtin")
			c.hashers.New = func() any {
				h, err := p.NewHasher(size)
				if err != nil {
					panic("bug: hasher of a validated profile: " + err.Error())
				}
				return h
			}
			list = append(list, c)
		}
	}
	return list
}

// canHash reports whether the profile can hash the prompt.
func (c *candidate) canHash(p Prompt) bool { return !p.Beyond || c.builtin }

// search returns the key of the prompt's first chunk and the instances that hold a prefix of the prompt. Chunks are
// hashed one at a time, and hashing stops at the first chunk that extends no instance's prefix. keys is a buffer.
func (c *candidate) search(reg *registry.Registry, p Prompt, keys *[]registry.Key) (registry.Key, []registry.Hit) {
	h := c.acquireHasher(p.Tokens)
	defer c.releaseHasher(h)
	search := reg.NewSearch(p.Instance)
	defer search.Close()
	if p.skipsScoped {
		search.SkipScoped()
	}
	key, _, ok := h.Next()
	first := registry.Key(key)
	found := (*keys)[:0]
	for ok && search.Next(registry.Key(key)) {
		found = append(found, registry.Key(key))
		key, _, ok = h.Next()
	}
	*keys = found
	hits := search.Hits()
	reg.FlagCompressed(hits, func() ([]registry.Key, uint64) {
		head := lmcache.TokensOf(p.Tokens[:min(prompt.HeadTokens, len(p.Tokens))]...)
		return found, prompt.HeadHash(head)
	})
	return first, hits
}

// acquireHasher returns a pooled hasher that yields the chunk keys of tokens, including the key of a partial last
// chunk. The caller must call releaseHasher.
func (c *candidate) acquireHasher(tokens []int64) *lmcache.Hasher {
	h := c.hashers.Get().(*lmcache.Hasher)
	h.Start(tokens, true)
	return h
}

// releaseHasher returns a hasher to the pool.
func (c *candidate) releaseHasher(h *lmcache.Hasher) {
	h.Start(nil, false) // releases the tokens
	c.hashers.Put(h)
}

// lookup holds the state of one search for a prompt across several candidates.
type lookup struct {
	reg    *registry.Registry
	prompt Prompt
	// firstChunks has one entry per element of Finder.sizes, which hashes the prompt's first chunk at that size. All
	// builtin candidates of the same size share one pass over the tokens.
	firstChunks []lmcache.FirstChunk
	matches     []match        // one entry per candidate that has hit
	keys        []registry.Key // the buffer of candidate.search
}

// acquireLookup returns a pooled lookup. The caller must call releaseLookup.
func (f *Finder) acquireLookup(reg *registry.Registry) *lookup {
	l := f.lookups.Get().(*lookup)
	l.reg = reg
	return l
}

// setPrompt sets the prompt that a lookup searches next. The lookup keeps its matches.
func (f *Finder) setPrompt(l *lookup, p Prompt) {
	l.prompt = p
	for i, size := range f.sizes {
		l.firstChunks[i].Reset(p.Tokens[:min(len(p.Tokens), size)])
	}
}

// releaseLookup resets a lookup and returns it to the pool.
func (f *Finder) releaseLookup(l *lookup) {
	for i := range l.firstChunks {
		l.firstChunks[i].Reset(nil) // releases the tokens but keeps the buffers
	}
	clear(l.matches)
	*l = lookup{firstChunks: l.firstChunks, matches: l.matches[:0], keys: l.keys}
	f.lookups.Put(l)
}

// firstKey returns the key of the prompt's first chunk under a candidate. The chunk may be partial, but the prompt
// must not be empty.
func (l *lookup) firstKey(c *candidate) registry.Key {
	return registry.Key(l.firstChunks[c.sizeIndex].Key(&c.profile))
}

// search looks up the prompt with one candidate and appends any hits to l.matches. It returns the key of the first
// chunk.
func (l *lookup) search(c *candidate) registry.Key {
	first, hits := c.search(l.reg, l.prompt, &l.keys)
	if len(hits) > 0 {
		l.matches = append(l.matches, match{candidate: c, hits: hits})
	}
	return first
}

// searchCandidates runs a full search with each eligible candidate whose first-chunk key is in the registry. It
// starts no further search once l.matches has maxMatches entries.
func (l *lookup) searchCandidates(candidates []*candidate, maxMatches int, eligible func(*candidate) bool) {
	for _, c := range candidates {
		if len(l.matches) < maxMatches && eligible(c) && c.canHash(l.prompt) && l.reg.Held(l.firstKey(c)) {
			l.search(c)
		}
	}
}

// probeUnused searches with the candidates that are not in use. It first tries the chunk sizes at which the prompt has
// a full chunk. If none of those hits, it tries one chunk size that exceeds the prompt length. One is enough, because
// the prompt has the same key at all such sizes.
func (f *Finder) probeUnused(l *lookup, unused []*candidate) {
	matchesBefore := len(l.matches)
	maxMatches := matchesBefore + maxInUse
	numTokens := len(l.prompt.Tokens)
	l.searchCandidates(unused, maxMatches, func(c *candidate) bool { return numTokens >= c.size })
	if len(l.matches) == matchesBefore {
		largerSizeIndex := slices.IndexFunc(f.sizes, func(size int) bool { return numTokens < size })
		l.searchCandidates(unused, maxMatches, func(c *candidate) bool { return c.sizeIndex == largerSizeIndex })
	}
}

// Keys are a prompt's chunk keys with the hash profile and chunk size of one instance.
type Keys struct {
	candidate *candidate
	numTokens int
	keys      []registry.Key // including that of a partial last chunk
}

// KeysOf returns the Keys for a candidate under which the instance currently holds the prompt's first chunk. It
// prefers the candidate with which the instance was last found, then the candidates in use, then the unused ones. It
// returns false if no candidate matches.
//
// Cost: one hash of the first chunk per candidate tried, and one of the prompt.
func (f *Finder) KeysOf(reg *registry.Registry, instance string, tokens []int64) (Keys, bool) {
	if len(tokens) == 0 || instance == "" {
		return Keys{}, false
	}
	l := f.acquireLookup(reg)
	defer f.releaseLookup(l)
	f.setPrompt(l, Prompt{Tokens: tokens})
	sets := f.sets.Load()
	var lastUsed []*candidate
	if c := f.instances.candidate(instance); c != nil {
		lastUsed = append(lastUsed, c)
	}
	for _, c := range slices.Concat(lastUsed, sets.inUse, sets.unused) {
		if reg.HeldBy(l.firstKey(c), instance) {
			return c.keysOf(tokens), true
		}
	}
	return Keys{}, false
}

// Last returns the key of the last chunk that ends within the first n tokens. A partial chunk counts only at the end
// of the prompt. Last returns false if there is no such chunk.
func (k Keys) Last(n int) (key registry.Key, ok bool) {
	switch {
	case len(k.keys) == 0:
		return 0, false
	case n >= k.numTokens:
		return k.keys[len(k.keys)-1], true
	case n < k.candidate.size:
		return 0, false
	}
	return k.keys[n/k.candidate.size-1], true
}

func (c *candidate) keysOf(tokens []int64) Keys {
	k := Keys{candidate: c, numTokens: len(tokens)}
	h := c.acquireHasher(tokens)
	defer c.releaseHasher(h)
	for key, _, more := h.Next(); more; key, _, more = h.Next() {
		k.keys = append(k.keys, registry.Key(key))
	}
	return k
}
