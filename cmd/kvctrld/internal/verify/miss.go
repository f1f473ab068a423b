package verify

import (
	"slices"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file explains why the index lacks a prompt. Much of a diagnosis is about other engines, or suspects the prompt's
// tokens, which are known to be right here. Only the reasons that rest on evidence are therefore passed on.

// The codes of those reasons, for both planes. An eviction is no fault on a busy engine.
var (
	faults = []string{"no_workers", "no_servers", "no_events", "server_gone", "profile_mismatch", "other_hash",
		"other_chunk_size", "other_model", "other_tags", "ranks_incomplete", "ranks_missing", "layers_missing"}
	// These name an engine, which is the right one only if the diagnosis was limited to it.
	engineFaults = []string{"worker_suspect", "worker_unregistered", "same_instance_id", "cache_not_started",
		"unrepaired", "sync_overdue", "events_missing", "keys_unknown"}
	evictions = []string{"all_evicted", "rest_evicted", "first_chunk_missing", "prefix_only", "hole", "held_partly"}
)

const (
	registrationAdvice = "Check that the engine runs with enable_controller, that its controller_pull_url and " +
		"controller_reply_url lead to this cluster, and that its log mentions neither a failed " +
		"registration nor \"degraded mode\"."
	hashAdvice = "Set PYTHONHASHSEED=0 on all engines, or add this engine's seed to the replicas' --hash-seeds. " +
		"Without that variable, each vLLM process picks a random seed."
	capacityAdvice = "Check that the cache has room for a few dozen chunks, and that kvctrld status reports no " +
		"lost events."
	noStoresAdvice = "This is no fault, but the checks need an engine that caches what it computes. Verify one with " +
		"the same versions, model and type of GPU, and without that setting."
)

// explainMiss returns the finding for a prompt that the engine has computed, but that a lookup does not find in full.
func (v *verifier) explainMiss(e *engine, tokens []int64) *finding {
	if e.noStores != "" {
		return doubt("the engine does not cache its prompts, because it runs with %s", e.noStores).
			advise(noStoresAdvice)
	}
	if e.usesMPServer {
		diagnosis, err := v.Cluster.DiagnoseServers(tokens)
		if err != nil {
			return explainQuery(err)
		}
		if f := e.certainCause(diagnosis.Reasons); f != nil {
			return f
		}
		return failure("no MP server has reported the prompt").
			advise("Check that the engine is connected to its MP server, that kvctrld instances lists that " +
				"server, and that it runs with --coordinator-event-reporting. kvctrld status reports other causes.")
	}
	diagnosis, err := v.Cluster.DiagnoseEngines(tokens, e.ownID)
	if err != nil {
		return explainQuery(err)
	}
	if f := e.certainCause(diagnosis.Reasons); f != nil {
		return f
	}
	workers, err := v.Cluster.Workers()
	if err != nil {
		return explainQuery(err)
	}
	return explainByWorkers(e, workers)
}

// certainCause returns the finding for the first of the reasons that rests on evidence. Without such a reason, it
// suspects the cache's capacity if the engine's first prompt was found, and otherwise returns nil.
func (e *engine) certainCause(reasons replica.Reasons) *finding {
	isLimited := e.ownID != ""
	for _, r := range reasons {
		switch {
		case slices.Contains(faults, r.Code), isLimited && slices.Contains(engineFaults, r.Code):
			return failure("a lookup does not find the prompt: %s", r.Detail).advise(r.Advice)
		case slices.Contains(evictions, r.Code):
			return doubt("a lookup does not find the whole prompt: %s", r.Detail).advise(capacityAdvice)
		case r.Code == "stale_replica", isLimited && r.Code == "syncing":
			return doubt("a lookup does not find the prompt: %s", r.Detail).advise(r.Advice)
		}
	}
	if e.holder != (holder{}) {
		return doubt("lookups find only some of the prompts").advise(capacityAdvice)
	}
	return nil
}

// explainByWorkers tells an in-process engine that kvctrl does not hear from one whose hashes it cannot compute.
func explainByWorkers(e *engine, workers httpapi.Workers) *finding {
	if e.ownID == "" {
		return failure("a lookup does not find the prompt").
			advise("If kvctrld instances does not list the engine with any keys: " + registrationAdvice +
				" If it does: " + hashAdvice)
	}
	isKnown := false
	var keys int64
	for _, w := range workers.Workers {
		if w.Instance == e.ownID {
			isKnown = true
			keys += w.Keys
		}
	}
	switch {
	case !isKnown:
		return failure("the engine %q has not registered with this cluster", e.ownID).advise(registrationAdvice)
	case keys == 0:
		return failure("the engine %q has registered, but reports no chunks", e.ownID).
			advise("Check that its controller_pull_url names the port for cache events (8300 by default), and " +
				"that it has a CPU cache or a disk. A remote store sends no events.")
	}
	return failure("the engine %q reports chunks, but none that kvctrl can match to the prompt", e.ownID).
		advise(hashAdvice + " If the seed is right, check kvctrld status for lost events.")
}
