package query

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

func TestFind_MultiNodeEngineGetsPrefixThatAllServersHold(t *testing.T) {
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
	suspect := func(r routers.PrefixMatch) routers.PrefixMatch {
		r.Quiet = true
		return r
	}
	type matches = []routers.PrefixMatch
	for name, test := range map[string]struct{ found, want matches }{
		"minimum per tier": {
			found: matches{match("c", "", 0, 6, 6), match("a", "", 0, 2, 8), match("b", "", 0, 4, 4)},
			want:  matches{match("", "abc:1", 0, 2, 4)},
		},
		"first server holds nothing": {found: matches{match("b", "", 0, 8, 8), match("c", "", 0, 8, 8)}},
		"last server holds nothing":  {found: matches{match("a", "", 0, 8, 8), match("b", "", 0, 8, 8)}},
		"one suspect server": {
			found: matches{match("a", "", 0, 4, 4), suspect(match("b", "", 0, 4, 4)), match("c", "", 0, 4, 4)},
			want:  matches{suspect(match("", "abc:1", 0, 4, 4))},
		},
		"single-node engine on the same server": {
			found: matches{match("d", "", 0, 8, 8), match("e", "", 0, 2, 2)},
			want:  matches{match("", "d:1", 0, 8, 8), match("", "de:1", 0, 2, 2)},
		},
		"GPU blocks do not depend on the servers": {
			found: matches{match("a", "abc:1", 3, 3, 3), match("a", "", 0, 8, 8)},
			want:  matches{match("", "abc:1", 3, 3, 3)},
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := New([]routers.Finder{&fakeFinder{model: "m", matches: test.found}}, func() *podmap.Map { return m })
			q := request{Query: routers.Query{Model: "m", Tokens: []uint32{1, 2, 3, 4, 5, 6, 7, 8}}}
			if err := e.find(&q); err != nil {
				t.Fatal(err)
			}
			if !slices.Equal(q.results, test.want) {
				t.Errorf("got %+v, want %+v", q.results, test.want)
			}
		})
	}
}
