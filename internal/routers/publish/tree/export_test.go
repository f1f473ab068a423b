package tree

import "github.com/kvctrl/kvctrl/internal/routers"

// NewView returns a view of a server's copies in the given tiers. The view is empty until Tree.Open.
//
// bestTierOnly selects the behavior that llm-d needs. Only the fastest tier of each chunk is published, and
// a block is never stored twice without a removal in between, because llm-d counts references.
func NewView(server string, tiers routers.Tiers, bestTierOnly bool) *View {
	return NewMultiNodeView([]string{server}, tiers, bestTierOnly)
}
