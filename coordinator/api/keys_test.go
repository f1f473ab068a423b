package api

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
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

// LMCache keeps a count for each chunk, whichever form a pin or a release has.
func TestKeys_PinsAreCountedByChunk(t *testing.T) {
	prompts := [][]uint32{sequence(16), append(sequence(8), 9, 9, 9, 9), sequence(4), {7, 7, 7, 7, 8, 8, 8, 8}}
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		random := rand.New(rand.NewPCG(1, 1))
		counts := map[string]int64{}
		for step := range 150 {
			prompt := prompts[random.IntN(len(prompts))]
			named := f.chunksOf(prompt)
			method, change := "POST", int64(1)
			body := promptBody(prompt, "")
			if kind := random.IntN(5); kind > 0 {
				named = slices.DeleteFunc(named, func([]byte) bool { return random.IntN(4) == 0 })
				if body = keysBody(slices.Concat(named, named), ""); len(named) == 0 {
					continue
				}
				if kind > 1 {
					method, change = "DELETE", -1
				}
			}
			mustSend(t, r, method, "/cache/pins", body)
			for _, hash := range named {
				counts[string(hash)] = max(counts[string(hash)]+change, 0)
			}
			for hash, want := range counts {
				for rank := range 2 {
					key := chunks.Key{Hash: []byte(hash), Model: "m", Rank: chunks.KVRank(2, rank)}
					if got := r.dir.Pinned(key); got != want {
						t.Fatalf("step %d, %s %s: got the count %d for %x, want %d", step, method, body, got,
							hash, want)
					}
				}
			}
		}
	})
}

// Whichever replicas they reach, concurrent releases take as many counts as they would in sequence.
func TestKeys_ConcurrentReleases(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		mustSend(t, c.all[0], "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`)
		prompt := sequence(32)
		named := (&variantFleet{replicas: c}).chunksOf(prompt)
		mustSend(t, c.all[0], "POST", "/cache/pins", promptBody(prompt, ""))
		mustSend(t, c.all[0], "POST", "/cache/pins", listedKeysBody(named, suffixOf(1)))

		var releases sync.WaitGroup
		for i := 2; i < 2*len(named); i++ { // twice for each chunk but the first
			releases.Go(func() {
				body := listedKeysBody(named[i/2:i/2+1], suffixOf(1))
				if got := c.all[i%3].send(t, "DELETE", "/cache/pins?must_be_pinned=true", body); got.Code != 200 {
					t.Errorf("chunk %d: got %d %s, want 200", i/2, got.Code, got.Body)
				}
			})
		}
		releases.Wait()
		for _, r := range c.all {
			want(t, r.send(t, "DELETE", "/cache/pins?must_be_pinned=true", keysBody(named[1:], "")), 404, "")
			mustSend(t, r, "DELETE", "/cache/pins", keysBody(named[1:], "")) // It waits for the replica.
			key := chunks.Key{Model: "m", Rank: chunks.KVRank(2, 1),
				Tags: chunks.NewTags(map[string]string{"kv_dtype": "bf16"}).WithSuffix(suffixOf(1))}
			for i, hash := range named {
				key.Hash = hash
				if got, want := r.dir.Pinned(key), int64(2*max(1-i, 0)); got != want {
					t.Errorf("%s: got the count %d for chunk %d, want %d", r.id, got, i, want)
				}
			}
		}
	})
}

// Prompts share their beginning, so the first pin that has a named chunk need not be the one that is meant.
func TestKeys_WholePromptsAreReleasedInAnyOrder(t *testing.T) {
	prompts := [][]uint32{
		sequence(8), sequence(16), append(sequence(8), 9, 9, 9, 9), append(sequence(12), 7, 7, 7, 7, 8, 8, 8, 8),
	}
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		random := rand.New(rand.NewPCG(1, 1))
		for round := range 60 {
			var pinned [][]uint32
			for range 2 + random.IntN(4) {
				prompt := prompts[random.IntN(len(prompts))]
				body := promptBody(prompt, "")
				if round%2 == 0 || random.IntN(2) == 0 {
					body = `{"model_name":"m","token_ids":` + tokensJSON(prompt) + `}`
				}
				mustSend(t, r, "POST", "/cache/pins", body)
				pinned = append(pinned, prompt)
			}
			for _, i := range random.Perm(len(pinned)) {
				got := r.send(t, "DELETE", "/cache/pins?must_be_pinned=true", keysBody(f.chunksOf(pinned[i]), ""))
				if got.Code != 200 || strings.Contains(got.Body.String(), "warnings") {
					t.Fatalf("round %d: got %d %s, want 200 without a warning", round, got.Code, got.Body)
				}
			}
			for _, prompt := range prompts {
				for i, hash := range f.chunksOf(prompt) {
					if got := r.dir.Pinned(chunks.Key{Hash: hash, Model: "m", Rank: chunks.KVRank(2, 0)}); got != 0 {
						t.Fatalf("round %d: got the count %d for chunk %d of %d, want 0", round, got, i, prompt)
					}
				}
			}
		}
	})
}

// The keys have the world size 2. The other pin must stay whole, whichever of the two is older.
func TestKeys_ReleaseThePinThatFitsBest(t *testing.T) {
	type pin struct{ chunks, worldSize int }
	for name, c := range map[string]struct {
		released, other pin
		keysPerRequest  int
	}{
		"a system prompt":                      {pin{2, 2}, pin{4, 2}, 2},
		"a chat":                               {pin{4, 2}, pin{2, 2}, 4},
		"a system prompt under a wider chat":   {pin{2, 2}, pin{4, 0}, 2},
		"a wider system prompt":                {pin{2, 0}, pin{4, 2}, 2},
		"a wider chat":                         {pin{4, 0}, pin{2, 2}, 4},
		"a prompt with a wider pin too":        {pin{2, 2}, pin{2, 0}, 2},
		"a chat over a wider pin, in portions": {pin{4, 2}, pin{2, 0}, 1},
	} {
		for order, pins := range map[string][]pin{"older": {c.released, c.other}, "newer": {c.other, c.released}} {
			t.Run(name+"/"+order, func(t *testing.T) {
				withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
					body := func(p pin) string {
						if p.worldSize == 0 {
							return `{"model_name":"m","token_ids":` + tokensJSON(sequence(4*p.chunks)) + `}`
						}
						return promptBody(sequence(4*p.chunks), "")
					}
					for _, p := range pins {
						mustSend(t, r, "POST", "/cache/pins", body(p))
					}
					for part := range slices.Chunk(f.chunksOf(sequence(4*c.released.chunks)), c.keysPerRequest) {
						mustSend(t, r, "DELETE", "/cache/pins", keysBody(part, ""))
					}
					_, left := r.dir.PinObjects("", "", 0, 10)
					if len(left) != 1 || int(left[0].Chunks) != c.other.chunks ||
						(left[0].Scope.World == 2) != (c.other.worldSize == 2) {
						t.Fatalf("got the pins %+v, want only %+v", left, c.other)
					}
					mustSend(t, r, "DELETE", "/cache/pins?must_be_pinned=true", body(c.other))
					if _, left = r.dir.PinObjects("", "", 0, 10); len(left) > 0 {
						t.Errorf("got the pins %+v at the end, want none", left)
					}
				})
			})
		}
	}
}

func TestKeys_PreferThePinWithTheirTags(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		const tags = `,"tags":{"kv_dtype":"bf16"}`
		tagged := append(sequence(8), 9, 9, 9, 9)
		named := f.chunksOf(tagged)
		mustSend(t, r, "POST", "/cache/pins", promptBody(sequence(16), ""))
		mustSend(t, r, "POST", "/cache/pins", promptBody(tagged, tags))
		for part := range slices.Chunk(named, 2) {
			body := strings.ReplaceAll(keysBody(part, ""), `,"kv_rank"`, tags+`,"kv_rank"`)
			mustSend(t, r, "DELETE", "/cache/pins", body)
		}
		if got := r.dir.Pinned(chunks.Key{Hash: named[0], Model: "m", Rank: chunks.KVRank(2, 0)}); got != 1 {
			t.Errorf("got the count %d for the first chunk without tags, want 1", got)
		}
	})
}

// A pin of a variant that is stored does not protect variants with more tags, so their keys do not release it.
func TestKeys_ReleaseOnlyAPinThatProtectsThem(t *testing.T) {
	prompt := sequence(8)
	for name, tc := range map[string]struct {
		stored, released []chunks.Tags
		wantCount        int64
	}{
		"another variant":     {[]chunks.Tags{"", revisionA}, []chunks.Tags{revisionA}, 1},
		"the only variant":    {[]chunks.Tags{revisionA}, []chunks.Tags{revisionA}, 0},
		"its own and another": {[]chunks.Tags{"", revisionA}, []chunks.Tags{"", revisionA}, 0},
		"another and its own": {[]chunks.Tags{"", revisionA}, []chunks.Tags{revisionA, ""}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
				for _, tags := range tc.stored {
					f.report("a", directory.Store, tags, prompt, 0)
				}
				mustSend(t, r, "POST", "/cache/pins", promptBody(prompt, ""))
				response := r.send(t, "DELETE", "/cache/pins", variantKeysBody(t, f.chunksOf(prompt), tc.released))
				if response.Code != 200 || strings.Contains(response.Body.String(), "world_size") {
					t.Errorf("got %d %s, want 200 without a warning about the world size", response.Code, response.Body)
				}
				for _, hash := range f.chunksOf(prompt) {
					key := chunks.Key{Hash: hash, Model: "m", Rank: chunks.KVRank(2, 0), Tags: tc.stored[0]}
					if got := r.dir.Pinned(key); got != tc.wantCount {
						t.Errorf("got the count %d, want %d", got, tc.wantCount)
					}
				}
			})
		})
	}
}

// A release that names two variants takes one count for each, in whatever order it names them.
func TestKeys_ReleaseOfTwoVariants(t *testing.T) {
	prompt := sequence(8)
	tags, err := revisionA.MarshalJSON()
	if err != nil {
		t.Fatal(err)
	}
	untagged := promptBody(prompt, "")
	for name, tc := range map[string]struct {
		second   string // pinned besides the untagged prompt
		wantLeft int
	}{
		"each has a pin":     {promptBody(prompt, `,"tags":`+string(tags)), 0},
		"one has two pins":   {untagged, 1},
		"one pin is for all": {`{"model_name":"m","token_ids":` + tokensJSON(prompt) + `}`, 1},
	} {
		for _, variants := range [][]chunks.Tags{{"", revisionA}, {revisionA, ""}} {
			t.Run(name, func(t *testing.T) {
				withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
					for _, variant := range variants {
						f.report("a", directory.Store, variant, prompt, 0)
					}
					mustSend(t, r, "POST", "/cache/pins", untagged)
					mustSend(t, r, "POST", "/cache/pins", tc.second)
					mustSend(t, r, "DELETE", "/cache/pins", variantKeysBody(t, f.chunksOf(prompt), variants))
					if _, left := r.dir.PinObjects("", "", 0, 10); len(left) != tc.wantLeft {
						t.Errorf("variants %q: got the pins %+v, want %d", variants, left, tc.wantLeft)
					}
				})
			})
		}
	}
}

// variantKeysBody returns a request that names some chunks in each variant.
func variantKeysBody(t *testing.T, hashes [][]byte, variants []chunks.Tags) string {
	var keys []string
	for _, tags := range variants {
		encoded, err := tags.MarshalJSON()
		if err != nil {
			t.Fatal(err)
		}
		for _, hash := range hashes {
			keys = append(keys, fmt.Sprintf(`{"chunk_hash_hex":"%x","model_name":"m","kv_rank":%d,"tags":%s}`,
				hash, chunks.KVRank(2, 0), encoded))
		}
	}
	return `{"keys":[` + strings.Join(keys, ",") + `]}`
}

// The leader's 404 for an unknown route must not reach the client, which would take it for "not pinned".
func TestKeys_ReleaseThroughAnOlderLeader(t *testing.T) {
	withCluster(t, replicas{unknownToPeers: "/cache/pins"}, 3, func(t *testing.T, c *replicas) {
		mustSend(t, c.all[0], "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`)
		body := keysBody((&variantFleet{replicas: c}).chunksOf(sequence(8)), "")
		mustSend(t, c.all[0], "POST", "/cache/pins", body)
		_, followers := c.leaderAndFollowers()
		got := followers[0].send(t, "DELETE", "/cache/pins?must_be_pinned=true", body)
		if got.Code != 503 || !strings.Contains(got.Body.String(), "nothing was released: the leader runs an older") {
			t.Errorf("got %d %s, want 503 with the cause", got.Code, got.Body)
		}
	})
}

func TestKeys_StrictReleaseSaysWhyALeaseStays(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		mustSend(t, r, "POST", "/cache/pins", promptBody(sequence(8), `,"ttl_seconds":600`))
		got := r.send(t, "DELETE", "/cache/pins?must_be_pinned=true", keysBody(f.chunksOf(sequence(8)), ""))
		if got.Code != 404 || !strings.Contains(got.Body.String(), "keys release neither leases nor") {
			t.Errorf("got %d %s, want 404 with the cause", got.Code, got.Body)
		}
	})
}

// A release never unpins a chunk that it does not name, in any world size.
func TestKeys_PinWithoutWorldSize(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		named := f.chunksOf(sequence(16))
		mustSend(t, r, "POST", "/cache/pins", `{"model_name":"m","token_ids":`+tokensJSON(sequence(16))+`}`)
		for _, step := range []struct {
			released [][]byte
			counts   []int64
			warns    bool
		}{
			{named[3:], []int64{1, 1, 1, 1}, true},
			{[][]byte{named[0], named[2]}, []int64{0, 1, 1, 1}, true},
			{named[1:2], []int64{0, 0, 1, 1}, false},
			{named, []int64{0, 0, 0, 0}, false},
		} {
			got := r.send(t, "DELETE", "/cache/pins", keysBody(step.released, ""))
			if got.Code != 200 || strings.Contains(got.Body.String(), "without world_size") != step.warns {
				t.Errorf("got %d %s, want 200 and warning %t", got.Code, got.Body, step.warns)
			}
			for _, world := range []int{1, 2, 8} {
				var counts []int64
				for _, hash := range named {
					key := chunks.Key{Hash: hash, Model: "m", Rank: chunks.KVRank(world, 0)}
					counts = append(counts, r.dir.Pinned(key))
				}
				if !slices.Equal(counts, step.counts) {
					t.Errorf("got the counts %d with %d ranks, want %d", counts, world, step.counts)
				}
			}
		}
	})
}

// The index lists keys with a suffix or deployment tags, which the pin of their prompt need not have.
func TestKeys_ListedKeysReleaseAPromptOneByOne(t *testing.T) {
	for _, tags := range []string{`{"revision":"` + suffixOf(1) + `"}`, `{"kv_dtype":"bf16","revision":"a"}`} {
		withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
			prompt := sequence(12)
			named := f.chunksOf(prompt)
			mustSend(t, r, "POST", "/cache/pins",
				`{"model_name":"m","world_size":2,"token_ids":`+tokensJSON(prompt)+`}`)
			for i := range slices.Backward(named) {
				body := strings.ReplaceAll(keysBody(named[i:i+1], ""), `"m"`, `"m","tags":`+tags)
				mustSend(t, r, "DELETE", "/cache/pins", body)
				if got, _ := r.dir.PinUsage(); got != 2*i {
					t.Fatalf("%s: got %d pinned keys after the release of chunk %d, want %d", tags, got, i, 2*i)
				}
			}
		})
	}
}

func TestKeys_LargestPinAndItsRelease(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		named := f.chunksOf(sequence(4 * wire.MaxNamedKeys))
		for _, step := range []struct {
			method string
			keys   int
		}{{"POST", 2 * len(named)}, {"DELETE", 0}} {
			mustSend(t, r, step.method, "/cache/pins", keysBody(named, ""))
			if got, _ := r.dir.PinUsage(); got != step.keys {
				t.Errorf("%s: got %d pinned keys, want %d", step.method, got, step.keys)
			}
		}
		want(t, r.send(t, "POST", "/cache/pins", keysBody(append(named, named[0]), "")), 422, "")
	})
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

// listedKeysBody is keysBody with the plugin's suffix and a deployment tag, as the index lists keys.
func listedKeysBody(hashes [][]byte, suffix string) string {
	return strings.ReplaceAll(keysBody(hashes, ""), `"m"`, `"m`+suffix+`","tags":{"kv_dtype":"bf16"}`)
}

func TestKeys_PromptReleasesListedKeys(t *testing.T) {
	const release = "/cache/pins?must_be_pinned=true"
	for _, world := range []string{`"world_size":2,`, ""} {
		withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
			prompt := sequence(12)
			named := f.chunksOf(prompt)
			body := func(tokens []uint32, more string) string {
				return `{"model_name":"m",` + world + `"token_ids":` + tokensJSON(tokens) + more + `}`
			}
			suffixes := []string{suffixOf(1), suffixOf(2)}
			step := func(method, body string, counts ...int64) {
				t.Helper()
				mustSend(t, r, method, release, body)
				for _, suffix := range suffixes {
					tags := chunks.NewTags(map[string]string{"kv_dtype": "bf16"}).WithSuffix(suffix)
					for i, want := range counts {
						key := chunks.Key{Hash: named[i], Model: "m", Tags: tags, Rank: chunks.KVRank(2, 1)}
						if got := r.dir.Pinned(key); got != want {
							t.Fatalf("%s %s: got the count %d for chunk %d, want %d", method, body, got, i, want)
						}
					}
				}
			}
			for _, suffix := range slices.Concat(suffixes, suffixes) {
				mustSend(t, r, "POST", "/cache/pins", listedKeysBody(named, suffix))
			}
			for _, other := range []string{`,"cache_salt":"t"`, `,"tags":{"kv_dtype":"fp8"}`, `,"tags":{"lora":"5b"}`} {
				want(t, r.send(t, "DELETE", release, body(prompt, other)), 404, "")
			}
			for _, own := range []string{"", `,"pin_id":"p"`, `,"ttl_seconds":60`} { // These pins go first.
				mustSend(t, r, "POST", "/cache/pins", body(prompt, own))
				step("DELETE", body(prompt, ""), 2, 2, 2)
			}
			for range 2 {
				step("DELETE", body(prompt, `,"event_id":"once"`), 1, 1, 1)
			}
			mustSend(t, r, "POST", "/cache/pins", body(prompt[:4], ""))
			step("DELETE", body(prompt, ""), 1, 0, 0)
			step("DELETE", body(prompt[:4], ""), 0, 0, 0)
			want(t, r.send(t, "DELETE", release, body(prompt, "")), 404, "")
		})
	}
}
