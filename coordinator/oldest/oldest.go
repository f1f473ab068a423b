// Package oldest selects the least recently used rows of the chunk table, for many queries in one scan.
package oldest

import (
	"cmp"
	"slices"
)

// Scope is a set of L2 copies with an order. It must name a tenant, a pool, or both.
type Scope struct {
	HasSalt bool
	Salt    string

	HasPool           bool
	Instance, Backend string // Instance is empty for a shared pool

	// ByMinute orders chunks by the minute of their last use in any tier, instead of by the LRU clock of L2.
	ByMinute bool
	// NewestFirst reverses the order of the LRU clock.
	NewestFirst bool
	// Writer, if not empty, limits a pool to the copies that this server has reported.
	Writer string
}

// Candidate is a row of the table at the time of a scan. It has no pointers, so millions of them are cheap to keep.
type Candidate struct {
	Used int64 // the LRU clock, or a Unix minute
	Row  uint32
}

// Compare orders candidates from the least recently used to the most recently used.
func (c Candidate) Compare(other Candidate) int {
	if c.Used != other.Used {
		return cmp.Compare(c.Used, other.Used)
	}
	return cmp.Compare(c.Row, other.Row)
}

// Query collects the oldest candidates of a scope.
type Query struct {
	Scope
	// Only candidates that follow After, and whose Used is at most Until, are collected.
	After Candidate
	Until int64
	// Limit is the number of candidates to collect. It must be positive.
	Limit int
	// Stride, if above 1, samples the scope by considering only one in Stride candidates.
	Stride int
	// SkipModels holds the models whose rows are not candidates.
	SkipModels map[string]bool

	items     []Candidate
	offered   int
	truncated bool // items[Limit-1] bounds the candidates that can still be selected
}

// Offer considers one candidate. Its amortized cost is constant.
func (q *Query) Offer(c Candidate) {
	if c.Used > q.Until || c.Compare(q.After) <= 0 {
		return
	}
	if q.truncated && c.Compare(q.items[q.Limit-1]) > 0 {
		return // The query already has Limit older candidates.
	}
	q.offered++
	if q.Stride > 1 && q.offered%q.Stride != 1 {
		return
	}
	q.items = append(q.items, c)
	if len(q.items) > 2*q.Limit {
		q.truncate()
	}
}

// Result returns the collected candidates, oldest first. complete is true if the scope had no others.
func (q *Query) Result() (candidates []Candidate, complete bool) {
	if len(q.items) > q.Limit {
		q.truncate()
	}
	slices.SortFunc(q.items, Candidate.Compare)
	return q.items, !q.truncated
}

// truncate keeps the oldest Limit items, with the newest of them last. It is Hoare's quickselect.
func (q *Query) truncate() {
	items := q.items
	k := q.Limit - 1
	for low, high := 0, len(items)-1; low < high; {
		// The rows of a table often form ascending runs, which defeat a pivot at a fixed position.
		pseudoRandom := uint64(low+high) * 0x9e3779b97f4a7c15 >> 32 // Fibonacci hashing
		pivot := items[low+int(pseudoRandom%uint64(high-low+1))]
		i, j := low, high
		for i <= j {
			for items[i].Compare(pivot) < 0 {
				i++
			}
			for items[j].Compare(pivot) > 0 {
				j--
			}
			if i <= j {
				items[i], items[j] = items[j], items[i]
				i, j = i+1, j-1
			}
		}
		if k <= j {
			high = j
		} else if k >= i {
			low = i
		} else {
			break
		}
	}
	q.items = items[:q.Limit]
	q.truncated = true
}
