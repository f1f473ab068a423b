package prefixstore

import "iter"

// Coverage counts the cached chunks whose content is known.
type Coverage struct {
	// Cached is the number of cached chunks. A chunk counts once for each model, tenant and block of ranks that has it.
	Cached int64
	// WithTokens is the number of cached chunks whose token IDs are stored.
	WithTokens int64
	// WithParent is the number of cached chunks whose token IDs are stored and whose parent is known.
	WithParent int64
	// Traceable is the number of cached chunks whose whole prefix is stored, back to the start of the prompt. Only
	// these can be drained or published to routers.
	Traceable int64
}

// measureCoverage returns the Coverage of the first limit chunk hashes that cached yields.
func (s *Store) measureCoverage(cached iter.Seq[[]byte], limit int64) (c Coverage) {
	var t tracer
	var cursor nodeID
	for hash := range cached {
		if c.Cached == limit {
			break
		}
		c.Cached++
		s.mu.RLock()
		if id, n := s.index.findNear(hash, &cursor); n != nil && n.hasTokens() {
			c.WithTokens++
			if n.parentKnown() {
				c.WithParent++
			}
			if t.isTraceable(&s.index, id) {
				c.Traceable++
			}
		}
		s.mu.RUnlock()
	}
	return c
}

// tracer follows chunks to the start of their prompts, and visits each node only once.
type tracer struct {
	// results holds the outcomes by node ID, in pages that are allocated on demand.
	results map[nodeID]*[resultsPerPage]traceResult
	path    []nodeID
}

const resultsPerPage = 4096

type traceResult uint8

const (
	notVisited traceResult = iota
	traceable
	untraceable
)

func (t *tracer) result(id nodeID) *traceResult {
	if t.results == nil {
		t.results = map[nodeID]*[resultsPerPage]traceResult{}
	}
	page := t.results[id/resultsPerPage]
	if page == nil {
		page = new([resultsPerPage]traceResult)
		t.results[id/resultsPerPage] = page
	}
	return &page[id%resultsPerPage]
}

// isTraceable reports whether a node and all of its ancestors have token IDs and a known parent. The caller holds
// Store.mu.
func (t *tracer) isTraceable(x *index, id nodeID) bool {
	t.path = t.path[:0]
	result := traceable
	for ; id != 0; id = x.at(id).parent {
		if known := *t.result(id); known != notVisited {
			result = known
			break
		}
		t.path = append(t.path, id)
		if n := x.at(id); !n.hasTokens() || !n.parentKnown() {
			result = untraceable
			break
		}
	}
	for _, visited := range t.path {
		*t.result(visited) = result
	}
	return result == traceable
}
