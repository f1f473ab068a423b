package divergence

import (
	"cmp"
	"maps"
	"slices"
)

// Result is a replica's digest at one check. Replicas exchange it as JSON.
type Result struct {
	Index  uint64 `json:"index"`
	Scheme int    `json:"scheme"` // see statecheck.Scheme
	Digest string `json:"digest"`
}

// Ballot is what one member has reported about its recent checks.
type Ballot struct {
	Node  string
	Voter bool
	// Diverged is true if the member knows that it differs from the majority. Its results are then ignored.
	Diverged bool
	Results  []Result
}

// verdict is the outcome of one check, as far as its digests are known.
type verdict struct {
	index uint64
	// groups lists the node IDs with each digest, the largest group first.
	groups [][]string
	// majority is the group whose state counts as correct, or nil.
	majority []string
}

// judge returns the verdict of the newest check of own that is conclusive: either a majority agrees, or digests differ.
// A missing digest, or one of another scheme, counts neither way. quorum is the size of a majority of the voters.
func judge(own Ballot, others []Ballot, quorum int) (v verdict, ok bool) {
	for _, check := range slices.Backward(own.Results) {
		groups := map[string][]string{}
		votes := map[string]int{}
		for _, b := range append([]Ballot{own}, others...) {
			i := slices.IndexFunc(b.Results,
				func(r Result) bool { return r.Index == check.Index && r.Scheme == check.Scheme })
			if i < 0 || b.Diverged {
				continue
			}
			digest := b.Results[i].Digest
			groups[digest] = append(groups[digest], b.Node)
			if b.Voter {
				votes[digest]++
			}
		}
		v = verdict{index: check.Index}
		for digest, group := range groups {
			slices.Sort(group)
			if votes[digest] >= quorum && len(group) > 1 { // A sole voter does not confirm itself.
				v.majority = group
			}
		}
		v.groups = slices.SortedFunc(maps.Values(groups), func(a, b []string) int {
			return cmp.Or(cmp.Compare(len(b), len(a)), cmp.Compare(a[0], b[0]))
		})
		if v.majority != nil || len(v.groups) > 1 {
			return v, true
		}
	}
	return verdict{}, false
}

// groupOf returns the number of a member's group, or -1 if its digest is missing.
func (v verdict) groupOf(node string) int {
	return slices.IndexFunc(v.groups, func(group []string) bool { return slices.Contains(group, node) })
}

// outvotes reports whether a majority has a different digest from the given member.
func (v verdict) outvotes(node string) bool {
	return v.majority != nil && v.groupOf(node) >= 0 && !slices.Contains(v.majority, node)
}
