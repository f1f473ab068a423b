package prefixstore

import (
	"bytes"
	"testing"
)

// A replica that has rejected a prompt still names the parent when the prompt is continued.
func TestResolverFindsARejectedParent(t *testing.T) {
	s, random := newStore(t, Options{Budget: 2 * segmentSize}), seeded()
	filler := extend(random, nil, 4000)
	putAll(s, filler)
	prompt := extend(random, nil, 3)
	putAll(s, prompt[:2])
	wantIntact(t, s, prompt[:2], 0)

	resolves := func() bool {
		r := NewResolver(s)
		r.Used("a", append(bytes.Clone(prompt[0].Hash), prompt[1].Hash...), len(prompt[0].Hash))
		report := withoutParents(prompt[2:])
		r.Resolve("a", report)
		return report[0].ParentKnown && bytes.Equal(report[0].Parent, prompt[1].Hash)
	}
	if !resolves() {
		t.Error("the parent is unknown")
	}
	for range rejectedCycles + 1 {
		s.Collect(t.Context(), hashesOf(filler))
	}
	if resolves() {
		t.Error("the store still remembers the rejected chunks")
	}
}
