package diagnose

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

// unusableHolders returns the reasons why engines that hold the prompt are not offered to routers.
func (x *explainer) unusableHolders() (reasons replica.Reasons) {
	suspect := map[string]bool{}
	compressed := map[string]bool{}
	for _, profile := range x.Profiles {
		for _, hit := range profile.Instances {
			isSuspectHit := profile.Tried && hit.Suspect
			isCompressedHit := profile.Tried && hit.Compressed
			suspect[hit.Instance] = suspect[hit.Instance] || isSuspectHit
			compressed[hit.Instance] = compressed[hit.Instance] || isCompressedHit
		}
	}
	var crashing, recomputing, silent []string
	for _, engine := range x.engines {
		name := fmt.Sprintf("%q", engine.Instance)
		switch {
		case !compressed[engine.Instance]:
		case slices.ContainsFunc(engine.Workers, func(w registry.WorkerInfo) bool { return !w.Plugin }):
			crashing = append(crashing, name)
		default:
			recomputing = append(recomputing, name)
		}
		if suspect[engine.Instance] {
			silent = append(silent, name)
		}
	}
	add := func(names []string, code, detail, advice string) {
		if len(names) > 0 {
			reasons.Add(code, advice, detail+"; /query omits such an engine, and /lookup lists it last",
				replica.List(names))
		}
	}
	add(crashing, problem.CompressedPrompts.Code,
		"chunks of this prompt are compressed on %s, where a request that loads one crashes vLLM",
		"Run kvctrld decompress with the tokens that were compressed, or clear or restart the engine. Until then, "+
			"keep this prompt away from it: a router can still choose it by chance.")
	add(recomputing, problem.CompressedPrompts.Code,
		"chunks of this prompt are compressed on %s, where the plugin treats them as a miss",
		"To use these chunks again, run kvctrld decompress with the tokens that were compressed.")
	add(silent, problem.WorkerSuspect.Code, "no heartbeat or event has arrived from %s for too long",
		"Check that the engine is running, and that it can reach a replica through its load balancer. "+
			"Lookups offer it again as soon as it sends a message.")
	return reasons
}
