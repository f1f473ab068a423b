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

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/registry"
)

// Auto is the profile name for automatic detection.
const Auto = "auto"

const (
	// maxInUse limits the candidates in use, and also the unused candidates that can match in one lookup. A fleet
	// normally has one profile, or two during a migration. Each candidate in use adds one hash of the first chunk to
	// every lookup.
	maxInUse = 8
	// probeShift sets the sampling rate for probes: with Auto, one in 2^probeShift lookups that hit also tries the
	// unused candidates. Without sampling, an engine would never be found if an engine with another profile held the
	// same prompts. The average cost is one sixteenth of the cost of a miss.
	probeShift = 4
	// maxChunkSizes limits the configured chunk sizes, because a miss tries every profile at every size.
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
	// Seeds are the PYTHONHASHSEED values of the fleet, most likely first. Auto tries these before its default seeds.
	Seeds []string
	// ChunkSizes are in tokens and must be unique. The first is the workers' chunk size (default 256). Additional
	// sizes require Auto.
	ChunkSizes []int

	Logger hclog.Logger
	// Now returns the current time. The default is time.Now.
	Now func() time.Time
}

// Finder finds the instances that hold a prefix of a prompt.
//
// Concurrency: safe for concurrent use.
type Finder struct {
	auto                 bool         // the profile is detected, not fixed
	sizes                []int        // configured chunk sizes, in tokens
	candidates           []*candidate // candidates that lookups may try, most likely first
	diagnosticCandidates []*candidate // additional candidates that only Diagnose tries
	now                  func() time.Time
	log                  hclog.Logger

	// sets points to an immutable value. Writers replace the value while they hold mu. Readers take no lock.
	sets atomic.Pointer[candidateSets]
	mu   sync.Mutex

	probeCounter atomic.Uint64 // number of probeDue calls; the input of the sampling hash
	probesHit    atomic.Uint64 // lookups that probed the unused candidates and hit
	probesMiss   atomic.Uint64 // lookups that probed the unused candidates and missed
	detections   atomic.Uint64 // number of times that a candidate was put in use

	instances instanceCandidates
	lookups   sync.Pool // idle *lookup values
}

// candidateSets partitions the candidates by whether they are in use. A fixed profile is always in use. With Auto, a
// candidate is put in use when it hits on a full chunk.
type candidateSets struct{ inUse, unused []*candidate }

// New creates a Finder. It returns an error if the profile or the chunk sizes are invalid.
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
	f.lookups.New = func() any { return &lookup{firstChunks: make([]lmcache.FirstChunk, len(f.sizes))} }
	profiles := lmcache.AutoCandidates(o.Seeds)
	if f.auto {
		f.candidates = newCandidates(profiles, f.sizes) // never empty: builtin profiles support every size
		f.sets.Store(&candidateSets{unused: f.candidates})
	} else {
		p, err := lmcache.ParseProfile(o.Profile)
		if err != nil {
			return nil, errors.Join(err, errors.New("or use auto"))
		}
		if err := p.Validate(f.sizes[0]); err != nil {
			return nil, err
		}
		f.candidates = newCandidates([]lmcache.Profile{p}, f.sizes)
		f.sets.Store(&candidateSets{inUse: f.candidates})
		if !slices.Contains(profiles, p) {
			profiles = append([]lmcache.Profile{p}, profiles...)
		}
	}
	f.diagnosticCandidates = newDiagnosticCandidates(profiles, f.sizes, f.candidates)
	return f, nil
}

// checkSizes validates the configured chunk sizes.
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

// ChunkSize returns the first configured chunk size.
func (f *Finder) ChunkSize() int { return f.sizes[0] }

// SmallestChunk returns the smallest configured chunk size. Most engines do not cache a prompt that is shorter than
// one chunk.
func (f *Finder) SmallestChunk() int { return slices.Min(f.sizes) }

// ChunkSizeAt returns the chunk size with which a lookup has last found a prompt on an instance, or else SmallestChunk.
func (f *Finder) ChunkSizeAt(instance string) int {
	if c := f.instances.candidate(instance); c != nil {
		return c.size
	}
	return f.SmallestChunk()
}

// Prompt is the input of a lookup.
type Prompt struct {
	// Tokens must not be modified during the lookup. A scoped lookup masks them in place, and restores them.
	Tokens []int64
	// Beyond is true if a token overflows 64 bits and is stored in reduced form. Only Python's built-in hash can
	// compute the keys of such a prompt.
	Beyond   bool
	Instance string // restricts the lookup to one instance; "" searches all instances

	// Scope is the mask of the prompt's tenant, tags and adapter.
	Scope promptscope.Mask
	// UnknownScope is true for a prompt whose scope cannot be computed, so that it can be found only on the engines
	// that do not separate scopes.
	UnknownScope bool

	skipsScoped bool // see registry.Search.SkipScoped
}

// Hit is an instance that holds a prefix of a prompt.
type Hit struct {
	registry.Hit
	Tokens   int // length of the prefix, in tokens
	InMemory int // length of the prefix that is in the instance's CPU memory
}

// Result is the result of a lookup.
type Result struct {
	// Hits lists each instance once, with its longest match across all candidates, in the order of
	// registry.Search.Hits.
	Hits []Hit
	// First is the key of the first chunk under the candidate that is tried first. First is zero if the prompt is
	// empty or that candidate cannot hash it. If a prompt has two forms, a key that was evicted is preferred.
	First registry.Key
}

// Find returns the instances that hold a prefix of a prompt, and records which candidates hit.
//
// Cost: with one candidate in use, one hash per chunk, up to the first chunk that no instance holds. Each additional
// candidate in use adds one hash of the first chunk. With Auto, a miss also hashes the first chunk with every unused
// candidate, and so does one in sixteen hits. A scoped prompt is searched twice unless all engines separate scopes.
func (f *Finder) Find(reg *registry.Registry, p Prompt) (r Result) {
	if len(p.Tokens) == 0 {
		return r
	}
	l := f.acquireLookup(reg)
	defer f.releaseLookup(l)
	sets := f.sets.Load()
	p.eachForm(reg, func(form Prompt) {
		f.setPrompt(l, form)
		first := f.searchInUse(l, sets.inUse)
		if r.First == 0 || !reg.WasEvicted(r.First) {
			r.First = first
		}
	})
	if len(sets.unused) > 0 && (len(l.matches) == 0 || f.probeDue()) {
		matchesBefore := len(l.matches)
		p.eachForm(reg, func(form Prompt) {
			f.setPrompt(l, form)
			f.probeUnused(l, sets.unused)
		})
		if len(l.matches) > matchesBefore {
			f.probesHit.Add(1)
		} else {
			f.probesMiss.Add(1)
		}
	}
	if len(l.matches) > 0 {
		f.recordMatches(reg, p, l.matches)
		r.Hits = mergeMatches(l.matches, len(p.Tokens))
	}
	return r
}

// searchInUse searches with the candidates in use, and returns the key of the first chunk as in Result.First.
func (f *Finder) searchInUse(l *lookup, inUse []*candidate) (first registry.Key) {
	primary := f.candidates[0]
	if len(inUse) > 0 {
		primary = inUse[0]
	}
	switch {
	case len(inUse) != 1:
		if primary.canHash(l.prompt) {
			first = l.firstKey(primary)
		}
		l.searchCandidates(inUse, len(l.matches)+maxInUse, func(*candidate) bool { return true })
	case primary.canHash(l.prompt):
		first = l.search(primary)
	}
	return first
}

// probeDue returns true for one in sixteen lookups that hit. The choice is pseudo-random, because with every 16th
// lookup, prompts that repeat in a cycle would be chosen always or never.
func (f *Finder) probeDue() bool {
	n := f.probeCounter.Add(1) * 0x9e3779b97f4a7c15 // Fibonacci hashing, mixed once more
	n = (n ^ n>>32) * 0xd6e8feb86659fd93
	return n>>(64-probeShift) == 0
}

// match holds the hits of one candidate in a lookup.
type match struct {
	candidate *candidate
	hits      []registry.Hit // never empty
}

// mergeMatches combines the hits of all candidates into a sorted list with one entry per instance. An instance can
// hold a prompt under several profiles, for example if it restarted with another seed and its disk kept the old keys.
// The longest match then wins, and a tie goes to the match with the lower registry.Hit.Class.
func mergeMatches(matches []match, promptLen int) []Hit {
	if len(matches) == 1 {
		return matches[0].tokenHits(promptLen)
	}
	var hits []Hit
	indexByInstance := map[string]int{}
	for _, m := range matches {
		for _, h := range m.tokenHits(promptLen) {
			switch i, seen := indexByInstance[h.Instance]; {
			case !seen:
				indexByInstance[h.Instance] = len(hits)
				hits = append(hits, h)
			case cmp.Or(cmp.Compare(h.Tokens, hits[i].Tokens), cmp.Compare(hits[i].Class(), h.Class())) > 0:
				h.Compressed = h.Compressed || hits[i].Compressed
				hits[i] = h
			case h.Compressed:
				hits[i].Compressed = true
			}
		}
	}
	slices.SortStableFunc(hits, func(a, b Hit) int { return registry.CompareHits(&a.Hit, &b.Hit, a.Tokens, b.Tokens) })
	return hits
}

// tokenHits converts the prefix lengths of the hits from chunks to tokens. Lengths are capped at promptLen, because
// the last chunk may be partial.
func (m *match) tokenHits(promptLen int) []Hit {
	out := make([]Hit, len(m.hits))
	for i, h := range m.hits {
		out[i] = Hit{
			Hit:      h,
			Tokens:   min(h.Chunks*m.candidate.size, promptLen),
			InMemory: min(h.InMemory*m.candidate.size, promptLen),
		}
	}
	return out
}
