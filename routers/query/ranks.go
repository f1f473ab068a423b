package query

import (
	"cmp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/routers"
)

// rankPrefix is the usable prefix of one data-parallel rank of a pod.
type rankPrefix struct {
	routers.Reach
	rank int
}

// mergeRanks sorts by pod and rank, and keeps the longest prefix per rank and tier. shared holds the prefixes that all
// ranks of a pod can load, sorted by name.
func mergeRanks(ranks []rankPrefix, shared []routers.Reach) []rankPrefix {
	slices.SortFunc(ranks, func(a, b rankPrefix) int {
		return cmp.Or(strings.Compare(a.Pod, b.Pod), cmp.Compare(a.rank, b.rank))
	})
	merged := ranks[:0]
	for _, r := range ranks {
		if n := len(merged); n > 0 && merged[n-1].Pod == r.Pod && merged[n-1].rank == r.rank {
			merged[n-1].extend(&r.Reach)
			continue
		}
		i, found := slices.BinarySearchFunc(shared, r.Pod, func(s routers.Reach, pod string) int {
			return strings.Compare(nameOf(&s), pod)
		})
		if found {
			r.extend(&shared[i])
		}
		merged = append(merged, r)
	}
	return merged
}

func (r *rankPrefix) extend(other *routers.Reach) {
	r.GPU, r.CPU, r.Disk = max(r.GPU, other.GPU), max(r.CPU, other.CPU), max(r.Disk, other.Disk)
}

// ranksOf returns the ranks of a pod in the response. A pod whose ranks are unknown has only rank 0. The slice is valid
// until the next call.
func (q *request) ranksOf(pod *routers.Reach) []rankPrefix {
	first, found := slices.BinarySearchFunc(q.ranks, pod.Pod, func(r rankPrefix, pod string) int {
		return strings.Compare(r.Pod, pod)
	})
	if !found {
		q.onlyRank[0] = rankPrefix{Reach: *pod}
		return q.onlyRank[:]
	}
	end := first + 1
	for end < len(q.ranks) && q.ranks[end].Pod == pod.Pod {
		end++
	}
	return q.ranks[first:end]
}
