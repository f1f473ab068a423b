package feed

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// hybridIndex determines which chunks of a hybrid model are usable. Its keys are chunk hashes.
//
// A model with sliding-window or recurrent layers stores several object groups. An engine can resume only at a
// resume point: a chunk that is stored in all groups, and whose prefix is complete in at least one group.
// Routers match chunk by chunk, so they must also know the chunks before a resume point. A chunk is therefore
// usable if it is a resume point, or if one of its groups is stored all the way to a resume point.
type hybridIndex map[string]*hybridNode

// route identifies an object group that one holder stores from some chunk up to a resume point.
type route struct {
	holder string // server ID, or the backend of a shared pool
	group  uint32 // one bit
	layout uint16 // index in namespace.layouts
	shared bool
}

// hybridNode exists for a chunk while the chunk or one of its children has routes.
type hybridNode struct {
	parent string
	routes []route
	// childRoutes counts the children that have each route. A chunk can continue only these routes.
	childRoutes routeCounts
}

// usableGroups returns the bit mask of the groups in which a holder's copy of a chunk leads to a resume point.
func (x hybridIndex) usableGroups(hash string, layout int, holder *chunks.Whole, allGroups uint32) uint32 {
	stored := holder.Groups[anyTier]
	if stored == allGroups {
		return allGroups
	}
	n := x[hash]
	if n == nil {
		return 0
	}
	var usable uint32
	for _, r := range appendRoutes(nil, layout, holder, stored) {
		if _, found := n.childRoutes.search(r); found {
			usable |= r.group
		}
	}
	return usable
}

// appendRoutes appends one route for each bit in groups.
func appendRoutes(routes []route, layout int, holder *chunks.Whole, groups uint32) []route {
	for ; groups != 0; groups &= groups - 1 {
		routes = append(routes,
			route{holder: holder.Name, group: groups & -groups, layout: uint16(layout), shared: holder.Shared})
	}
	return routes
}

// setRoutes replaces the routes of a chunk, updates its parent's counts, and reports whether the routes changed.
func (x hybridIndex) setRoutes(hash, parent string, routes []route) (changed bool) {
	var previous []route
	if n := x[hash]; n != nil {
		previous = n.routes
	}
	if slices.Equal(previous, routes) {
		return false
	}
	n := x.getOrCreate(hash)
	n.parent, n.routes = parent, routes
	x.deleteIfUnused(hash)
	if parent != "" {
		counts := &x.getOrCreate(parent).childRoutes
		for _, r := range routes {
			counts.add(r, 1)
		}
		for _, r := range previous {
			counts.add(r, -1)
		}
		x.deleteIfUnused(parent)
	}
	return true
}

// clearRoutes removes the routes of a chunk that the prefix store no longer knows. It may be called on a nil index.
func (x hybridIndex) clearRoutes(hash string) (parent string, changed bool) {
	n := x[hash]
	if n == nil {
		return "", false
	}
	return n.parent, x.setRoutes(hash, n.parent, nil)
}

func (x hybridIndex) getOrCreate(hash string) *hybridNode {
	n := x[hash]
	if n == nil {
		n = &hybridNode{}
		x[hash] = n
	}
	return n
}

func (x hybridIndex) deleteIfUnused(hash string) {
	if n := x[hash]; len(n.routes) == 0 && len(n.childRoutes) == 0 {
		delete(x, hash)
	}
}

// routeCounts is a multiset of routes. It is a sorted slice because most chunks have only one or two routes.
type routeCounts []routeCount

type routeCount struct {
	route
	count int32
}

func (c routeCounts) search(r route) (index int, found bool) {
	return slices.BinarySearchFunc(c, r, func(a routeCount, b route) int {
		if a.shared != b.shared {
			if a.shared {
				return 1
			}
			return -1
		}
		return cmp.Or(cmp.Compare(a.holder, b.holder), cmp.Compare(a.layout, b.layout), cmp.Compare(a.group, b.group))
	})
}

func (c *routeCounts) add(r route, delta int32) {
	i, found := c.search(r)
	if !found {
		*c = slices.Insert(*c, i, routeCount{route: r})
	}
	if (*c)[i].count += delta; (*c)[i].count == 0 {
		*c = slices.Delete(*c, i, i+1)
	}
}
