package api

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/feed"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/registry"
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/query"
)

// The fleet has every layout in which the engines of LMCache 0.5.8 store prompts. /directory/match, /query and the feed
// must all report the prefix that an engine can load.
func TestMatch_AllRouterInterfacesReportLoadablePrefix(t *testing.T) {
	const size = 4 // tokens in a chunk
	first := func(chunks int) []int { return []int{0, chunks} }
	only := func(chunk int) []int { return []int{chunk - 1, chunk} }
	ranks := func(n int) (all []int) {
		for i := range n {
			all = append(all, i)
		}
		return all
	}
	type layers struct {
		group  int
		ranks  []int
		chunks []int // from, to
	}
	sql, chat := chunks.NewTags(map[string]string{"lora": "5b0c"}), chunks.NewTags(map[string]string{"lora": "77aa"})
	stored := []struct {
		server, tier, model string
		tags                chunks.Tags
		world               int
		layers              []layers
	}{
		{"a", "l1", "llama", "", 8, []layers{{0, ranks(8), first(5)}}},
		// The last two chunks lack rank 7.
		{"b", "l1", "llama", "", 8, []layers{{0, ranks(8), first(3)}, {0, ranks(7), first(5)}}},
		{"a", "l1", "llama", sql, 8, []layers{{0, ranks(8), first(2)}}},
		{"b", "l1", "llama", chat, 8, []layers{{0, ranks(8), first(4)}}},
		{"a", "l1", "deepseek", "", 8, []layers{{0, ranks(1), first(4)}}},             // MLA: one rank is enough
		{"b", "l1", "deepseek-2-stages", "", 8, []layers{{0, []int{0, 4}, first(3)}}}, // MLA with two pipeline stages
		{"a", "l1", "gemma", "", 2, []layers{{0, ranks(2), first(5)}, {1, ranks(2), only(4)}}},
		// Group 0 does not reach the chunk that has the state of group 1.
		{"b", "l1", "gemma", "", 2, []layers{{0, ranks(2), first(2)}, {1, ranks(2), only(4)}}},
		// In this model, group 0 is the sparse group.
		{"a", "l2", "mamba", "", 1, []layers{{0, ranks(1), only(3)}, {1, ranks(1), first(5)}}},
		{"b", "l1", "mla-and-mamba", "", 8, []layers{{0, ranks(1), first(5)}, {1, ranks(8), only(2)}}},
	}
	want := []struct {
		model  string
		tags   chunks.Tags
		world  int
		chunks map[string]int
	}{
		{"llama", "", 8, map[string]int{"a": 5, "b": 3}},
		{"llama", sql, 8, map[string]int{"a": 2}},
		{"llama", chat, 8, map[string]int{"b": 4}},
		{"deepseek", "", 8, map[string]int{"a": 4}},
		{"deepseek-2-stages", "", 8, map[string]int{"b": 3}},
		{"gemma", "", 2, map[string]int{"a": 4}},
		{"mamba", "", 1, map[string]int{"a": 3}},
		{"mla-and-mamba", "", 8, map[string]int{"b": 2}},
	}

	var feeds []*feed.Feed
	withReplicasAt(t, 3, registry.Level3, func(t *testing.T, c *replicas) {
		prompt := sequence(5*size + 1)
		hasher, err := tokens.New(tokens.Blake3, size)
		if err != nil {
			t.Fatal(err)
		}
		hashes := hasher.Hashes(nil, prompt)
		subscriber := &fakeRouter{chunks: map[routers.ChunkID]routers.Chunk{}}
		defer subscriber.listen(t, feeds[2])()

		for _, id := range []string{"a", "b"} {
			mustSend(t, c.all[0], "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"10.0.0.1","http_port":8080,"chunk_size":%d}`, id, size))
		}
		seq := map[string]int{}
		for _, s := range stored {
			var entries []any
			for _, l := range s.layers {
				for chunk := l.chunks[0]; chunk < l.chunks[1]; chunk++ {
					for _, rank := range l.ranks {
						key := map[string]any{
							"chunk_hash_hex": fmt.Sprintf("%x", hashes[chunk*32:chunk*32+32]), "model_name": s.model,
							"kv_rank": chunks.KVRank(s.world, rank), "object_group_id": l.group, "cache_salt": "",
							"tags": s.tags.Map(),
						}
						text := prompt[chunk*size : chunk*size+size]
						entries = append(entries, map[string]any{"key": key, "size_bytes": 100, "token_ids": text,
							"token_offset": chunk * size})
					}
				}
			}
			seq[s.server]++
			body, err := json.Marshal(map[string]any{"batches": []any{map[string]any{
				"instance_id": s.server, "incarnation": 1, "seq": seq[s.server],
				"event_type": "store", "tier": s.tier, "backend": "dram", "entries": entries,
			}}})
			if err != nil {
				t.Fatal(err)
			}
			mustSend(t, c.all[1], "POST", "/events", string(body))
		}
		time.Sleep(time.Minute)

		for _, w := range want {
			tokensOf := map[string]int{}
			for server, n := range w.chunks {
				tokensOf[server] = n * size
			}
			request := fmt.Sprintf(`{"token_ids":%s,"model_name":%q,"tags":%s`, tokensJSON(prompt), w.model,
				mapJSON(w.tags))
			for i, r := range c.all {
				ranks := ""
				if i > 0 { // world_size is optional.
					ranks = fmt.Sprintf(`,"world_size":%d`, w.world)
				}
				var match struct {
					Instances []struct {
						ID     string `json:"instance_id"`
						Tokens int
					}
				}
				mustPostJSON(t, r, "/directory/match", request+ranks+"}", &match)
				got := map[string]int{}
				for _, i := range match.Instances {
					got[i.ID] = i.Tokens
				}
				if !maps.Equal(got, tokensOf) {
					t.Errorf("%s %v: /directory/match: got %v, want %v", w.model, w.tags.Map(), got, tokensOf)
				}
				var pods struct {
					Instances map[string]struct {
						Longest int `json:"longest_matched"`
					}
				}
				mustPostJSON(t, r, "/query", request+"}", &pods)
				got = map[string]int{}
				for id, p := range pods.Instances {
					got[id] = p.Longest
				}
				if !maps.Equal(got, tokensOf) {
					t.Errorf("%s %v: /query: got %v, want %v", w.model, w.tags.Map(), got, tokensOf)
				}
			}
			if got := subscriber.match(w.model, w.tags, hashes); !maps.Equal(got, w.chunks) {
				t.Errorf("%s %v: feed: got %v chunks, want %v", w.model, w.tags.Map(), got, w.chunks)
			}
		}
	}, func(o *Options) {
		f, err := feed.New(feed.Options{Directory: o.Directory})
		if err != nil {
			t.Fatal(err)
		}
		feeds, o.Query = append(feeds, f), query.New([]routers.Finder{f}, nil)
	})
}

// fakeRouter subscribes to the feed. It knows only the published chunks, and no prompts.
type fakeRouter struct {
	mu     sync.Mutex
	chunks map[routers.ChunkID]routers.Chunk
}

func (r *fakeRouter) listen(t *testing.T, f *feed.Feed) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() {
		ended <- f.Follow(ctx, func(all []routers.Chunk) {
			r.mu.Lock()
			defer r.mu.Unlock()
			for _, c := range all {
				r.chunks[c.ChunkID] = c
			}
		})
	}()
	return func() {
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	}
}

// match returns, for each server, the number of leading chunks of a prompt that the server holds.
func (r *fakeRouter) match(model string, tags chunks.Tags, hashes []byte) map[string]int {
	r.mu.Lock()
	defer r.mu.Unlock()
	got := map[string]int{}
	for i := 0; i*32 < len(hashes); i++ {
		id := routers.ChunkID{Model: routers.JoinLoRATag(model, tags.Map()[routers.TagLoRA]),
			Hash: string(hashes[i*32:i*32+32]) + string(tags)}
		for _, c := range r.chunks[id].Copies {
			if got[c.Server] == i {
				got[c.Server]++
			}
		}
	}
	maps.DeleteFunc(got, func(_ string, n int) bool { return n == 0 })
	return got
}

func mapJSON(tags chunks.Tags) string {
	b, _ := json.Marshal(tags.Map())
	return string(b)
}

// mustSend sends a request and fails the test unless the status is 200.
func mustSend(t *testing.T, r *testReplica, method, path, body string) {
	t.Helper()
	want(t, r.send(t, method, path, body), 200, "")
}

// mustPostJSON sends a POST request, requires status 200, and decodes the response.
func mustPostJSON(t *testing.T, r *testReplica, path, body string, into any) {
	t.Helper()
	w := r.send(t, "POST", path, body)
	want(t, w, 200, "")
	if err := json.Unmarshal(w.Body.Bytes(), into); err != nil {
		t.Fatal(err)
	}
}
