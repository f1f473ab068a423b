package diagnose

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

// scopeAdvice explains how a lookup must match the request whose chunks it is looking for.
const scopeAdvice = "A lookup finds only the chunks of requests with the same scope, so give the request's tenant " +
	"(--tenant or cache_salt), tags and adapter. An adapter's name and path must be exactly those that vLLM was given."

func separatesScopes(engine registry.InstanceInfo) bool {
	return !slices.ContainsFunc(engine.Workers, func(w registry.WorkerInfo) bool { return !w.SeparatesScopes })
}

// mayBeInOtherScope reports whether an engine that keeps scopes apart holds any chunks.
func (x *explainer) mayBeInOtherScope() bool {
	return slices.ContainsFunc(x.engines, func(e registry.InstanceInfo) bool {
		return e.Keys > 0 && separatesScopes(e)
	})
}

// checkOtherScope detects that a scoped prompt is cached only without its scope. The index cannot tell whether a prompt
// is cached in any other scope.
func (x *explainer) checkOtherScope() bool {
	if x.prompt.Scope.IsZero() {
		return false
	}
	var names []string
	for _, engine := range x.engines {
		if !separatesScopes(engine) {
			continue
		}
		if _, holds := x.finder.KeysOf(x.reg, engine.Instance, x.prompt.Tokens); holds {
			names = append(names, fmt.Sprintf("%q", engine.Instance))
		}
	}
	if len(names) > 0 {
		x.Reasons.Add("other_scope", scopeAdvice,
			"the prompt's first chunk is at %s, but for requests without a tenant, tags or an adapter",
			replica.List(names))
	}
	return len(names) > 0
}

// checkIgnoredScope detects that a scoped prompt was found on engines whose chunks may belong to any scope.
func (x *explainer) checkIgnoredScope(found *promptkeys.Finding) {
	if x.prompt.Scope.IsZero() {
		return
	}
	holds := map[string]bool{}
	for _, hit := range found.Instances {
		holds[hit.Instance] = true
	}
	var names []string
	for _, engine := range x.engines {
		if holds[engine.Instance] && !separatesScopes(engine) {
			names = append(names, fmt.Sprintf("%q", engine.Instance))
		}
	}
	if len(names) > 0 {
		x.Reasons.Add("scope_ignored", "Install version "+supported.Plugin+" or later of the engine plugin "+
			"kvctrl-lmcache, and restart the engine.",
			"the chunks at %s may be those of another tenant or adapter, because such an engine is not known to "+
				"keep them apart", replica.List(names))
	}
}
