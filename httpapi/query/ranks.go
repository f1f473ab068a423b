package query

import (
	"cmp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/internal/routers"
)

// rankPrefix is the usable prefix of one data-parallel rank of a pod.
type rankPrefix struct {
	routers.PrefixMatch
	rank int
}

// mergeRanks sorts ranks by pod and rank and merges duplicates in place, keeping the longest prefix in each tier. It
// also extends each rank by its pod's entry in shared, which holds the prefixes that all ranks of a pod can load and
// must be sorted by holderName.
func mergeRanks(ranks []rankPrefix, shared []routers.PrefixMatch) []rankPrefix {
	slices.SortFunc(ranks, func(a, b rankPrefix) int {
		return cmp.Or(strings.Compare(a.Pod, b.Pod), cmp.Compare(a.rank, b.rank))
	})
	merged := ranks[:0]
	for _, r := range ranks {
		if n := len(merged); n > 0 && merged[n-1].Pod == r.Pod && merged[n-1].rank == r.rank {
			merged[n-1].extend(&r.PrefixMatch)
			continue
		}
		i, found := slices.BinarySearchFunc(shared, r.Pod, func(s routers.PrefixMatch, pod string) int {
			return strings.Compare(holderName(&s), pod)
		})
		if found {
			r.extend(&shared[i])
		}
		merged = append(merged, r)
	}
	return merged
}

// extend raises the prefix of each tier to that of other, where other's is longer.
func (r *rankPrefix) extend(other *routers.PrefixMatch) {
	r.GPU = max(r.GPU, other.GPU)
	r.CPU = max(r.CPU, other.CPU)
	r.Disk = max(r.Disk, other.Disk)
}

// ranksOf returns the prefix of each rank of a pod in q.results. A pod whose ranks are unknown has only rank 0. The
// slice is valid until the next call.
func (q *request) ranksOf(pod *routers.PrefixMatch) []rankPrefix {
	first, found := slices.BinarySearchFunc(q.ranks, pod.Pod, func(r rankPrefix, pod string) int {
		return strings.Compare(r.Pod, pod)
	})
	if !found {
		q.singleRank[0] = rankPrefix{PrefixMatch: *pod}
		return q.singleRank[:]
	}
	end := first + 1
	for end < len(q.ranks) && q.ranks[end].Pod == pod.Pod {
		end++
	}
	return q.ranks[first:end]
}
