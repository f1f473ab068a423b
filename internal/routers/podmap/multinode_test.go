package podmap

import (
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"
)

func TestParse_MultiNodePodHasSameSettingsUnderEachServer(t *testing.T) {
	const full = `{address: "h:1", events: ":5601", replay: ":5602", topic: kv}`
	want := []Pod{{Address: "h:1", Events: "tcp://*:5601", Replay: "tcp://*:5602", Topic: "kv"}}
	for name, entries := range map[string][2]string{
		"in the first entry":  {full, `"h:1"`},
		"in the second entry": {`"http://h:1/"`, full},
		"repeated":            {full, full},
		"split":               {`{events: ":5601", address: "h:1"}`, `{address: "h:1", replay: ":5602", topic: kv}`},
	} {
		t.Run(name, func(t *testing.T) {
			m, err := Parse([]byte(
				"servers: {b: {pods: [" + entries[0] + "]}, a: {tiers: [l1, l2], pods: [" + entries[1] + "]}}"))
			if err != nil {
				t.Fatal(err)
			}
			for id, server := range m.Servers {
				if diff := cmp.Diff(want, server.Pods); diff != "" {
					t.Errorf("pods of %s (-want +got):\n%s", id, diff)
				}
			}
			if diff := cmp.Diff([]string{"a", "b"}, m.MultiNodeServers("h:1")); diff != "" {
				t.Errorf("servers (-want +got):\n%s", diff)
			}
		})
	}
}

func TestMultiNodeEngines_ListsEachServerSetOnce(t *testing.T) {
	m, err := Parse([]byte(`servers:
  a: {pods: [ab:1, ab:2, own:1]}
  b: {pods: [ab:1, ab:2, bcd:1]}
  c: {pods: [bcd:1]}
  d: {pods: [bcd:1]}
  e: {pods: [own:2]}
`))
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff([][]string{{"a"}, {"a", "b"}, {"b", "c", "d"}}, m.MultiNodeEngines()); diff != "" {
		t.Errorf("engines (-want +got):\n%s", diff)
	}
}

const twoNodeEngine = "servers: {a: {pods: [h:1]}, b: {pods: [h:1]}}\n"

func TestWatcher_ReportsMultiNodeEnginesOnEachValidReload(t *testing.T) {
	file := filepath.Join(t.TempDir(), "map.yaml")
	writeFile(t, file, twoNodeEngine)
	synctest.Test(t, func(t *testing.T) {
		var reported atomic.Pointer[[][]string]
		w := startWatcher(t, Options{File: file, OnMultiNode: func(engines [][]string) { reported.Store(&engines) }})
		check := func(when string, want [][]string) {
			t.Helper()
			if diff := cmp.Diff(&want, reported.Load()); diff != "" {
				t.Errorf("engines %s (-want +got):\n%s", when, diff)
			}
		}
		check("at the start", [][]string{{"a", "b"}})
		if got := w.Status().Pods; got != 1 {
			t.Errorf("got %d pods, want 1", got)
		}
		if !strings.Contains(w.log.String(), "multi-node engine") {
			t.Errorf("got log %q, want a line about the multi-node engine", w.log)
		}

		writeFile(t, file, "servers: [\n")
		w.advance(settleTime)
		check("after an invalid file", [][]string{{"a", "b"}})

		writeFile(t, file, fileWithServer("a"))
		w.advance(settleTime)
		check("after the second server is removed", nil)
	})
}

// Moves and drains must know the multi-node engines even while the Kubernetes API is unavailable.
func TestOpen_ReportsMultiNodeEnginesBeforePodsAreDiscovered(t *testing.T) {
	file := filepath.Join(t.TempDir(), "map.yaml")
	writeFile(t, file, twoNodeEngine+`kubernetes: {selector: app=vllm, namespace: n, api_server: "http://127.0.0.1:1"}`)
	var got [][]string
	w, err := Open(Options{File: file, OnMultiNode: func(engines [][]string) { got = engines }})
	if err != nil {
		t.Fatal(err)
	}
	if w.Current() != nil || len(got) != 1 {
		t.Errorf("got map %v and engines %v, want no map and one engine", w.Current(), got)
	}
}
