package l2policy

import (
	"maps"
	"math"
	"slices"
	"strings"
	"time"
)

// This file decides what the policies of all replicas mean for each pool. Wherever they leave a doubt, it takes the
// reading that deletes less.

// holdFactor is how many times its limit a pool must hold before an unused selector casts doubt on that limit. A pool
// under a working limit never gets there.
const holdFactor = 2

// Pool holds the properties of a pool that its limit depends on.
type Pool struct {
	// ID and Name differ only for a numbered shared pool that is the last of its type.
	ID, Name, Adapter string
	// Capacity is the declared capacity, or 0.
	Bytes, Capacity int64
}

// Limit is the limit that applies to a pool.
type Limit struct {
	// Bytes is 0 if there is none.
	Bytes int64
	// Declared is true if it was to come from the declared capacity.
	Declared bool
	// HeldBy, if not empty, is an unused selector that may have been meant for the pool. Bytes then comes from that
	// selector, and Withheld is the lower limit that would otherwise apply.
	HeldBy   string
	Withheld int64
}

// Policies holds the distinct policies of a cluster's replicas, and at least one.
type Policies []Policy

// Limits returns the most lenient limit of each pool. pools must be all pools of the fleet.
func (all Policies) Limits(pools []Pool) []Limit {
	limits := limitsOf(all[0], pools)
	for _, p := range all[1:] {
		for i, limit := range limitsOf(p, pools) {
			if isAbove(limit.Bytes, limits[i].Bytes) {
				limits[i] = limit
			}
		}
	}
	return limits
}

// MaxIdle returns the longest idle time, or 0 if any policy has none.
func (all Policies) MaxIdle() (longest time.Duration) {
	for _, p := range all {
		if p.MaxIdle == 0 {
			return 0
		}
		longest = max(longest, p.MaxIdle)
	}
	return longest
}

// Consents reports whether every policy allows the eviction of a model that the fleet has never served.
func (all Policies) Consents(model string) bool {
	return !slices.ContainsFunc(all, func(p Policy) bool {
		return !slices.ContainsFunc(p.Unserved, func(pattern string) bool { return matches(pattern, model) })
	})
}

// isAbove reports whether one limit in bytes is more lenient than another. 0 is no limit.
func isAbove(a, b int64) bool { return b != 0 && (a == 0 || a > b) }

func limitsOf(p Policy, pools []Pool) []Limit {
	patterns := patternsOf(p)
	unused := Unused(p, pools)
	limits := make([]Limit, len(pools))
	for i, pool := range pools {
		selector := selectorFor(p, patterns, pool)
		limit := Limit{Bytes: p.Limit(selector, pool.Capacity), Declared: p.Setting(selector) == Declared}

		// If the pool is far above its limit, a more lenient selector that matches no pool may have been meant for it.
		// There is no such doubt about a limit that names the pool.
		own := limit.Bytes
		isFarAbove := own > 0 && pool.Bytes/holdFactor > own
		if isFarAbove && specificity(selector) < poolNameSpecificity {
			for _, other := range unused {
				if bytes := p.Limit(other, pool.Capacity); isAbove(bytes, limit.Bytes) {
					limit = Limit{Bytes: bytes, HeldBy: other, Withheld: own}
				}
			}
		}
		limits[i] = limit
	}
	return limits
}

// selectorFor returns the most specific selector for a pool. Among equally specific patterns, the higher limit wins.
func selectorFor(p Policy, patterns []string, pool Pool) string {
	for _, name := range []string{pool.ID, pool.Name} {
		if _, found := p.Limits[name]; found {
			return name
		}
	}
	best := pool.Adapter
	for _, pattern := range patterns {
		if !pool.matches(pattern) {
			continue
		}
		isMoreSpecific := specificity(pattern) > specificity(best)
		winsTie := specificity(pattern) == specificity(best) &&
			isAbove(p.Limit(pattern, pool.Capacity), p.Limit(best, pool.Capacity))
		if isMoreSpecific || winsTie {
			best = pattern
		}
	}
	return best
}

// Unused returns the sorted selectors of a policy that select none of the pools.
func Unused(p Policy, pools []Pool) []string {
	unused := maps.Clone(p.Limits)
	delete(unused, AnyAdapter)
	for _, pool := range pools {
		delete(unused, pool.ID)
		delete(unused, pool.Name)
		delete(unused, pool.Adapter)
	}
	return slices.DeleteFunc(slices.Sorted(maps.Keys(unused)), func(selector string) bool {
		return isPattern(selector) && slices.ContainsFunc(pools, func(pool Pool) bool { return pool.matches(selector) })
	})
}

func patternsOf(p Policy) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(p.Limits)), func(selector string) bool {
		return !isPattern(selector)
	})
}

// NamesPools reports whether a selector is a pool name or a pattern, as opposed to an adapter type.
func NamesPools(selector string) bool { return strings.ContainsAny(selector, "/*") }

func isPattern(selector string) bool { return strings.Contains(selector, "*") }

// poolNameSpecificity is the specificity of a selector that names one pool.
const poolNameSpecificity = math.MaxInt

// specificity ranks selectors: a name, then patterns by their number of fixed characters, an adapter type, and last the
// general limit.
func specificity(selector string) int {
	switch {
	case isPattern(selector):
		return 2 + len(selector) - strings.Count(selector, "*")
	case NamesPools(selector):
		return poolNameSpecificity
	case selector != AnyAdapter:
		return 1
	}
	return 0
}

func (pool Pool) matches(pattern string) bool {
	return matches(pattern, pool.ID) || matches(pattern, pool.Name)
}

// matches reports whether a name matches a pattern in which * stands for any text. Unlike in path.Match, that includes
// slashes, and no other character is special: server IDs and model names may contain them all.
func matches(pattern, name string) bool {
	part, pattern, hasStar := strings.Cut(pattern, "*")
	name, found := strings.CutPrefix(name, part)
	if !hasStar {
		return found && name == ""
	}
	for found {
		part, pattern, hasStar = strings.Cut(pattern, "*")
		if !hasStar {
			return strings.HasSuffix(name, part)
		}
		_, name, found = strings.Cut(name, part)
	}
	return false
}
