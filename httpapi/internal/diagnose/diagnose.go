// Package diagnose explains cache misses and unhealthy workers in the controller plane. It provides the response of
// POST /diagnose, the miss reason of an empty lookup response, and the problems in a replica's status.
// docs/reference/codes.md describes the reason codes.
package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

// Diagnosis is the response of POST /diagnose.
type Diagnosis struct {
	Tokens   int                  `json:"tokens"`
	Profiles []promptkeys.Finding `json:"profiles"`
	Holders  []promptkeys.Holder  `json:"holders"`
	Reasons  replica.Reasons      `json:"reasons"`
}

// maxHolders limits the holders in a response. The holders with the longest prefixes are kept.
const maxHolders = 256

// Explain reports what a lookup finds for a prompt, and why the lookup does not find more. staleness is the maximum age
// of the state in reg.
//
// Cost: a few milliseconds (BenchmarkDiagnose). Each profile with a hit adds the time to hash the prompt and to query
// each chunk.
func Explain(f *promptkeys.Finder, reg *registry.Registry, collector *reports.Collector, p promptkeys.Prompt,
	staleness time.Duration, now time.Time) Diagnosis {
	x := explainer{finder: f, reg: reg, prompt: p, instance: p.Instance, staleness: staleness, now: now,
		reports: collector, departed: reg.Departed(),
		engines: slices.DeleteFunc(reg.Instances(), func(i registry.InstanceInfo) bool {
			return p.Instance != "" && i.Instance != p.Instance
		}),
		Diagnosis: Diagnosis{Tokens: len(p.Tokens), Profiles: f.Diagnose(reg, p), Holders: []promptkeys.Holder{}}}
	for _, found := range x.Profiles {
		x.Holders = append(x.Holders, found.Holders...)
	}
	if !x.explainHit() {
		x.explainMiss()
	}
	x.Reasons = append(x.Reasons, x.unlikely...)
	slices.SortStableFunc(x.Holders, func(a, b promptkeys.Holder) int {
		return cmp.Compare(b.Prefix*b.ChunkSize, a.Prefix*a.ChunkSize)
	})
	if omitted := len(x.Holders) - maxHolders; omitted > 0 {
		x.Holders = x.Holders[:maxHolders]
		x.Reasons.Add("holders_omitted", "Name an instance to see its holders.",
			"%d more holders have a prefix that is no longer than these, and are not listed", omitted)
	}
	return x.Diagnosis
}

// BlameClosedPorts replaces the advice about missing engines, on a replica to which none can connect.
func BlameClosedPorts(d *Diagnosis) {
	for i := range d.Reasons {
		if r := &d.Reasons[i]; r.Code == "no_workers" || r.Code == "unknown_instance" {
			r.Detail += ", and this replica's ports for in-process engines are closed"
			r.Advice = "To open them, restart the replicas with --in-process=true. For a cluster from kvctrld init, " +
				"first run that again with --set in-process=true, and copy the files. MP servers need neither."
		}
	}
}

// MentionDefaultHost extends the advice about missing engines, on a replica that listens only on its default address.
func MentionDefaultHost(d *Diagnosis, host string) {
	for i := range d.Reasons {
		if r := &d.Reasons[i]; r.Code == "no_workers" || r.Code == "unknown_instance" {
			r.Advice += " " + replica.DefaultHostAdvice(host) + "."
		}
	}
}

// explainer builds a Diagnosis. It adds at least one reason, and adds the most likely reason first.
type explainer struct {
	Diagnosis
	finder    *promptkeys.Finder
	reg       *registry.Registry
	reports   *reports.Collector
	prompt    promptkeys.Prompt
	instance  string // the requested instance; "" for all instances
	staleness time.Duration
	now       time.Time
	departed  []registry.Departed
	unlikely  replica.Reasons // listed after the other reasons
	// engines are the requested instances. They are read after departed, so that a worker that is removed between the
	// two reads does not appear to have registered again.
	engines []registry.InstanceInfo
}

// longestHit returns the longest hit, and its profile, among the profiles whose Tried field equals tried. The longest
// hit is not always the first, because lookups rank the holders that cannot serve last.
func (x *explainer) longestHit(tried bool) (profile *promptkeys.Finding, hit promptkeys.Instance) {
	for i := range x.Profiles {
		for _, h := range x.Profiles[i].Instances {
			if x.Profiles[i].Tried == tried && h.Tokens > hit.Tokens {
				profile = &x.Profiles[i]
				hit = h
			}
		}
	}
	return profile, hit
}

// explainHit adds the reasons for a hit, including why the hit is not longer. It returns false if the lookup misses.
func (x *explainer) explainHit() bool {
	profile, hit := x.longestHit(true)
	if profile == nil {
		return false
	}
	unusable := x.unusableHolders()
	advice := "No action needed: a lookup finds the prompt."
	isPartial := hit.Chunks < profile.FullChunks
	switch {
	case len(unusable) > 0:
		advice = "An engine that holds the prompt cannot serve it; see the next reason."
	case isPartial:
		advice = "A lookup finds only that part."
	}
	if isPartial {
		x.explainMissingChunk(profile, hit)
	}
	x.Reasons.Add("hit", advice,
		"instance %q holds the first %d of %d tokens in %s, found by %s",
		hit.Instance, hit.Tokens, x.Tokens, hit.Location, describeProfile(profile))
	x.Reasons = append(x.Reasons, unusable...)
	x.checkIgnoredScope(profile)
	switch {
	case hit.Tokens == x.Tokens:
	case !isPartial:
		x.Reasons.Add("tail_missing", "No action needed: since LMCache 0.3.11, engines store only complete chunks.",
			"the cache lacks only the last %s, fewer than the chunk size of %d",
			plural.Count(x.Tokens-hit.Tokens, "token"), profile.ChunkSize)
	default:
		x.checkIncompleteRanks()
		x.checkProfileMismatch(hit.Tokens)
		x.checkUnseen()
	}
	if hit.Lossy || isPartial {
		x.checkIncompleteIndex(hit.Instance)
	}
	var hitting []string
	for i := range x.Profiles {
		// A prompt shorter than a chunk has the same key for all chunk sizes, and proves nothing.
		if p := &x.Profiles[i]; p.Tried && p.HitChunks > 0 && p.FullChunks > 0 {
			hitting = append(hitting, describeProfile(p))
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

// explainMissingChunk adds the reason for the first chunk that follows the longest hit.
func (x *explainer) explainMissingChunk(profile *promptkeys.Finding, hit promptkeys.Instance) {
	chunk := fmt.Sprintf("chunk %d of %d (tokens %d to %d)",
		hit.Chunks+1, profile.FullChunks, hit.Tokens, hit.Tokens+profile.ChunkSize-1)
	if hit.NextEvicted {
		x.Reasons.Add("rest_evicted", evictionAdvice,
			"%s was stored, but its last holder has evicted it%s", chunk, x.describeEvictionAge())
		return
	}
	x.Reasons.Add("prefix_only", "No action needed if prompts differ from that point on, as with a new turn of a "+
		"chat. Otherwise, see the reasons below.",
		"instance %q does not hold %s, and no eviction of it is on record: it was never stored there%s",
		hit.Instance, chunk, x.describeLosses())
}

// explainMiss adds the reasons for a miss: first the certain causes, then the likely causes from the workers' state,
// and last the default explanations.
func (x *explainer) explainMiss() {
	// An engine that has evicted a short prompt evidently stores such prompts.
	short := x.evictedProfile() < 0 && x.checkShortPrompt()
	x.checkStaleReplica()
	switch {
	case len(x.engines) == 0:
		x.checkRemovedWorkers()
		x.addNoWorkers()
		return
	case short:
		x.checkProfileMismatch(0)
		return
	}
	isMisread := x.checkProfileMismatch(0)
	certain := x.checkIncompleteRanks() || isMisread
	certain = x.checkOtherInstance() || certain
	isEvicted := x.checkEvicted()
	certain = isEvicted || certain
	certain = x.checkMissingFirstChunk() || certain
	certain = x.checkOtherScope() || certain
	x.checkUnseen()
	// The chunk is still there, or has outlasted every removed worker. A named instance may not have been its holder.
	if !isMisread && (!isEvicted || x.instance != "") {
		x.checkRemovedWorkers()
	}
	x.checkIncompleteIndex("")
	switch {
	case certain:
	case x.hashIsConfirmed():
		x.addNotStored()
		x.checkNeverHit()
	default:
		x.checkNeverHit()
		x.addNotStored()
	}
}

// hashIsConfirmed reports whether a lookup has found chunks on an engine that the diagnosis covers. Engines of one
// fleet usually share their hash settings, so a miss then more likely means that the prompt was never stored.
func (x *explainer) hashIsConfirmed() bool {
	return slices.ContainsFunc(x.engines, func(e registry.InstanceInfo) bool { return x.finder.HasFoundAt(e.Instance) })
}

// describeProfile formats a hash profile and its chunk size for a message.
func describeProfile(p *promptkeys.Finding) string {
	return fmt.Sprintf("%s with chunks of %d", p.Profile, p.ChunkSize)
}
