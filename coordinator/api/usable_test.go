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
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// layoutChunkSize is the number of tokens in a chunk of the prompt that storedLayouts describes.
const layoutChunkSize = 4

// storedLayout is what one server stores of the prompt for one model.
type storedLayout struct {
	server, tier, model string
	tags                chunks.Tags
	worldSize           int
	groups              []storedGroup
}

// storedGroup is the chunks and ranks that are stored of one object group.
type storedGroup struct {
	group  int
	ranks  []int
	chunks chunkInterval
}

// chunkInterval is the chunks whose index is at least from and less than to.
type chunkInterval struct{ from, to int }

func firstChunks(n int) chunkInterval { return chunkInterval{from: 0, to: n} }

// onlyChunk returns the nth chunk, counting from 1.
func onlyChunk(n int) chunkInterval { return chunkInterval{from: n - 1, to: n} }

func firstRanks(n int) (ranks []int) {
	for rank := range n {
		ranks = append(ranks, rank)
	}
	return ranks
}

var (
	sqlLoRA  = chunks.NewTags(map[string]string{"lora": "5b0c"})
	chatLoRA = chunks.NewTags(map[string]string{"lora": "77aa"})
)

var storedLayouts = []storedLayout{
	{server: "a", tier: "l1", model: "llama", worldSize: 8, groups: []storedGroup{
		{group: 0, ranks: firstRanks(8), chunks: firstChunks(5)},
	}},
	// The last two chunks lack rank 7.
	{server: "b", tier: "l1", model: "llama", worldSize: 8, groups: []storedGroup{
		{group: 0, ranks: firstRanks(8), chunks: firstChunks(3)},
		{group: 0, ranks: firstRanks(7), chunks: firstChunks(5)},
	}},
	{server: "a", tier: "l1", model: "llama", tags: sqlLoRA, worldSize: 8, groups: []storedGroup{
		{group: 0, ranks: firstRanks(8), chunks: firstChunks(2)},
	}},
	{server: "b", tier: "l1", model: "llama", tags: chatLoRA, worldSize: 8, groups: []storedGroup{
		{group: 0, ranks: firstRanks(8), chunks: firstChunks(4)},
	}},
	// MLA: one rank is enough
	{server: "a", tier: "l1", model: "deepseek", worldSize: 8, groups: []storedGroup{
		{group: 0, ranks: firstRanks(1), chunks: firstChunks(4)},
	}},
	// MLA with two pipeline stages
	{server: "b", tier: "l1", model: "deepseek-2-stages", worldSize: 8, groups: []storedGroup{
		{group: 0, ranks: []int{0, 4}, chunks: firstChunks(3)},
	}},
	{server: "a", tier: "l1", model: "gemma", worldSize: 2, groups: []storedGroup{
		{group: 0, ranks: firstRanks(2), chunks: firstChunks(5)},
		{group: 1, ranks: firstRanks(2), chunks: onlyChunk(4)},
	}},
	// Group 0 does not reach the chunk that has the state of group 1.
	{server: "b", tier: "l1", model: "gemma", worldSize: 2, groups: []storedGroup{
		{group: 0, ranks: firstRanks(2), chunks: firstChunks(2)},
		{group: 1, ranks: firstRanks(2), chunks: onlyChunk(4)},
	}},
	// In this model, group 0 is the sparse group.
	{server: "a", tier: "l2", model: "mamba", worldSize: 1, groups: []storedGroup{
		{group: 0, ranks: firstRanks(1), chunks: onlyChunk(3)},
		{group: 1, ranks: firstRanks(1), chunks: firstChunks(5)},
	}},
	{server: "b", tier: "l1", model: "mla-and-mamba", worldSize: 8, groups: []storedGroup{
		{group: 0, ranks: firstRanks(1), chunks: firstChunks(5)},
		{group: 1, ranks: firstRanks(8), chunks: onlyChunk(2)},
	}},
}

// loadablePrefix is the expected result of looking up the prompt for one model.
type loadablePrefix struct {
	model     string
	tags      chunks.Tags
	worldSize int
	chunks    map[string]int // the length of the prefix, by server
}

var loadablePrefixes = []loadablePrefix{
	{model: "llama", worldSize: 8, chunks: map[string]int{"a": 5, "b": 3}},
	{model: "llama", tags: sqlLoRA, worldSize: 8, chunks: map[string]int{"a": 2}},
	{model: "llama", tags: chatLoRA, worldSize: 8, chunks: map[string]int{"b": 4}},
	{model: "deepseek", worldSize: 8, chunks: map[string]int{"a": 4}},
	{model: "deepseek-2-stages", worldSize: 8, chunks: map[string]int{"b": 3}},
	{model: "gemma", worldSize: 2, chunks: map[string]int{"a": 4}},
	{model: "mamba", worldSize: 1, chunks: map[string]int{"a": 3}},
	{model: "mla-and-mamba", worldSize: 8, chunks: map[string]int{"b": 2}},
}

// The fleet has every layout in which the engines of LMCache 0.5.8 store prompts. /directory/match, /query and the feed
// must all report the prefix that an engine can load.
func TestMatch_AllRouterInterfacesReportLoadablePrefix(t *testing.T) {
	var feeds []*feed.Feed
	withFeed := func(o *Options) {
		f, err := feed.New(feed.Options{Directory: o.Directory})
		if err != nil {
			t.Fatal(err)
		}
		feeds = append(feeds, f)
		o.Query = query.New([]routers.Finder{f}, nil)
	}
	withReplicas(t, 3, func(t *testing.T, c *replicas) {
		prompt := sequence(5*layoutChunkSize + 1)
		hasher, err := tokens.New(tokens.Blake3, layoutChunkSize)
		if err != nil {
			t.Fatal(err)
		}
		hashes := hasher.Hashes(nil, prompt)
		subscriber := &fakeRouter{chunks: map[routers.ChunkID]routers.Chunk{}}
		defer subscriber.listen(t, feeds[2])()

		for _, id := range []string{"a", "b"} {
			mustSend(t, c.all[0], "POST", "/instances",
				fmt.Sprintf(`{"instance_id":%q,"ip":"10.0.0.1","http_port":8080,"chunk_size":%d}`, id,
					layoutChunkSize))
		}
		seq := map[string]int{}
		for _, s := range storedLayouts {
			seq[s.server]++
			mustSend(t, c.all[1], "POST", "/events", s.eventsJSON(t, seq[s.server], prompt, hashes))
		}
		time.Sleep(time.Minute)

		for _, p := range loadablePrefixes {
			p.checkHTTP(t, c, prompt)
			if got := subscriber.match(p.model, p.tags, hashes); !maps.Equal(got, p.chunks) {
				t.Errorf("%s %v: feed: got %v chunks, want %v", p.model, p.tags.Map(), got, p.chunks)
			}
		}
	}, withFeed)
}

// eventsJSON returns the body of a POST /events that reports the layout's keys in batch number seq.
func (s storedLayout) eventsJSON(t *testing.T, seq int, prompt []uint32, hashes []byte) string {
	t.Helper()
	const hashBytes = 32
	var entries []any
	for _, g := range s.groups {
		for chunk := g.chunks.from; chunk < g.chunks.to; chunk++ {
			hash := hashes[chunk*hashBytes:][:hashBytes]
			offset := chunk * layoutChunkSize
			for _, rank := range g.ranks {
				key := map[string]any{
					"chunk_hash_hex": fmt.Sprintf("%x", hash), "model_name": s.model,
					"kv_rank": chunks.KVRank(s.worldSize, rank), "object_group_id": g.group, "cache_salt": "",
					"tags": s.tags.Map(),
				}
				entries = append(entries, map[string]any{"key": key, "size_bytes": 100,
					"token_ids": prompt[offset:][:layoutChunkSize], "token_offset": offset})
			}
		}
	}
	body, err := json.Marshal(map[string]any{"batches": []any{map[string]any{
		"instance_id": s.server, "incarnation": 1, "seq": seq,
		"event_type": "store", "tier": s.tier, "backend": "dram", "entries": entries,
	}}})
	if err != nil {
		t.Fatal(err)
	}
	return string(body)
}

// checkHTTP checks that /directory/match and /query report the prefix on every replica.
func (p loadablePrefix) checkHTTP(t *testing.T, c *replicas, prompt []uint32) {
	t.Helper()
	wantTokens := map[string]int{}
	for server, n := range p.chunks {
		wantTokens[server] = n * layoutChunkSize
	}
	fields := fmt.Sprintf(`"token_ids":%s,"model_name":%q,"tags":%s`, tokensJSON(prompt), p.model, mapJSON(p.tags))
	request := "{" + fields + "}"
	for i, r := range c.all {
		matchRequest := request
		if i > 0 { // world_size is optional, so the first replica does not get it.
			matchRequest = fmt.Sprintf(`{%s,"world_size":%d}`, fields, p.worldSize)
		}
		if got := tokensByMatch(t, r, matchRequest); !maps.Equal(got, wantTokens) {
			t.Errorf("%s %v: /directory/match: got %v, want %v", p.model, p.tags.Map(), got, wantTokens)
		}
		if got := tokensByQuery(t, r, request); !maps.Equal(got, wantTokens) {
			t.Errorf("%s %v: /query: got %v, want %v", p.model, p.tags.Map(), got, wantTokens)
		}
	}
}

// tokensByMatch returns the length of each server's prefix according to /directory/match.
func tokensByMatch(t *testing.T, r *testReplica, request string) map[string]int {
	t.Helper()
	var response struct {
		Instances []struct {
			ID     string `json:"instance_id"`
			Tokens int
		}
	}
	mustPostJSON(t, r, "/directory/match", request, &response)
	lengths := map[string]int{}
	for _, instance := range response.Instances {
		lengths[instance.ID] = instance.Tokens
	}
	return lengths
}

// tokensByQuery returns the length of each server's prefix according to /query.
func tokensByQuery(t *testing.T, r *testReplica, request string) map[string]int {
	t.Helper()
	var response struct {
		Instances map[string]struct {
			Longest int `json:"longest_matched"`
		}
	}
	mustPostJSON(t, r, "/query", request, &response)
	lengths := map[string]int{}
	for id, instance := range response.Instances {
		lengths[id] = instance.Longest
	}
	return lengths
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
		ended <- f.FollowPlacements(ctx, func(all []routers.Chunk) {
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
