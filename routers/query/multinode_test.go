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
	suspect := func(r routers.Reach) routers.Reach {
		r.Quiet = true
		return r
	}
	type reaches = []routers.Reach
	for name, test := range map[string]struct{ found, want reaches }{
		"minimum per tier": {
			found: reaches{on("c", "", 0, 6, 6), on("a", "", 0, 2, 8), on("b", "", 0, 4, 4)},
			want:  reaches{on("", "abc:1", 0, 2, 4)},
		},
		"first server holds nothing": {found: reaches{on("b", "", 0, 8, 8), on("c", "", 0, 8, 8)}},
		"last server holds nothing":  {found: reaches{on("a", "", 0, 8, 8), on("b", "", 0, 8, 8)}},
		"one suspect server": {
			found: reaches{on("a", "", 0, 4, 4), suspect(on("b", "", 0, 4, 4)), on("c", "", 0, 4, 4)},
			want:  reaches{suspect(on("", "abc:1", 0, 4, 4))},
		},
		"single-node engine on the same server": {
			found: reaches{on("d", "", 0, 8, 8), on("e", "", 0, 2, 2)},
			want:  reaches{on("", "d:1", 0, 8, 8), on("", "de:1", 0, 2, 2)},
		},
		"GPU blocks do not depend on the servers": {
			found: reaches{on("a", "abc:1", 3, 3, 3), on("a", "", 0, 8, 8)},
			want:  reaches{on("", "abc:1", 3, 3, 3)},
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := New([]routers.Finder{&plane{model: "m", has: test.found}}, func() *podmap.Map { return m })
			q := request{Question: routers.Question{Model: "m", Tokens: []uint32{1, 2, 3, 4, 5, 6, 7, 8}}}
			if err := e.find(&q); err != nil {
				t.Fatal(err)
			}
			if !slices.Equal(q.pods, test.want) {
				t.Errorf("got %+v, want %+v", q.pods, test.want)
			}
		})
	}
}
