package registry

// A request's scope is its tenant, its tags and its adapter. An engine that separates scopes stores a prompt under
// different keys in each. Any other engine uses the same keys for all, so a scoped lookup has to search it separately.

// AllSeparateScopes reports whether every worker is known to separate scopes. It takes no lock.
func (r *Registry) AllSeparateScopes() bool { return r.unscoped.Load() == 0 }

// SkipScoped restricts the search to the workers that are not known to separate scopes. It must precede Next.
func (s *Search) SkipScoped() { s.skipsScoped = true }

func (r *Registry) setSeparatesScopes(w *worker, separates bool) {
	switch {
	case w.SeparatesScopes == separates:
		return
	case separates:
		r.unscoped.Add(-1)
	default:
		r.unscoped.Add(1)
	}
	w.SeparatesScopes = separates
	w.scoped.Store(separates)
}

// countUnscoped updates Registry.unscoped for a worker that was added (1) or removed (-1).
func (r *Registry) countUnscoped(w *worker, delta int64) {
	if !w.SeparatesScopes {
		r.unscoped.Add(delta)
	}
}
