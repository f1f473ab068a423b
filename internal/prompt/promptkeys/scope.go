package promptkeys

import (
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// eachForm calls search with each form in which engines may have hashed the prompt. For a scoped prompt, these are the
// masked tokens, and then the plain tokens for the engines that do not separate scopes, if there are any.
//
// The masked form is searched on all engines. Only one that separates scopes can hold its keys, and during an upgrade,
// the registry may not know yet that it does.
func (p Prompt) eachForm(reg *registry.Registry, search func(Prompt)) {
	if p.Scope.IsZero() && !p.UnknownScope {
		search(p)
		return
	}
	if !p.UnknownScope {
		p.Scope.Apply(p.Tokens)
		search(p)
		p.Scope.Apply(p.Tokens)
	}
	if !reg.AllSeparateScopes() {
		p.skipsScoped = true
		search(p)
	}
}

func separatesScopes(reg *registry.Registry, ref registry.WorkerRef) bool {
	w, _ := reg.Worker(ref)
	return w.SeparatesScopes
}

// mergeInstances orders the hits of both forms of a prompt by preference, and keeps each instance's best.
func mergeInstances(all []Instance) []Instance {
	hit := func(i Instance) *registry.Hit {
		return &registry.Hit{Suspect: i.Suspect, Lossy: i.Lossy, Compressed: i.Compressed}
	}
	slices.SortStableFunc(all, func(a, b Instance) int {
		return registry.CompareHits(hit(a), hit(b), a.Tokens, b.Tokens)
	})
	seen := map[string]bool{}
	return slices.DeleteFunc(all, func(i Instance) bool {
		isRepeated := seen[i.Instance]
		seen[i.Instance] = true
		return isRepeated
	})
}
