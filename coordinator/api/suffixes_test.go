package api

import (
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

const weightUpdates = 100

func suffixOf(update int) string { return fmt.Sprintf("~kv%016x", update) }

// updatedFleet has one MP server. It has stored a prompt of two chunks under the name m, as an old plugin does, and
// again after each update of the weights. Its engine runs the last one, for which it has only the first chunk.
type updatedFleet struct {
	*testReplica
	mocks  *mpServers
	prompt []uint32
}

func withUpdatedFleet(t *testing.T, rules []*mpRule, test func(t *testing.T, f *updatedFleet)) {
	withCluster(t, replicas{}, 1, func(t *testing.T, c *replicas) {
		f := &updatedFleet{testReplica: c.all[0], prompt: sequence(8)}
		f.mocks = startServers(t, c.net, map[string]mpNode{"a": {Port: 8080, Rules: rules}})
		defer f.mocks.close()
		mustSend(t, f.testReplica, "POST", "/instances",
			`{"instance_id":"a","ip":"127.0.0.1","http_port":8080,"chunk_size":4}`)
		hashes := (&variantFleet{replicas: c}).hashes(f.prompt)
		var entries []string
		add := func(name string, hashes []byte) {
			for hash := range slices.Chunk(hashes, 32) {
				for rank := range 2 {
					entries = append(entries, fmt.Sprintf(`{"key":{"chunk_hash_hex":"%x","model_name":%q,`+
						`"kv_rank":%d},"size_bytes":10}`, hash, name, chunks.KVRank(2, rank)))
				}
			}
		}
		add("m", hashes)
		for update := range weightUpdates {
			add("m"+suffixOf(update), hashes)
		}
		add("m"+suffixOf(weightUpdates), hashes[:32])
		mustSend(t, f.testReplica, "POST", "/events", `{"batches":[{"instance_id":"a","incarnation":1,"seq":1,`+
			`"event_type":"store","tier":"l1","backend":"dram","entries":[`+strings.Join(entries, ",")+`]}]}`)
		time.Sleep(time.Second) // virtual time, in which the replica applies the batch
		f.dir.Attached().Track("a")
		f.dir.Attached().Set("a", []attached.Engine{{Model: "m", Suffix: suffixOf(weightUpdates), World: 2}}, 0)
		test(t, f)
	})
}

// takeNames returns the model names in the server's requests since the last call, with their numbers. The requests must
// not have a revision.
func (f *updatedFleet) takeNames(t *testing.T) map[string]int {
	t.Helper()
	names := map[string]int{}
	for _, request := range f.mocks.takeRequests() {
		body, _ := json.Marshal(request.Body)
		for _, match := range regexp.MustCompile(`"model_name":"(.*?)"`).FindAllSubmatch(body, -1) {
			names[string(match[1])]++
		}
		if strings.Contains(string(body), "revision") {
			t.Errorf("got a request with a revision: %.300s", body)
		}
	}
	return names
}

func TestSuffixes_LookupsFindTheRunningVariant(t *testing.T) {
	withUpdatedFleet(t, nil, func(t *testing.T, f *updatedFleet) {
		if got := f.dir.Chunks().Models(); !slices.Equal(got, []string{"m"}) {
			t.Errorf("got the models %q, want only m", got)
		}
		byName := promptBody(f.prompt, "")
		byTag := promptBody(f.prompt, `,"tags":{"revision":"`+suffixOf(7)+`"}`)
		byServersName := strings.Replace(byName, `"m"`, `"m`+suffixOf(7)+`"`, 1)
		for body, wantChunks := range map[string]int{byName: 1, byTag: 2, byServersName: 2} {
			lookup := f.send(t, "POST", "/directory/lookup", body).Body.String()
			if got := strings.Count(lookup, `"instance_id"`) / 2; got != wantChunks {
				t.Errorf("%s: got %d chunks from the lookup, want %d", body, got, wantChunks)
			}
			var match struct{ Instances []struct{ Tokens int } }
			var diagnosis Diagnosis
			mustPostJSON(t, f.testReplica, "/directory/match", body, &match)
			mustPostJSON(t, f.testReplica, "/directory/diagnose", body, &diagnosis)
			if len(match.Instances) != 1 || match.Instances[0].Tokens != 4*wantChunks ||
				len(diagnosis.Holders) != 1 || diagnosis.Holders[0].Tokens != 4*wantChunks {
				t.Errorf("%s: got %+v and %+v, want %d chunks", body, match, diagnosis.Holders, wantChunks)
			}
		}
	})
}

// The engine has started with new weights, and has stored nothing yet.
func TestSuffixes_LookupsMissUntilTheRunningVariantIsStored(t *testing.T) {
	withUpdatedFleet(t, nil, func(t *testing.T, f *updatedFleet) {
		f.dir.Attached().Set("a", []attached.Engine{{Model: "m", Suffix: suffixOf(weightUpdates + 1), World: 2}}, 0)
		lookup := f.send(t, "POST", "/directory/lookup", promptBody(f.prompt, ""))
		if lookup.Code != 200 || strings.Contains(lookup.Body.String(), `"instance_id"`) {
			t.Errorf("got %d %s, want no placements", lookup.Code, lookup.Body)
		}
	})
}

func TestSuffixes_DeleteCoversEveryVariantUnlessItIsPinned(t *testing.T) {
	withUpdatedFleet(t, nil, func(t *testing.T, f *updatedFleet) {
		// The prompt is stored with exactly the tags of this pin, which must cover the suffixes nevertheless.
		mustSend(t, f.testReplica, "POST", "/cache/pins", promptBody(f.prompt, ""))
		mustSend(t, f.testReplica, "POST", "/cache/delete", promptBody(f.prompt, `,"instance_id":"a"`))
		if got := f.takeNames(t); len(got) > 0 {
			t.Errorf("got deletes of %d pinned variants, want none", len(got))
		}

		mustSend(t, f.testReplica, "POST", "/cache/pins",
			promptBody(f.prompt, `,"tags":{"revision":"`+suffixOf(7)+`"}`))
		mustSend(t, f.testReplica, "POST", "/cache/delete", promptBody(f.prompt, `,"instance_id":"a","force":true`))
		wantNames := map[string]int{"m": 4}
		for update := range weightUpdates + 1 {
			wantNames["m"+suffixOf(update)] = 4
		}
		if got := f.takeNames(t); !maps.Equal(got, wantNames) {
			t.Errorf("got deletes of %v, want all keys of all variants", got)
		}
		if pins, _ := f.dir.PinObjects("", "", 0, 0); pins != 0 {
			t.Errorf("got %d pins after a forced delete, want none", pins)
		}

		want(t, f.send(t, "POST", "/cache/purges", `{"model_name":"m`+suffixOf(7)+`"}`), 422, "")
	})
}

func TestSuffixes_DeleteSaysWhatAnIncompleteIndexMayHide(t *testing.T) {
	rules := []*mpRule{{"DELETE", regexp.MustCompile("^/cache/objects$"), []mpReply{
		{Status: 200, JSON: map[string]any{"deleted": 4, "skipped": 0, "ok": true}},
	}}}
	withUpdatedFleet(t, rules, func(t *testing.T, f *updatedFleet) {
		wantDelete := func(prompt []uint32, status int, isIncomplete bool) {
			t.Helper()
			got := f.send(t, "POST", "/cache/delete", promptBody(prompt, `,"instance_id":"a"`))
			if got.Code != status || strings.Contains(got.Body.String(), "is incomplete") != isIncomplete {
				t.Errorf("got %d %s, want %d and incomplete=%t", got.Code, got.Body, status, isIncomplete)
			}
		}
		long := sequence(4 * maxPromptKeys / weightUpdates / 2)
		wantDelete(f.prompt, 200, false)
		wantDelete(long, 200, false)

		mustSend(t, f.testReplica, "POST", "/events", `{"batches":[{"instance_id":"a","incarnation":1,"seq":3,`+
			`"event_type":"store","tier":"l1","backend":"dram","entries":[]}]}`)
		time.Sleep(time.Second) // virtual time, in which the replica finds the gap
		f.takeNames(t)
		wantDelete(long, 400, true)
		if got := f.takeNames(t); len(got) > 0 {
			t.Errorf("got deletes of %d variants from a refused request, want none", len(got))
		}

		// The only keys that the index lists are pinned, but the other variants may hold the prompt too.
		unlisted := []uint32{9, 9, 9, 9}
		mustSend(t, f.testReplica, "POST", "/cache/pins",
			promptBody(unlisted, `,"pin_id":"p","tags":{"revision":"`+suffixOf(weightUpdates)+`"}`))
		wantDelete(unlisted, 200, true)
		if got := f.takeNames(t); len(got) != weightUpdates+1 || got["m"+suffixOf(weightUpdates)] > 0 {
			t.Errorf("got deletes of %v, want all variants except the pinned one", got)
		}
	})
}

// The weights change once more after the latest probe.
func TestSuffixes_PrefetchIsForTheServersEngine(t *testing.T) {
	probed, current := "m"+suffixOf(weightUpdates), "m"+suffixOf(7)
	status := map[string]any{"cache_context_meta": map[string]any{
		"1": map[string]any{"model_name": current, "world_size": 2},
	}}
	rules := []*mpRule{
		{"GET", regexp.MustCompile("^/status$"), []mpReply{{Status: 200, JSON: status}}},
		{"POST", regexp.MustCompile("^/cache/prefetches$"), []mpReply{
			{Status: 503, JSON: map[string]any{"detail": "no layout registered for model_name"}},
			{Status: 202, JSON: map[string]any{"request_id": "r", "chunks": 2, "status": "submitted"}},
		}},
	}
	withUpdatedFleet(t, rules, func(t *testing.T, f *updatedFleet) {
		mustSend(t, f.testReplica, "POST", "/cache/prefetches", promptBody(f.prompt, `,"instance_id":"a"`))
		if got := f.takeNames(t); !maps.Equal(got, map[string]int{probed: 1, current: 1}) {
			t.Errorf("got prefetches of %v, want one of %s and one of %s", got, probed, current)
		}
	})
}
