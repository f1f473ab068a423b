// Package diagnose says why a lookup finds an engine's chunks, or does not, and what is wrong with engines: for POST
// /diagnose, for the reason in an empty answer to a lookup, and for the status of a replica. What the reasons mean to
// users is in docs/cache-misses.md.
//
// Callers: httpapi.
package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

// Diagnosis is the answer of /diagnose.
type Diagnosis struct {
	Tokens   int                  `json:"tokens"`
	Profiles []promptkeys.Finding `json:"profiles"`
	Holders  []promptkeys.Holder  `json:"holders"`
	Reasons  replica.Reasons      `json:"reasons"`
}

// maxHolders is how many holders are in one answer: those with the longest prefixes.
const maxHolders = 256

// Explain says what a lookup for a prompt finds, and why not more. The state may be as old as staleness.
//
// Cost: some milliseconds (BenchmarkDiagnose). For each profile that finds something, also the time to hash the prompt
// and to query each chunk.
func Explain(f *promptkeys.Finder, reg *registry.Registry, p promptkeys.Prompt, staleness time.Duration,
	now time.Time) Diagnosis {
	x := explainer{finder: f, reg: reg, instance: p.Instance, staleness: staleness, now: now, departed: reg.Departed()}
	x.engines = slices.DeleteFunc(reg.Instances(), func(i registry.InstanceInfo) bool {
		return p.Instance != "" && i.Instance != p.Instance
	})
	x.Diagnosis = Diagnosis{Tokens: len(p.Tokens), Profiles: f.Diagnose(reg, p), Holders: []promptkeys.Holder{}}
	for _, found := range x.Profiles {
		x.Holders = append(x.Holders, found.Holders...)
	}
	if !x.found() {
		x.missed()
	}
	slices.SortStableFunc(x.Holders, func(a, b promptkeys.Holder) int {
		return cmp.Compare(b.Prefix*b.ChunkSize, a.Prefix*a.ChunkSize)
	})
	x.Holders = x.Holders[:min(len(x.Holders), maxHolders)]
	return x.Diagnosis
}

// explainer collects the reasons, the most likely one first. There is always at least one.
type explainer struct {
	Diagnosis
	finder    *promptkeys.Finder
	reg       *registry.Registry
	instance  string // the one asked for; "" for any
	staleness time.Duration
	now       time.Time
	departed  []registry.Departed
	engines   []registry.InstanceInfo // those asked for, listed after departed: none that leaves in between seems back
}

// best returns the longest hit of the profiles that lookups try, or of the others. That need not be the first one,
// because lookups list suspect and lossy holders last, whatever their length.
func (x *explainer) best(tried bool) (by *promptkeys.Finding, hit promptkeys.Instance) {
	for i := range x.Profiles {
		for _, h := range x.Profiles[i].Instances {
			if x.Profiles[i].Tried == tried && h.Tokens > hit.Tokens {
				by, hit = &x.Profiles[i], h
			}
		}
	}
	return by, hit
}

// found explains a hit, and why it is not longer. It returns false if a lookup finds nothing.
func (x *explainer) found() bool {
	by, hit := x.best(true)
	if by == nil {
		return false
	}
	x.Reasons.Add("hit", "No action needed: a lookup finds the prompt.",
		"instance %q holds the first %d of %d tokens in %s, found by %s",
		hit.Instance, hit.Tokens, x.Tokens, hit.Location, profileAt(by))
	if hit.Suspect {
		x.Reasons.Add("worker_suspect", "Check that the engine is running and can reach the controller. "+
			"Its chunks are ranked normally again as soon as it sends a message.",
			"a worker of instance %q has sent no heartbeat or event for too long: its chunks stay indexed, "+
				"but rank last", hit.Instance)
	}
	switch {
	case hit.Tokens == x.Tokens:
	case hit.Chunks >= by.FullChunks:
		x.Reasons.Add("tail_missing", "No action needed: since LMCache 0.3.11, engines store only complete chunks.",
			"only the last %d tokens are missing, fewer than the chunk size of %d", x.Tokens-hit.Tokens, by.ChunkSize)
	default:
		x.Reasons.Add("prefix_only", "No action needed if prompts differ from that point on. "+
			"Otherwise see any reasons below, and check that the engine's cache is large enough.",
			"instance %q does not hold chunk %d of %d (tokens %d to %d): not stored yet, or evicted",
			hit.Instance, hit.Chunks+1, by.FullChunks, hit.Tokens, min(hit.Tokens+by.ChunkSize, x.Tokens)-1)
		x.incomplete()
		x.mismatch(hit.Tokens)
	}
	if hit.Lossy || hit.Chunks < by.FullChunks {
		x.unsettled(hit.Instance)
	}
	var hitting []string
	for i := range x.Profiles {
		// A prompt shorter than a chunk has the same key for all chunk sizes, and proves nothing.
		if p := &x.Profiles[i]; p.Tried && p.HitChunks > 0 && p.FullChunks > 0 {
			hitting = append(hitting, profileAt(p))
		}
	}
	if len(hitting) > 1 {
		x.Reasons.Add("mixed_profiles", "For engines to share chunks, they must all have the same LMCache version, "+
			"PYTHONHASHSEED, pre_caching_hash_algorithm and chunk size.",
			"%d hash profiles find this prompt (%s): engines with different profiles cannot read each other's chunks",
			len(hitting), replica.List(hitting))
	}
	return true
}

// missed explains why a lookup finds nothing. Certain reasons come first, then likely ones based on the state of the
// workers, then what remains.
func (x *explainer) missed() {
	short := x.short()
	x.stale()
	switch {
	case len(x.engines) == 0:
		x.gone()
		x.nobody()
		return
	case short:
		x.mismatch(0)
		return
	}
	certain := x.mismatch(0)
	certain = x.incomplete() || certain
	certain = x.elsewhere() || certain
	certain = x.evicted() || certain
	certain = x.hole() || certain
	x.gone()
	x.unsettled("")
	switch {
	case certain:
	case x.hashIsConfirmed():
		x.notStored()
		x.neverFound()
	default:
		x.neverFound()
		x.notStored()
	}
}

// hashIsConfirmed reports whether a lookup has found chunks on an engine that the diagnosis covers. Engines of one
// fleet usually share their hash settings, so a miss then more likely means that the prompt was never stored.
func (x *explainer) hashIsConfirmed() bool {
	return slices.ContainsFunc(x.engines, func(e registry.InstanceInfo) bool { return x.finder.HasFoundAt(e.Instance) })
}

// profileAt names a profile and its chunk size.
func profileAt(p *promptkeys.Finding) string {
	return fmt.Sprintf("%s with chunks of %d", p.Profile, p.ChunkSize)
}

func count[N int | int64](n N, what string) string {
	if n == 1 {
		return "1 " + what
	}
	return fmt.Sprintf("%d %ss", n, what)
}
