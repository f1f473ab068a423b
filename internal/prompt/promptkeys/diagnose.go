package promptkeys

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// commonSizes are the chunk sizes that Diagnose tries in addition to the configured ones.
var commonSizes = []int{256, 16, 32, 64, 128, 512, 1024, 2048}

const (
	// maxChunksScanned limits the chunks whose holders Diagnose lists for one candidate. A prompt of a million tokens
	// has about that many chunks.
	maxChunksScanned = 4096
	// maxChunksWithoutHolder ends the scan early if none of that many leading chunks has a holder.
	maxChunksWithoutHolder = 16
)

// Finding is the result of looking up a prompt with one candidate. Its JSON names are those of the /diagnose response.
type Finding struct {
	Profile    string `json:"profile"`
	ChunkSize  int    `json:"chunk_size"`
	FullChunks int    `json:"full_chunks"` // number of full chunks in the prompt
	HitChunks  int    `json:"hit_chunks"`  // length of the longest cached prefix, in chunks
	// Tried is true if lookups try this candidate. InUse is true if lookups try it first. Diagnose lists a candidate
	// that lookups never try, such as an unconfigured chunk size, only if the candidate hits.
	Tried     bool       `json:"tried"`
	InUse     bool       `json:"in_use"`
	Instances []Instance `json:"instances"` // ordered like lookup hits; limited to Prompt.Instance if set

	Evicted bool     `json:"-"` // the first chunk was cached but has been evicted; see registry.WasEvicted
	Holders []Holder `json:"-"` // holders of any chunk of the prompt, in all instances
}

// Instance is an instance that holds a prefix of the prompt.
type Instance struct {
	Instance string `json:"instance_id"`
	Location string `json:"location"`
	Tokens   int    `json:"tokens"`
	Suspect  bool   `json:"suspect"`
	Lossy    bool   `json:"lossy"`
	Chunks   int    `json:"-"`

	Compressed bool `json:"compressed,omitempty"`
	// NextEvicted is true if the last holder of the chunk after the prefix has evicted it; see registry.WasEvicted.
	NextEvicted bool `json:"-"`
}

// Holder is a location of a worker that holds some of the prompt's chunks.
type Holder struct {
	Instance  string `json:"instance_id"`
	Worker    int64  `json:"worker_id"`
	Location  string `json:"location"`
	Profile   string `json:"profile"`
	ChunkSize int    `json:"chunk_size"`
	Chunks    int    `json:"chunks"`
	Prefix    int    `json:"prefix_chunks"` // length of the held prefix, in chunks
	First     int    `json:"first_chunk"`   // index of the first chunk held
}

// newDiagnosticCandidates returns the combinations that only Diagnose tries: every profile at the configured and the
// common chunk sizes, except for the combinations in candidates.
func newDiagnosticCandidates(profiles []lmcache.Profile, sizes []int, candidates []*candidate) []*candidate {
	allSizes := slices.Clone(sizes)
	for _, n := range commonSizes {
		if !slices.Contains(allSizes, n) {
			allSizes = append(allSizes, n)
		}
	}
	return slices.DeleteFunc(newCandidates(profiles, allSizes), func(c *candidate) bool {
		same := func(t *candidate) bool { return t.profile == c.profile && t.size == c.size }
		return slices.ContainsFunc(candidates, same)
	})
}

// Diagnose looks up a prompt with every candidate, including those that lookups never try. The result lists the
// candidates in use (most recent hit first), then the unused candidates, then the diagnostic candidates that hit.
// Diagnose does not change the state of the Finder.
//
// Cost: about 0.5 ms to hash the first chunk with every profile at every common chunk size, plus one hash of the
// prompt for each candidate that hits.
func (f *Finder) Diagnose(reg *registry.Registry, p Prompt) []Finding {
	var findings []Finding
	add := func(c *candidate, tried, inUse bool) {
		finding := Finding{Profile: c.name, ChunkSize: c.size, FullChunks: len(p.Tokens) / c.size, Tried: tried,
			InUse: inUse, Instances: []Instance{}}
		p.eachForm(reg, func(form Prompt) { c.diagnose(reg, form, &finding) })
		if tried || finding.HitChunks > 0 {
			p.eachForm(reg, func(form Prompt) { finding.Holders = append(finding.Holders, c.holders(reg, form)...) })
			findings = append(findings, finding)
		}
	}
	sets := f.sets.Load()
	byLatestHit := func(a, b *candidate) int { return cmp.Compare(b.lastHitMicros.Load(), a.lastHitMicros.Load()) }
	for _, c := range slices.SortedStableFunc(slices.Values(sets.inUse), byLatestHit) {
		add(c, true, true)
	}
	for _, c := range sets.unused {
		add(c, true, false)
	}
	for _, c := range f.diagnosticCandidates {
		if len(p.Tokens) >= c.size {
			add(c, false, false)
		}
	}
	return findings
}

// diagnose looks up one form of a prompt with this candidate, and adds the hits to a finding.
func (c *candidate) diagnose(reg *registry.Registry, p Prompt, finding *Finding) {
	if len(p.Tokens) == 0 || !c.canHash(p) {
		return
	}
	firstKey, hits := c.search(reg, p, new([]registry.Key))
	isEvicted := wasEvicted(reg, firstKey)
	isSecondForm := len(finding.Instances) > 0
	var keys Keys
	if len(hits) > 0 {
		keys = c.keysOf(p.Tokens)
	}
	for _, h := range hits {
		finding.HitChunks = max(finding.HitChunks, h.Chunks)
		tokens := min(h.Chunks*c.size, len(p.Tokens))
		finding.Instances = append(finding.Instances, Instance{
			Instance: h.Instance, Location: h.Location, Tokens: tokens,
			Suspect: h.Suspect, Lossy: h.Lossy, Chunks: h.Chunks, Compressed: h.Compressed,
			NextEvicted: h.Chunks < len(keys.keys) && wasEvicted(reg, keys.keys[h.Chunks]),
		})
	}
	finding.Evicted = finding.HitChunks == 0 && (finding.Evicted || isEvicted)
	if isSecondForm {
		finding.Instances = mergeInstances(finding.Instances)
	}
}

func wasEvicted(reg *registry.Registry, key registry.Key) bool {
	return reg.WasEvicted(key) && !reg.Held(key)
}

// holders returns the worker locations that hold any of the prompt's chunks under this candidate, including chunks
// that follow a gap.
func (c *candidate) holders(reg *registry.Registry, p Prompt) (holders []Holder) {
	if !c.canHash(p) {
		return nil
	}
	h := c.acquireHasher(p.Tokens)
	defer c.releaseHasher(h)
	indexByStream := map[registry.StreamRef]int{}
	limit := maxChunksWithoutHolder
	for chunk := 0; chunk < limit; chunk++ {
		key, _, ok := h.Next()
		if !ok {
			break
		}
		for _, ref := range reg.Holders(registry.Key(key)) {
			if p.skipsScoped && separatesScopes(reg, ref.WorkerRef) {
				continue
			}
			limit = maxChunksScanned
			i, seen := indexByStream[ref]
			if !seen {
				i = len(holders)
				indexByStream[ref] = i
				holders = append(holders, Holder{
					Instance: ref.Instance, Worker: ref.Worker, Location: ref.Location,
					Profile: c.name, ChunkSize: c.size, First: chunk,
				})
			}
			holders[i].Chunks++
			if holders[i].Prefix == chunk {
				holders[i].Prefix++
			}
		}
	}
	return holders
}
