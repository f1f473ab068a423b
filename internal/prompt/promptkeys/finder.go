package promptkeys

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// Auto is the profile name for automatic detection.
const Auto = "auto"

const (
	// maxInUse limits the profiles in use, and the number of others that one lookup
	// follows. A fleet has one profile, or two during a change; each costs every lookup a
	// first chunk.
	maxInUse = 8
	// probeShift sets how many of the lookups that hit with auto also try the other
	// candidates: one in 2^probeShift. Otherwise an engine would never be found if its
	// prompts are also found with another profile. On average, this costs a sixteenth of a
	// miss.
	probeShift = 4
	// maxChunkSizes limits the chunk sizes that are tried: for each of them, a miss costs
	// all profiles.
	maxChunkSizes = 8
	// maxChunkSize is larger than any engine's chunk size.
	maxChunkSize = 1 << 20
)

// Options configure a Finder. The zero value tries every profile at LMCache's default chunk
// size.
type Options struct {
	// Profile is the hash profile of all workers (see lmcache.ParseProfile), or Auto, the
	// default.
	Profile string
	// Seeds are values of PYTHONHASHSEED that are in use, most likely first. Auto tries
	// them before its guesses.
	Seeds []string
	// ChunkSizes are in tokens, without duplicates: the workers' chunk size (256) and, with
	// Auto, further ones to try.
	ChunkSizes []int

	Logger hclog.Logger
	// Now is the clock (time.Now).
	Now func() time.Time
}

// Finder finds the instances that hold a prefix of a prompt.
//
// Concurrency: any goroutine.
type Finder struct {
	auto  bool
	sizes []int
	// candidates are the ones that lookups may try, in order; others are tried by Diagnose
	// only.
	candidates, others []*candidate
	now                func() time.Time
	log                hclog.Logger

	// known says which candidates are in use. It is published under mu and never changed
	// afterwards.
	known atomic.Pointer[known]
	mu    sync.Mutex

	hits                  atomic.Uint64 // lookups that hit with auto
	probesHit, probesMiss atomic.Uint64 // lookups that tried the candidates not in use
	found                 atomic.Uint64

	instances instances
	lookups   sync.Pool // *lookup
}

// known partitions the candidates by whether they are in use. A fixed profile is always in use, and other candidates
// are in use after their first hit.
type known struct{ use, rest []*candidate }

// New creates a finder that has found nothing yet. Its errors say what to write instead.
func New(o Options) (*Finder, error) {
	o.Profile = cmp.Or(o.Profile, Auto)
	if len(o.ChunkSizes) == 0 {
		o.ChunkSizes = []int{lmcache.DefaultChunkSize}
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	f := &Finder{auto: o.Profile == Auto, sizes: slices.Clone(o.ChunkSizes), now: o.Now, log: o.Logger}
	if err := f.checkSizes(); err != nil {
		return nil, err
	}
	f.lookups.New = func() any { return &lookup{first: make([]lmcache.FirstChunk, len(f.sizes))} }
	profiles := lmcache.AutoCandidates(o.Seeds)
	if f.auto {
		f.candidates = candidatesOf(profiles, f.sizes) // the builtin ones take any size
		f.known.Store(&known{rest: f.candidates})
	} else {
		p, err := lmcache.ParseProfile(o.Profile)
		if err != nil {
			return nil, errors.Join(err, errors.New("or use auto"))
		}
		if err := p.Validate(f.sizes[0]); err != nil {
			return nil, err
		}
		f.candidates = candidatesOf([]lmcache.Profile{p}, f.sizes)
		f.known.Store(&known{use: f.candidates})
		if !slices.Contains(profiles, p) {
			profiles = append([]lmcache.Profile{p}, profiles...)
		}
	}
	f.others = othersOf(profiles, f.sizes, f.candidates)
	return f, nil
}

func (f *Finder) checkSizes() error {
	for i, n := range f.sizes {
		switch {
		case n < 1 || n > maxChunkSize:
			return fmt.Errorf("chunk size %d: want 1 to %d tokens; LMCache's default is %d",
				n, maxChunkSize, lmcache.DefaultChunkSize)
		case slices.Contains(f.sizes[:i], n):
			return fmt.Errorf("chunk size %d is listed twice", n)
		}
	}
	if len(f.sizes) > maxChunkSizes {
		return fmt.Errorf("%d chunk sizes: want at most %d, because a miss tries all of them",
			len(f.sizes), maxChunkSizes)
	}
	if !f.auto && len(f.sizes) > 1 {
		return fmt.Errorf("%d chunk sizes with a fixed hash profile: want one, "+
			"or the profile auto, which tries several", len(f.sizes))
	}
	return nil
}

// ChunkSize returns the first of the chunk sizes.
func (f *Finder) ChunkSize() int { return f.sizes[0] }

// SmallestChunk returns the smallest chunk size: most engines store nothing of a shorter
// prompt.
func (f *Finder) SmallestChunk() int { return slices.Min(f.sizes) }

// Prompt is what a lookup searches for.
type Prompt struct {
	Tokens []int64 // read until the call returns
	// Beyond is true if a token overflows 64 bits and is stored in reduced form. Only Python's built-in hash can
	// compute the keys of such a prompt.
	Beyond   bool
	Instance string // "" for all
}

// Hit is an instance that holds a prefix of a prompt.
type Hit struct {
	registry.Hit
	Tokens   int // length of the prefix
	InMemory int // length of the prefix that is in the instance's CPU memory
}

// Result is the result of a lookup.
type Result struct {
	// Hits name each instance once, with the profile under which it holds the most tokens,
	// in the order of registry.Search.Hits.
	Hits []Hit
	// First is the key of the first chunk with the profile that is tried first, if there
	// are tokens that it can hash.
	First registry.Key
}

// Find returns the instances that hold the beginning of a prompt, and learns from the
// result.
//
// Cost: with one profile in use, one hash per chunk, up to the first chunk that nobody
// holds. Each further profile in use adds a first chunk. With Auto, a prompt without a hit
// under any of them adds the first chunk with every candidate, and so does one in sixteen
// lookups with a hit.
func (f *Finder) Find(reg *registry.Registry, p Prompt) (r Result) {
	if len(p.Tokens) == 0 {
		return r
	}
	l := f.begin(reg, p)
	defer f.end(l)
	k := f.known.Load()
	first := f.candidates[0]
	if len(k.use) > 0 {
		first = k.use[0]
	}
	switch {
	case len(k.use) != 1:
		if first.canHash(p) {
			r.First = l.key(first)
		}
		l.follow(k.use, maxInUse, func(*candidate) bool { return true })
	case first.canHash(p):
		r.First = l.search(first)
	}
	if len(k.rest) > 0 && (len(l.found) == 0 || f.probeDue()) {
		f.probe(l, k.rest)
	}
	if len(l.found) > 0 {
		f.learn(reg, p, l.found)
		r.Hits = merged(l.found, len(p.Tokens))
	}
	return r
}

// probeDue returns true for one in sixteen lookups that hit. The choice is pseudo-random, because with every 16th
// lookup, prompts that repeat in a cycle would be chosen always or never.
func (f *Finder) probeDue() bool {
	n := f.hits.Add(1) * 0x9e3779b97f4a7c15 // Fibonacci hashing, mixed once more
	n = (n ^ n>>32) * 0xd6e8feb86659fd93
	return n>>(64-probeShift) == 0
}

// match is what a lookup finds with one profile.
type match struct {
	by   *candidate
	hits []registry.Hit // at least one
}

// merged returns each instance once. If one holds the prompt under several profiles (it was
// restarted with another seed, and its disk kept the old keys), the longest match counts,
// and among equal ones the one without losses.
func merged(found []match, tokens int) []Hit {
	if len(found) == 1 {
		return found[0].inTokens(tokens)
	}
	var all []Hit
	at := map[string]int{}
	for _, m := range found {
		for _, h := range m.inTokens(tokens) {
			switch i, again := at[h.Instance]; {
			case !again:
				at[h.Instance] = len(all)
				all = append(all, h)
			case cmp.Or(cmp.Compare(h.Tokens, all[i].Tokens), cmp.Compare(all[i].Class(), h.Class())) > 0:
				all[i] = h
			}
		}
	}
	// As in registry.Search.Hits.
	slices.SortStableFunc(all, func(a, b Hit) int {
		return cmp.Or(
			cmp.Compare(a.Class(), b.Class()),
			cmp.Compare(b.Tokens, a.Tokens),
			registry.CompareQuiet(a.QuietSince, b.QuietSince),
			cmp.Compare(a.Order, b.Order),
		)
	})
	return all
}

// inTokens converts the hits to tokens; a short last chunk has fewer of them.
func (f *match) inTokens(tokens int) []Hit {
	out := make([]Hit, len(f.hits))
	for i, h := range f.hits {
		out[i] = Hit{h, min(h.Chunks*f.by.size, tokens), min(h.InMemory*f.by.size, tokens)}
	}
	return out
}
