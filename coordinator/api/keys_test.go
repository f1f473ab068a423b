package api

import (
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// keysBody names chunks of the model m by their keys for the second of two ranks.
func keysBody(hashes [][]byte, more string) string {
	var keys []string
	for _, hash := range hashes {
		keys = append(keys, fmt.Sprintf(`{"chunk_hash_hex":"%x","model_name":"m","kv_rank":%d,"object_group_id":1}`,
			hash, chunks.KVRank(2, 1)))
	}
	return `{"keys":[` + strings.Join(keys, ",") + `]` + more + `}`
}

func (f *variantFleet) chunksOf(prompt []uint32) [][]byte {
	return slices.Collect(slices.Chunk(f.hashes(prompt), 32))
}

func TestKeys_RefusesWhatNeedsAPrompt(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		named := f.chunksOf(sequence(8))
		const server = `,"instance_id":"a"`
		otherModel := strings.Replace(keysBody(named, server), `"m"`, `"n"`, 1)
		for _, tt := range []struct{ path, body, want string }{
			{"/cache/pins", keysBody(named, `,"ttl_seconds":5`), "ttl_seconds is only supported with token_ids"},
			{"/cache/pins", keysBody(named, `,"token_ids":[1]`), "exactly one of"},
			{"/cache/pins", keysBody(nil, ""), "exactly one of"},
			{"/cache/pins", keysBody(nil, `,"token_ids":[1]`), "'model_name' is required"},
			{"/cache/pins", keysBody([][]byte{{}}, ""), "chunk_hash_hex must have"},
			{"/cache/delete", keysBody(named, server+`,"optional_tags":[]`), "only supported with token_ids"},
			{"/cache/delete", keysBody(nil, server+`,"model_name":"m","token_ids":[1]`), "'world_size' is required"},
			{"/cache/delete", promptBody(sequence(4), server+`,"optional_tags":[""]`), "a list of tag names"},
			{"/cache/delete", promptBody(sequence(4), server+`,"optional_tags":null`), "a list of tag names"},
			{"/cache/prefetches", otherModel, "keys must name the same model"},
		} {
			got := r.send(t, "POST", tt.path, tt.body)
			if got.Code != 422 || !strings.Contains(got.Body.String(), tt.want) {
				t.Errorf("%s: got %d %s, want 422 with %q", tt.body, got.Code, got.Body, tt.want)
			}
		}

		for _, method := range []string{"POST", "DELETE"} {
			want(t, r.send(t, method, "/cache/pins", keysBody(named, ""), "Idempotency-Key", "once"), 422, "")
		}

		mustSend(t, r, "POST", "/cache/pins", promptBody(sequence(8), `,"pin_id":"p"`))
		got := r.send(t, "DELETE", "/cache/pins", keysBody(named, ""))
		if !strings.Contains(got.Body.String(), "an ID") {
			t.Errorf("got %s, want a warning that the pin stays", got.Body)
		}
	})
}

var acceptingRules = []*mpRule{
	{"DELETE", regexp.MustCompile("^/cache/objects$"), []mpReply{
		{Status: 200, JSON: map[string]any{"deleted": 2, "skipped": 0, "ok": true}},
	}},
	{"POST", regexp.MustCompile("^/cache/prefetches$"), []mpReply{
		{Status: 202, JSON: map[string]any{"request_id": "r", "chunks": 1, "status": "submitted"}},
	}},
}

func TestKeys_DeleteAndPrefetch(t *testing.T) {
	withUpdatedFleet(t, acceptingRules, func(t *testing.T, f *updatedFleet) {
		named := (&variantFleet{replicas: &replicas{t: t}}).chunksOf(f.prompt)
		const server = `,"instance_id":"a"`
		running := "m" + suffixOf(weightUpdates)
		mustSend(t, f.testReplica, "POST", "/cache/prefetches", keysBody(named[1:], server))
		got, _ := json.Marshal(f.mocks.takeRequests()[0].Body)
		wantBody := fmt.Sprintf(`{"keys":[{"cache_salt":"","chunk_hash_hex":"%x","kv_rank":%d,"model_name":%q,`+
			`"object_group_id":0,"tags":{}}]}`, named[1], chunks.KVRank(2, 0), running)
		if string(got) != wantBody {
			t.Errorf("got the prefetch %s, want %s", got, wantBody)
		}

		// The delete reaches both ranks, and respects a pin of the chunk unless it is forced.
		exact := func(more string) string {
			return strings.ReplaceAll(keysBody(named[:1], server+more), `"m"`, `"`+running+`"`)
		}
		mustSend(t, f.testReplica, "POST", "/cache/pins", exact(""))
		for _, step := range []struct {
			more string
			want map[string]int
		}{{"", map[string]int{}}, {`,"force":true,"event_id":"e"`, map[string]int{running: 2}}} {
			mustSend(t, f.testReplica, "POST", "/cache/delete", exact(step.more))
			if got := f.takeNames(t); !maps.Equal(got, step.want) {
				t.Errorf("%s: got deletes of %v, want %v", step.more, got, step.want)
			}
		}
		if pinned, _ := f.dir.PinUsage(); pinned != 0 {
			t.Errorf("got %d pinned keys after a forced delete, want none", pinned)
		}
		otherKeys := keysBody(named[1:], server+`,"force":true,"event_id":"e"`)
		want(t, f.send(t, "POST", "/cache/delete", otherKeys), 409, "")
	})
}

// As in LMCache, a forced delete ends all counts of its chunks, wherever they are in a prompt.
func TestKeys_ForcedDeleteEndsOnlyLMCachesPins(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		mocks := startServers(t, f.net, map[string]mpNode{"a": {Port: 8080, Rules: acceptingRules}})
		defer mocks.close()
		mustSend(t, r, "POST", "/instances", `{"instance_id":"a","ip":"127.0.0.1","http_port":8080,"chunk_size":4}`)
		prompt := sequence(12)
		named := f.chunksOf(prompt)
		for _, body := range []string{
			promptBody(prompt, ""), promptBody(prompt[:8], ""), keysBody(named, ""),
			promptBody(prompt, `,"pin_id":"p"`), anyWorldBody(prompt),
		} {
			mustSend(t, r, "POST", "/cache/pins", body)
		}
		mustSend(t, r, "POST", "/cache/delete", keysBody(named[1:2], `,"instance_id":"a","force":true`))
		for i, want := range []int64{5, 2, 4} {
			if got := r.dir.Pinned(chunks.Key{Hash: named[i], Model: "m", Rank: chunks.KVRank(2, 0)}); got != want {
				t.Errorf("got the count %d for chunk %d, want %d", got, i, want)
			}
		}
	})
}

func TestDelete_OptionalTags(t *testing.T) {
	const a, b, adapter, plain = `{"kv_dtype":"bf16","revision":"a"}`, `{"kv_dtype":"bf16","revision":"b"}`,
		`{"kv_dtype":"bf16","lora":"5b","revision":"a"}`, `{}`
	for _, tt := range []struct {
		configured []string
		fields     string
		want       []string
	}{
		{nil, "", []string{a, b, plain}},
		{nil, `,"tags":{"revision":"a"}`, []string{a, `{"revision":"a"}`}},
		{nil, `,"tags":{"lora":"5b"}`, []string{adapter, `{"lora":"5b"}`}},
		{nil, `,"optional_tags":[]`, []string{plain}},
		{nil, `,"optional_tags":["kv_dtype"]`, []string{plain}},
		{nil, `,"optional_tags":["lora"],"tags":` + a, []string{adapter, a}},
		{[]string{}, "", []string{plain}},
		{[]string{"lora", "revision", "kv_dtype"}, "", []string{adapter, a, b, plain}},
	} {
		configure := func(o *Options) { o.OptionalTags = tt.configured }
		withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
			mocks := startServers(t, f.net, map[string]mpNode{"a": {Port: 8080, Rules: acceptingRules}})
			defer mocks.close()
			mustSend(t, r, "POST", "/instances", `{"instance_id":"a","ip":"127.0.0.1","http_port":8080,"chunk_size":4}`)
			for _, tags := range []chunks.Tags{revisionA, revisionB, adapterA} {
				f.report("a", directory.Store, tags, sequence(4), 0)
			}
			mustSend(t, r, "POST", "/cache/delete", promptBody(sequence(4), `,"instance_id":"a"`+tt.fields))
			requests, _ := json.Marshal(mocks.takeRequests())
			var got []string
			for _, match := range regexp.MustCompile(`"tags":(\{.*?})`).FindAllSubmatch(requests, -1) {
				got = append(got, string(match[1]))
			}
			slices.Sort(got)
			if got = slices.Compact(got); !slices.Equal(got, tt.want) {
				t.Errorf("configured %q, fields %s: got deletes of %s, want %s", tt.configured, tt.fields, got, tt.want)
			}
		}, configure)
	}
}
