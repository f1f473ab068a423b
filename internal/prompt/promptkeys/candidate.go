package promptkeys

import (
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// candidate is a profile with a chunk size, its idle hashers and its statistics.
type candidate struct {
	profile lmcache.Profile
	name    string // of profile
	size    int    // tokens in a chunk
	sizeAt  int    // index of the size in the finder's list
	builtin bool   // Python's hash: accepts integers of any size
	hashers sync.Pool

	hits atomic.Uint64 // lookups that hit
	last atomic.Int64  // registry.Micros of the last hit
	once atomic.Bool   // whether it was in use before
}

// candidatesOf combines profiles with the chunk sizes that they support (pickle families
// end at 13 000 tokens), size by size. The first candidate is the most likely one.
func candidatesOf(profiles []lmcache.Profile, sizes []int) []*candidate {
	var list []*candidate
	for at, size := range sizes {
		for _, p := range profiles {
			if p.Validate(size) != nil {
				continue
			}
			c := &candidate{profile: p, name: p.String(), size: size, sizeAt: at}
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

// search hashes one chunk at a time and looks it up before it hashes the next. It also
// returns the first chunk's key.
func (c *candidate) search(reg *registry.Registry, p Prompt) (first registry.Key, hits []registry.Hit) {
	h := c.hasher(p.Tokens)
	defer c.putBack(h)
	search := reg.NewSearch(p.Instance)
	defer search.Close()
	key, _, ok := h.Next()
	first = registry.Key(key)
	for ok && search.Next(registry.Key(key)) {
		key, _, ok = h.Next()
	}
	return first, search.Hits()
}

// hasher returns a hasher that was started with the tokens; a shorter last chunk counts.
// The caller must return it.
func (c *candidate) hasher(tokens []int64) *lmcache.Hasher {
	h := c.hashers.Get().(*lmcache.Hasher)
	h.Start(tokens, true)
	return h
}

func (c *candidate) putBack(h *lmcache.Hasher) {
	h.Start(nil, false) // releases the tokens
	c.hashers.Put(h)
}

// lookup is the search for one prompt with many candidates.
type lookup struct {
	reg    *registry.Registry
	prompt Prompt
	// first hashes the first chunk, by size: all builtin candidates of the same size share one pass over the tokens.
	first []lmcache.FirstChunk
	found []match
}

// begin returns a lookup. The caller must end it.
func (f *Finder) begin(reg *registry.Registry, p Prompt) *lookup {
	l := f.lookups.Get().(*lookup)
	l.reg, l.prompt = reg, p
	for i, size := range f.sizes {
		l.first[i].Reset(p.Tokens[:min(len(p.Tokens), size)])
	}
	return l
}

func (f *Finder) end(l *lookup) {
	for i := range l.first {
		l.first[i].Reset(nil) // releases the tokens; its buffers stay
	}
	clear(l.found)
	*l = lookup{first: l.first, found: l.found[:0]}
	f.lookups.Put(l)
}

// key returns the key of the first chunk, which may be a short one. There must be at least
// one token.
func (l *lookup) key(c *candidate) registry.Key {
	return registry.Key(l.first[c.sizeAt].Key(&c.profile))
}

// search searches with a candidate, and returns the key of the first chunk.
func (l *lookup) search(c *candidate) registry.Key {
	first, hits := c.search(l.reg, l.prompt)
	if len(hits) > 0 {
		l.found = append(l.found, match{c, hits})
	}
	return first
}

// follow searches with the eligible candidates in list whose first chunk is in the index, until most profiles have
// matched.
func (l *lookup) follow(list []*candidate, most int, may func(*candidate) bool) {
	for _, c := range list {
		if len(l.found) < most && may(c) && c.canHash(l.prompt) && l.reg.Held(l.key(c)) {
			l.search(c)
		}
	}
}

// probe follows the candidates that are not in use. It first tries the chunk sizes that the prompt fills. If these find
// nothing, it tries one larger size, because the prompt has the same key at all larger sizes.
func (f *Finder) probe(l *lookup, rest []*candidate) {
	before, tokens := len(l.found), len(l.prompt.Tokens)
	l.follow(rest, before+maxInUse, func(c *candidate) bool { return tokens >= c.size })
	if len(l.found) == before {
		unfull := slices.IndexFunc(f.sizes, func(size int) bool { return tokens < size })
		l.follow(rest, before+maxInUse, func(c *candidate) bool { return c.sizeAt == unfull })
	}
	if len(l.found) > before {
		f.probesHit.Add(1)
	} else {
		f.probesMiss.Add(1)
	}
}

// Keys computes a prompt's keys in the way that one instance does.
type Keys struct {
	by     *candidate
	tokens []int64
}

// KeysOf returns the keys that an instance uses for a prompt, with a profile under which it
// now holds the first chunk. If there are several, this is the one with which the instance
// was last found, then those in use. It returns false if the instance does not hold that
// chunk under any profile that lookups try.
//
// Ownership: Keys reads tokens until it is dropped. Cost: that of a lookup's first chunk.
func (f *Finder) KeysOf(reg *registry.Registry, instance string, tokens []int64) (Keys, bool) {
	if len(tokens) == 0 || instance == "" {
		return Keys{}, false
	}
	l := f.begin(reg, Prompt{Tokens: tokens})
	defer f.end(l)
	k := f.known.Load()
	var likely []*candidate
	if c := f.instances.candidate(instance); c != nil {
		likely = append(likely, c)
	}
	for _, c := range slices.Concat(likely, k.use, k.rest) {
		if reg.HeldBy(l.key(c), instance) {
			return Keys{c, tokens}, true
		}
	}
	return Keys{}, false
}

// Last returns the key of the last chunk of the first n tokens: the chunk that ends there
// or, if none does, the last whole one before. It returns false if there is none.
//
// Cost: hashes those n tokens.
func (k Keys) Last(n int) (key registry.Key, ok bool) {
	if k.by == nil || n <= 0 {
		return 0, false
	}
	if n < len(k.tokens) {
		n -= n % k.by.size // only the prompt's last chunk may be short
	}
	h := k.by.hasher(k.tokens[:min(n, len(k.tokens))])
	defer k.by.putBack(h)
	for next, _, more := h.Next(); more; next, _, more = h.Next() {
		key, ok = registry.Key(next), true
	}
	return key, ok
}
