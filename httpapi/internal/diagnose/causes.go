package diagnose

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has one method for each possible cause of a miss. Each method adds a reason to the diagnosis if its cause
// applies. A bool result reports whether the cause applies with certainty, so that no other explanation is needed.

// checkShortPrompt detects a prompt that is shorter than every chunk size. Most engines store nothing for such a
// prompt.
func (x *explainer) checkShortPrompt() bool {
	smallest := x.finder.SmallestChunk()
	if x.Tokens < smallest {
		x.Reasons.Add("short_prompt", "No action needed for short prompts: engines store only complete chunks, "+
			"unless save_unfull_chunk is on (the default before LMCache 0.3.11). If the engines' chunk_size is "+
			"smaller, set it with --chunk-size, or in --chunk-sizes with --hash auto.",
			"the prompt has %s, fewer than the chunk size of %d", plural.Count(x.Tokens, "token"), smallest)
	}
	return x.Tokens < smallest
}

// staleAfter is the staleness above which the replica's state is reported as a possible cause. It is much longer than
// the interval of the leader's heartbeats.
const staleAfter = 5 * time.Second

// checkStaleReplica detects that this replica's state may be out of date.
func (x *explainer) checkStaleReplica() {
	what := fmt.Sprintf("this replica's state is up to %s old", x.staleness.Round(time.Second))
	if x.staleness == cluster.StalenessUnknown {
		what = "this replica has had no contact with a leader since it started, so its state may be arbitrarily stale"
	} else if x.staleness <= staleAfter {
		return
	}
	x.Reasons.Add("stale_replica", "Query another replica, or use consistency=linearizable. Check kvctrld status: "+
		"this replica may be partitioned from the leader.", "%s", what)
}

// addNoWorkers reports that the requested instance is not registered, or that no worker is registered at all.
func (x *explainer) addNoWorkers() {
	if x.instance != "" {
		x.Reasons.Add("unknown_instance", "Check the name with kvctrld instances. "+
			"A lookup for an unregistered instance returns results for all instances.",
			"no worker of instance %q is registered", x.instance)
		return
	}
	x.Reasons.Add("no_workers", "Check that the engines run with enable_controller, and that their "+
		"controller_pull_url and controller_reply_url point to this cluster or to the proxy in front of it. "+
		"An engine logs \"Registering lmcache instance-worker\", and kvctrld logs \"Registered instance-worker\".",
		"no worker is registered")
}

// checkProfileMismatch detects that a hash profile that lookups do not try finds more than foundTokens tokens.
func (x *explainer) checkProfileMismatch(foundTokens int) bool {
	profile, hit := x.longestHit(false)
	if hit.Tokens <= foundTokens {
		return false
	}
	setting := fmt.Sprintf("--chunk-sizes %d", profile.ChunkSize)
	tried := "the profiles that lookups try"
	if x.finder.Stats(x.reg).Mode != promptkeys.Auto {
		setting = fmt.Sprintf("--hash %s --chunk-size %d", profile.Profile, profile.ChunkSize)
		tried = x.Profiles[0].Profile + ", which lookups use"
	}
	x.Reasons.Add("profile_mismatch", fmt.Sprintf("Restart every replica with %s, or restart the engine with the same "+
		"hash settings as the rest of the fleet.", setting),
		"instance %q holds the first %d of %d tokens under %s, not under %s",
		hit.Instance, hit.Tokens, x.Tokens, describeProfile(profile), tried)
	return true
}

// checkIncompleteRanks detects instances in which some ranks hold more of the prompt than other ranks.
func (x *explainer) checkIncompleteRanks() (found bool) {
	for _, engine := range x.engines {
		for i := range x.Profiles {
			held, with, without := compareRanks(engine, &x.Profiles[i])
			if !x.Profiles[i].Tried || len(with) == 0 || len(without) == 0 {
				continue
			}
			x.Reasons.Add("ranks_incomplete",
				"An engine can only load chunks that every rank holds. Check that the other ranks' events "+
					"arrive (kvctrld instances shows gaps) and that all ranks have the same cache size.",
				"chunk %d is held by rank %s of instance %q but not by rank %s",
				held+1, replica.List(with), engine.Instance, replica.List(without))
			found = true
			break
		}
	}
	return found
}

// compareRanks returns the number of the prompt's chunks that all storing ranks of an engine hold. It also lists the
// ranks that hold the next chunk, and the ranks that store chunks but lack the next chunk.
func compareRanks(engine registry.InstanceInfo, profile *promptkeys.Finding) (held int, with, without []string) {
	if len(profile.Holders) == 0 {
		return 0, nil, nil
	}
	for _, h := range profile.Instances {
		if h.Instance == engine.Instance {
			held = h.Chunks
		}
	}
	for _, w := range engine.Workers {
		more := func(h promptkeys.Holder) bool {
			return h.Instance == w.Instance && h.Worker == w.Worker && h.Prefix > held
		}
		if slices.ContainsFunc(profile.Holders, more) {
			with = append(with, fmt.Sprint(w.Worker))
		} else if w.Stores {
			without = append(without, fmt.Sprint(w.Worker))
		}
	}
	return held, with, without
}

// checkOtherInstance detects that an instance other than the requested one holds the prompt.
func (x *explainer) checkOtherInstance() bool {
	var names []string
	for _, h := range x.Holders {
		name := fmt.Sprintf("%q", h.Instance)
		if x.instance != "" && h.Prefix > 0 && h.Instance != x.instance && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	if len(names) > 0 {
		x.Reasons.Add("held_elsewhere",
			"Look the prompt up without an instance, or move it to this instance with kvctrld move (--copy "+
				"keeps the original).",
			"the prompt's first chunk is at %s, not at instance %q", replica.List(names), x.instance)
	}
	return len(names) > 0
}

// evictedProfile returns the index of a profile under which the prompt's first chunk was evicted, or -1.
func (x *explainer) evictedProfile() int {
	return slices.IndexFunc(x.Profiles, func(p promptkeys.Finding) bool { return p.Evicted })
}

const evictionAdvice = "No action needed after a clear. Otherwise, enlarge the engine's cache (max_local_cpu_size, a " +
	"disk or remote backend), or route such prompts to the same engine so that they stay in use. On an engine with " +
	"the plugin, kvctrld pin protects a prompt until its --ttl ends or you unpin it."

// describeEvictionAge returns a clause that says how soon the engines evict, or "" if that is unknown.
func (x *explainer) describeEvictionAge() string {
	age := x.reports.Fleet(nil).EvictionAge
	if age == nil {
		return ""
	}
	return "; the engines evict a chunk " + replica.Ago(time.Duration(*age*float64(time.Second))) +
		" after its last use"
}

// checkUnseen detects engines that could hold the prompt without a lookup finding it.
func (x *explainer) checkUnseen() {
	var unseen replica.Problems
	isEmpty := map[string]bool{}
	for _, engine := range x.engines {
		isEmpty[engine.Instance] = engine.Keys == 0
	}
	ReportUnseen(x.reports, x.finder, x.engines, x.now, func(f problem.Finding) {
		if f.Code != problem.KeysUnknown.Code || !isEmpty[f.Name] {
			unseen.AddFinding(f)
		}
	})
	for _, p := range unseen.List() {
		x.Reasons = append(x.Reasons, p.Reason)
	}
}

// checkEvicted detects that the prompt was stored and has been evicted since.
func (x *explainer) checkEvicted() bool {
	i := x.evictedProfile()
	if i < 0 {
		return false
	}
	x.Reasons.Add("all_evicted", evictionAdvice+" Without the plugin, a pin lasts until the engine restarts, or for "+
		"five minutes up to LMCache 0.5.6. If requests have tags (lmcache.tag.*), an engine without the plugin may "+
		"still hold a copy with other tags, because its events do not tell the copies apart.",
		"the prompt's first chunk was stored (under %s), but its last holder has evicted it%s",
		describeProfile(&x.Profiles[i]), x.describeEvictionAge())
	return true
}

// checkMissingFirstChunk detects that only later chunks are cached, which engines cannot use without the first chunk.
func (x *explainer) checkMissingFirstChunk() bool {
	for i := range x.Profiles {
		p := &x.Profiles[i]
		if len(p.Holders) == 0 ||
			slices.ContainsFunc(p.Holders, func(h promptkeys.Holder) bool { return h.Prefix > 0 }) {
			continue
		}
		h := p.Holders[0]
		x.Reasons.Add("first_chunk_missing", "The first chunk was evicted before the rest, or its store event was "+
			"lost (kvctrld instances shows gaps). Lookups will find the prompt after an engine stores it again.",
			"worker %q/%d holds %s of the prompt in %s (under %s), "+
				"from chunk %d on, but nothing can be loaded without the first chunk",
			h.Instance, h.Worker, plural.Count(h.Chunks, "chunk"), h.Location, describeProfile(p), h.First+1)
		return true
	}
	return false
}

// maxListedWorkers limits the number of removed workers that a diagnosis lists for each kind of removal.
const maxListedWorkers = 3

// checkRemovedWorkers detects workers that held chunks and were removed, or that registered again with an empty cache.
// A fleet that scales always has some, and nothing shows that they held this prompt. They therefore rank last, unless
// the request names their instance, or no engine is left.
func (x *explainer) checkRemovedWorkers() {
	reasons := &x.unlikely
	if x.instance != "" || len(x.engines) == 0 {
		reasons = &x.Reasons
	}
	told := map[string]int{}
	for _, d := range x.departed {
		isOtherInstance := x.instance != "" && d.Instance != x.instance
		if told[d.Why] == maxListedWorkers || d.Keys == 0 || isOtherInstance {
			continue
		}
		told[d.Why]++
		code := "worker_deregistered"
		how := "deregistered at %s"
		advice := "No action needed if this was intended."
		if d.Why == registry.DepartedExpired {
			code = "worker_expired"
			how = "expired at %s after it stopped sending messages"
			advice = "Check that the engine is running and can reach a replica. " +
				"--lmcache-worker-timeout should be several times the engine's lmcache_worker_heartbeat_time."
		}
		now := "has not registered again"
		if w, back := x.reg.Worker(d.WorkerRef); back {
			now = fmt.Sprintf("now holds %d after registering again", w.Keys)
		}
		advice += " " + x.describeRestart(d.WorkerRef)
		reasons.Add(code, advice, "worker %q/%d "+how+"; it held %s and %s", d.Instance, d.Worker,
			time.UnixMicro(int64(d.At)).UTC().Format("2006-01-02T15:04:05Z"), plural.Count(d.Keys, "chunk"), now)
	}
}

// checkIncompleteIndex detects workers whose index may be incomplete. It checks one instance, or all if instance is "".
func (x *explainer) checkIncompleteIndex(instance string) {
	var wrong replica.Problems
	for _, engine := range x.engines {
		if instance == "" || engine.Instance == instance {
			ReportProblems(engine, x.now, wrong.AddFinding)
		}
	}
	for _, p := range wrong.List() {
		if rarelyCausesMisses(p.Code) {
			x.unlikely = append(x.unlikely, p.Reason)
		} else {
			x.Reasons = append(x.Reasons, p.Reason)
		}
	}
}

// checkNeverHit detects instances on which no lookup has ever found a chunk. It leaves out those that report their
// hashing, which checkUnseen judges.
func (x *explainer) checkNeverHit() {
	var names []string
	keys := int64(0)
	for _, engine := range x.engines {
		if _, isKnown := hashingOf(x.reports, engine); !isKnown && engine.Keys > 0 &&
			!x.finder.HasFoundAt(engine.Instance) {
			names = append(names, fmt.Sprintf("%q", engine.Instance))
			keys += engine.Keys
		}
	}
	if len(names) == 0 {
		return
	}
	causes := "either no lookup was for a prompt stored there"
	advice := "If prompts that these engines have served are not found either, compare their " +
		"PYTHONHASHSEED, pre_caching_hash_algorithm and chunk_size with kvctrld status --verbose. Add the seed to " +
		"--hash-seeds and the size to --chunk-sizes, or set PYTHONHASHSEED to the same number on all engines. " +
		"Without it, each vLLM process picks a random seed, and kvctrl cannot compute its keys; only sha256 and " +
		"sha256_cbor have a fixed default, from vLLM 0.28 on."
	if x.mayBeInOtherScope() {
		causes = "their prompts have another tenant, tags or adapter, no lookup was for a prompt stored there"
		advice = scopeAdvice + " " + advice
	}
	x.Reasons.Add("unknown_profile", advice,
		"lookups on this replica have not found any prompt at %s yet (%s): %s, or the engine's hash profile is not "+
			"among the %s tried",
		replica.List(names), plural.Count(keys, "chunk"), causes,
		plural.Count(x.finder.Stats(x.reg).Candidates, "profile"))
}

// addNotStored adds the default explanation: no engine has stored the prompt.
func (x *explainer) addNotStored() {
	var keys int64
	workers := 0
	for _, engine := range x.engines {
		keys += engine.Keys
		workers += len(engine.Workers)
	}
	causes := "it was never stored"
	if x.mayBeInOtherScope() {
		causes = "it is stored for another tenant, tags or adapter, was never stored"
	}
	what := fmt.Sprintf("no worker has reported the prompt's first chunk: %s%s; other prompts take up %s on %s",
		causes, x.describeLosses(), plural.Count(keys, "chunk"), plural.Count(workers, "worker"))
	if keys == 0 {
		what = fmt.Sprintf("nothing is stored at all (%s registered)", plural.Count(workers, "worker"))
	}
	advice := "Compare the tokens with those that the engine received, starting with the first one: chat template, " +
		"system prompt, leading special tokens and tokenizer all matter. Prompts with images must be looked up by " +
		"their rewritten tokens. If the tokens are the same, check in the engine's log whether it stores anything."
	if silent := x.silentEngines(); len(silent) > 0 {
		advice = fmt.Sprintf("No chunk has been reported by %s. If such an engine has served prompts, check that "+
			"its controller_pull_url names the port for cache events (8300 by default), not the REST port (9000). "+
			"Also search its log for \"degraded mode\", which means that LMCache failed to start. ",
			replica.List(silent)) + advice
	}
	if x.mayBeInOtherScope() {
		advice = scopeAdvice + " " + advice
	}
	x.Reasons.Add("not_stored", advice, "%s", what)
}

// describeLosses continues a list of causes with the ways in which a chunk can have left without a trace.
func (x *explainer) describeLosses() string {
	if slices.ContainsFunc(x.engines, mayHaveEvicted) {
		return ", was lost in an engine restart, or was evicted too long ago to be tracked"
	}
	return ", or was lost in an engine restart"
}

// mayHaveEvicted is false if each event that an engine has sent has added a chunk.
func mayHaveEvicted(engine registry.InstanceInfo) bool {
	for _, w := range engine.Workers {
		for _, l := range w.Locations {
			if !l.Numbered || l.NextSeq != l.Keys {
				return true
			}
		}
	}
	return false
}

// silentEngines returns the quoted names of the requested engines that have never reported a chunk, except for those
// that say that they have had nothing to store.
func (x *explainer) silentEngines() (names []string) {
	for _, engine := range x.engines {
		if !slices.ContainsFunc(engine.Workers, func(info registry.WorkerInfo) bool {
			w, _ := x.reports.Worker(info)
			return info.Stores || w.IsUnused && !info.CacheFailed
		}) {
			names = append(names, fmt.Sprintf("%q", engine.Instance))
		}
	}
	return names
}
