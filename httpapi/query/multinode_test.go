package query

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

func TestFind_MultiNodeEngineGetsPrefixThatAllServersHold(t *testing.T) {
	// The pod abc:1 spans the servers a, b and c, and de:1 spans d and e. The pod d:1 uses only d.
	m, err := podmap.Parse([]byte(`servers:
  a: {pods: [abc:1]}
  b: {pods: [abc:1]}
  c: {pods: [abc:1]}
  d: {pods: [de:1, d:1]}
  e: {pods: [de:1]}
`))
	if err != nil {
		t.Fatal(err)
	}
	server := func(id string) routers.Holder { return routers.Holder{Server: id} }
	pod := func(address string) routers.Holder { return routers.Holder{Pod: address} }
	type matches = []routers.PrefixMatch
	for name, test := range map[string]struct{ found, want matches }{
		"minimum per tier": {
			found: matches{
				{Holder: server("c"), CPU: 6, Disk: 6},
				{Holder: server("a"), CPU: 2, Disk: 8},
				{Holder: server("b"), CPU: 4, Disk: 4},
			},
			want: matches{{Holder: pod("abc:1"), CPU: 2, Disk: 4}},
		},
		"first server holds nothing": {
			found: matches{
				{Holder: server("b"), CPU: 8, Disk: 8},
				{Holder: server("c"), CPU: 8, Disk: 8},
			},
		},
		"last server holds nothing": {found: matches{
			{Holder: server("a"), CPU: 8, Disk: 8},
			{Holder: server("b"), CPU: 8, Disk: 8}},
		},
		"one suspect server": {
			found: matches{
				{Holder: server("a"), CPU: 4, Disk: 4},
				{Holder: server("b"), CPU: 4, Disk: 4, MayLeave: true},
				{Holder: server("c"), CPU: 4, Disk: 4},
			},
			want: matches{{Holder: pod("abc:1"), CPU: 4, Disk: 4, MayLeave: true}},
		},
		"single-node engine on the same server": {
			found: matches{
				{Holder: server("d"), CPU: 8, Disk: 8},
				{Holder: server("e"), CPU: 2, Disk: 2},
			},
			want: matches{
				{Holder: pod("d:1"), CPU: 8, Disk: 8},
				{Holder: pod("de:1"), CPU: 2, Disk: 2},
			},
		},
		"GPU blocks do not depend on the servers": {
			found: matches{
				{Server: "a", Pod: "abc:1", GPU: 3, CPU: 3, Disk: 3},
				{Holder: server("a"), CPU: 8, Disk: 8},
			},
			want: matches{{Holder: pod("abc:1"), GPU: 3, CPU: 3, Disk: 3}},
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := New([]routers.Finder{&fakeFinder{model: "m", matches: test.found}}, func() *podmap.Map { return m })
			q := request{Model: "m", Tokens: []uint32{1, 2, 3, 4, 5, 6, 7, 8}}
			if err := e.find(&q); err != nil {
				t.Fatal(err)
			}
			if !slices.Equal(q.results, test.want) {
				t.Errorf("got %+v, want %+v", q.results, test.want)
			}
		})
	}
}
