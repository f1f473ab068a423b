package query

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// fakeServers maps each stored model to its world sizes. The servers s and t both hold a prefix of twice the world
// size on disk, so the length of a match shows which world size it came from.
type fakeServers map[string][]int

func (f fakeServers) Knows(model string) bool { return f[model] != nil }

func (f fakeServers) Find(q *routers.Query, into []routers.PrefixMatch) []routers.PrefixMatch {
	return f.FindAndExtend(q, nil, into)
}

func (f fakeServers) FindAndExtend(q *routers.Query, engines []routers.EnginePrefix,
	into []routers.PrefixMatch) []routers.PrefixMatch {
	for _, world := range f[q.Model] {
		if q.WorldSize != 0 && q.WorldSize != world {
			continue
		}
		into = append(into, match("s", "", 0, 0, 2*world), match("t", "", 0, 0, 2*world))
		for i := range engines {
			engines[i].Disk = max(engines[i].Disk, 2*world)
		}
	}
	return into
}

// fakeEngines maps the address of each engine to the model that its KV events name.
type fakeEngines map[string]string

func (fakeEngines) Knows(string) bool { return false }

func (fakeEngines) Find(_ *routers.Query, into []routers.PrefixMatch) []routers.PrefixMatch {
	return into
}

func (f fakeEngines) FindEngines(_ *routers.Query, into []routers.EnginePrefix) []routers.EnginePrefix {
	for pod, model := range f {
		into = append(into, routers.EnginePrefix{Pod: pod, Model: model, NumRanks: 1})
	}
	return into
}

func TestFind_NamesOnlyPodsThatServeTheModel(t *testing.T) {
	const twoPods = "servers: {s: {pods: [a:1, b:1]}, t: {pods: [b:1]}}" // b:1 is a multi-node engine
	for name, test := range map[string]struct {
		podMap  string
		stored  fakeServers
		engines fakeEngines
		want    string // "pod=tokens" for each match
	}{
		"models are unknown": {
			podMap: twoPods,
			stored: fakeServers{"m": {1}},
			want:   "a:1=2 b:1=2",
		},
		"engines name models": {
			podMap:  twoPods,
			stored:  fakeServers{"m": {1}},
			engines: fakeEngines{"a:1": "m", "b:1": "n"},
			want:    "a:1=2",
		},
		"only the multi-node engine runs the model": {
			podMap:  twoPods,
			stored:  fakeServers{"m": {1}},
			engines: fakeEngines{"a:1": "n", "b:1": "m"},
			want:    "b:1=2",
		},
		"one engine runs another stored model": {
			podMap:  twoPods,
			stored:  fakeServers{"m": {1}, "n": {1}},
			engines: fakeEngines{"b:1": "n"},
			want:    "a:1=2",
		},
		"an unknown name may be an alias": {
			podMap:  twoPods,
			stored:  fakeServers{"m": {1}},
			engines: fakeEngines{"a:1": "alias"},
			want:    "a:1=2 b:1=2",
		},
		"renamed model": {
			podMap:  "models: {/m: m}\n" + twoPods,
			stored:  fakeServers{"/m": {1}},
			engines: fakeEngines{"a:1": "m", "b:1": "n"},
			want:    "a:1=2",
		},
		"pod map names models": {
			podMap:  "servers: {s: {pods: [{address: a:1, model: n}, {address: b:1, model: m}]}, t: {pods: [b:1]}}",
			stored:  fakeServers{"m": {1}},
			engines: fakeEngines{"a:1": ""},
			want:    "b:1=2",
		},
		"pod map names world sizes": {
			podMap: "servers: {s: {pods: [{address: a:1, world_size: 2}, {address: b:1, world_size: 8}]}, " +
				"t: {pods: [c:1]}}",
			stored:  fakeServers{"m": {2, 4}},
			engines: fakeEngines{"a:1": "m", "b:1": "m", "c:1": "m"},
			want:    "a:1=4 c:1=8",
		},
	} {
		m, err := podmap.Parse([]byte(test.podMap))
		if err != nil {
			t.Fatal(err)
		}
		e := New([]routers.Finder{test.stored, test.engines}, func() *podmap.Map { return m })
		q := request{Model: "m", Tokens: make([]uint32, 16)}
		err = e.find(&q)
		var got []string
		for _, result := range q.results {
			got = append(got, fmt.Sprint(holderName(&result), "=", result.Disk))
		}
		if err != nil || strings.Join(got, " ") != test.want {
			t.Errorf("%s: got %q, %v; want %q", name, got, err, test.want)
		}
	}
}

func TestFind_RemembersABoundedNumberOfUnknownModels(t *testing.T) {
	e := New([]routers.Finder{fakeServers{"m": {1}}}, nil)
	for i := range 2 * maxUnknownModels {
		_ = e.find(&request{Model: "m"})
		_ = e.find(&request{Model: fmt.Sprint("x", i)})
	}
	if got := e.UnknownModels(); len(got) != maxUnknownModels || slices.Contains(got, "m") {
		t.Errorf("got %q, want %d names without m", got, maxUnknownModels)
	}
}

// The pod a:1 has loaded a snapshot that the plugin stores as org/model, and b:1 has loaded org/model itself.
func TestFind_TellsASnapshotFromItsRepository(t *testing.T) {
	path := "/" + strings.Repeat("x", 99) + "/models--org--model/snapshots/" + strings.Repeat("0e", 20)
	const pods = "servers: {s: {pods: [a:1, b:1]}, t: {pods: []}}\n"
	renamed := "models: {" + path + ": llama}\n"
	adapterOf := func(model string) string { return "adapters: {sql: {model: " + model + ", path: /sql}}\n" }
	both := fakeEngines{"a:1": "llama", "b:1": "org/model"}
	for name, test := range map[string]struct {
		podMap  string
		engines fakeEngines
		want    map[string]string // the pods by the requested name
	}{
		"engines name models": {renamed + pods, both, map[string]string{"llama": "a:1", "org/model": "b:1"}},
		"models are unknown":  {renamed + pods, nil, map[string]string{"llama": "a:1 b:1", "org/model": "a:1 b:1"}},
		"the path is served": {pods, fakeEngines{"a:1": path, "b:1": "org/model"},
			map[string]string{path: "a:1", "org/model": "b:1"}},
		"pod map names models": {
			renamed + "servers: {s: {pods: [{address: a:1, model: llama}, {address: b:1, model: org/model}]}}",
			nil, map[string]string{"llama": "a:1", "org/model": "b:1"},
		},
		"servers have their own names": {
			"servers: {s: {models: {" + path + ": llama}, pods: [a:1]}, t: {pods: [b:1]}}",
			nil, map[string]string{"llama": "a:1"},
		},
		"both have a served name": {
			"models: {" + path + ": llama, org/model: chat}\n" + pods, fakeEngines{"a:1": "llama", "b:1": "chat"},
			map[string]string{"llama": "a:1", "chat": "b:1"},
		},
		"an adapter of the path": {renamed + adapterOf(path) + pods, both, map[string]string{"sql": "a:1"}},
		"an adapter of the short name": {renamed + adapterOf("org/model") + pods,
			fakeEngines{"a:1": "llama", "b:1": "another"}, map[string]string{"sql": "a:1"}},
	} {
		m, err := podmap.Parse([]byte(test.podMap))
		if err != nil {
			t.Fatal(err)
		}
		e := New([]routers.Finder{fakeServers{"org/model": {1}}, test.engines}, func() *podmap.Map { return m })
		for model, want := range test.want {
			q := request{Model: model, Tokens: make([]uint32, 16)}
			err = e.find(&q)
			var got []string
			for _, result := range q.results {
				if result.Pod != "" && result.Disk == 2 {
					got = append(got, result.Pod)
				}
			}
			if err != nil || strings.Join(got, " ") != want {
				t.Errorf("%s, for %s: got %q, %v; want %q", name, model, got, err, want)
			}
		}
	}
}
