package feed

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// prefixChunks has the lengths of a routers.PrefixMatch, in chunks.
type prefixChunks struct{ cpu, disk, shared int }

func matchOn(server string, n prefixChunks) routers.PrefixMatch {
	return routers.PrefixMatch{Server: server, CPU: n.cpu * size, Disk: n.disk * size,
		Shared: n.shared * size}
}

// Find selects chunks by their tags, of any revision unless the request names one. Follow reports a LoRA
// adapter's chunks under another model, and a revision's chunks under the base model.
func TestFeed_SeparatesChunksByTags(t *testing.T) {
	f := newFleet(t, size)
	feed := f.feed()
	f.register("a", "b", "c")
	ids := prompt(1, 3)
	lora, revision := map[string]string{"lora": "5b0c"}, map[string]string{"revision": "8a72"}
	f.store(location{server: "a", model: "m"}, ids[:size])
	f.store(location{server: "b", model: "m", tags: lora}, ids[:2*size])
	f.store(location{server: "c", model: "m", tags: revision}, ids)
	for _, c := range []struct {
		tags map[string]string
		want []routers.PrefixMatch
	}{
		{nil, []routers.PrefixMatch{
			matchOn("a", prefixChunks{cpu: 1, disk: 1}),
			matchOn("c", prefixChunks{cpu: 3, disk: 3}),
		}},
		{lora, []routers.PrefixMatch{matchOn("b", prefixChunks{cpu: 2, disk: 2})}},
		{revision, []routers.PrefixMatch{matchOn("c", prefixChunks{cpu: 3, disk: 3})}},
		{map[string]string{"lora": "5b0c", "revision": "8a72"}, nil},
	} {
		if got := feed.Find(&routers.Query{Tokens: ids, Model: "m", Tags: c.tags}, nil); !slices.Equal(got, c.want) {
			t.Errorf("tags %v: got %+v, want %+v", c.tags, got, c.want)
		}
	}
	sub := f.subscribe(withTokenIDs(feed))
	chunksPerServer := func() map[string]int {
		n := map[string]int{}
		for _, c := range sub.snapshot() {
			n[c.Copies[0].Server]++
		}
		return n
	}
	await := func(want map[string]int) {
		t.Helper()
		f.NotifyWatcher() // as the log does
		deadline := time.Now().Add(testTimeout)
		for ; !maps.Equal(chunksPerServer(), want); time.Sleep(time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("got chunks per server %v, want %v", chunksPerServer(), want)
			}
		}
	}
	await(map[string]int{"a": 1, "b": 2, "c": 3})
	f.delete(location{server: "c", model: "m", tags: revision}, ids[:size])
	await(map[string]int{"a": 1, "b": 2, "c": 2})
	f.store(location{server: "b", model: "m"}, ids[:2*size])
	f.delete(location{server: "b", model: "m", tags: lora}, ids[:2*size])
	await(map[string]int{"a": 1, "b": 1, "c": 2})
}

func TestFind_ReportsLongestPrefixPerRegisteredServer(t *testing.T) {
	f := newFleet(t, size)
	feed := f.feed()
	f.register("a", "b", "c", "d")
	ids := prompt(1, 6)
	f.store(location{server: "a", model: "m"}, ids[:3*size])
	f.store(location{server: "a", model: "m", l2: "fs"}, ids[:5*size]) // a private backend
	f.store(location{server: "b", model: "m", l2: "s3", shared: true}, ids[:4*size])
	f.store(location{server: "c", model: "x", l2: "s3", shared: true}, ids[:size]) // makes c mount the pool
	f.store(location{server: "unregistered", model: "m"}, ids)
	f.store(location{server: "d", model: "m", world: 2, ranks: 1}, ids) // one of two ranks
	f.store(location{server: "b", model: "m", world: 2}, ids[:2*size])
	f.store(location{server: "d", model: "groups"}, ids)
	f.store(location{server: "d", model: "groups", group: 1}, ids[:2*size])
	f.store(location{server: "c", model: "m", salt: "tenant"}, ids)

	for _, c := range []struct {
		model, salt string
		want        []routers.PrefixMatch
	}{
		{"m", "", []routers.PrefixMatch{
			matchOn("a", prefixChunks{cpu: 3, disk: 5}),
			matchOn("b", prefixChunks{cpu: 2, disk: 4, shared: 4}),
			matchOn("c", prefixChunks{disk: 4, shared: 4}),
		}},
		{"m", "tenant", []routers.PrefixMatch{matchOn("c", prefixChunks{cpu: 6, disk: 6})}},
		{"groups", "", []routers.PrefixMatch{matchOn("d", prefixChunks{cpu: 2, disk: 2})}},
		{"x", "", []routers.PrefixMatch{
			matchOn("b", prefixChunks{disk: 1, shared: 1}),
			matchOn("c", prefixChunks{disk: 1, shared: 1}),
		}},
		{"other", "", nil},
	} {
		kept := matchOn("kept", prefixChunks{cpu: 1, disk: 1, shared: 1})
		got := feed.Find(&routers.Query{Tokens: append(ids, 1), Model: c.model, Salt: c.salt},
			[]routers.PrefixMatch{kept})
		if got[0] != kept {
			t.Errorf("%q, %q: got %+v, want the existing element unchanged", c.model, c.salt, got)
		}
		got = got[1:]
		slices.SortFunc(got, func(a, b routers.PrefixMatch) int { return cmp.Compare(a.Server, b.Server) })
		if !slices.Equal(got, c.want) {
			t.Errorf("%q, %q: got %+v, want %+v", c.model, c.salt, got, c.want)
		}
		if feed.Knows(c.model) != (c.model != "other") {
			t.Errorf("Knows(%q): got %t, want the opposite", c.model, feed.Knows(c.model))
		}
	}
	f.reload()
	f.Deregister("a", 0, 1)
	got := feed.Find(&routers.Query{Tokens: ids, Model: "m"}, nil)
	if len(got) != 2 {
		t.Errorf("after a snapshot install and a deregistration: got %+v, want 2 servers", got)
	}
}

func TestFind_UsesConfiguredChunkSizeUntilFleetHasOne(t *testing.T) {
	f := newFleet(t, size)
	f.Directory = &directory.Directory{}
	f.register("a")
	ids := prompt(1, 3)
	f.store(location{server: "a", model: "m"}, ids)
	feed, err := New(Options{Directory: f.Directory, ChunkSize: size})
	if err != nil {
		t.Fatal(err)
	}
	got := feed.Find(&routers.Query{Tokens: ids, Model: "m"}, nil)
	if !slices.Equal(got, []routers.PrefixMatch{matchOn("a", prefixChunks{cpu: 3, disk: 3})}) {
		t.Errorf("got %+v, want 3 chunks on server a", got)
	}
}

// threadCPUTime returns the CPU time of the calling thread, in nanoseconds.
func threadCPUTime() int64 {
	var t unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t); err != nil {
		panic(err)
	}
	return t.Nano()
}

// BenchmarkFind looks up prompts of 8,192 tokens that share their first three quarters.
func BenchmarkFind(b *testing.B) {
	const (
		chunkSize       = 256
		chunksPerPrompt = 32
		prompts         = 512
		servers         = 16
		vocabularySize  = 128_256
	)
	f := newFleet(b, chunkSize)
	feed := f.feed()
	rnd := rand.New(rand.NewPCG(1, 1))
	head := make([]uint32, chunksPerPrompt*chunkSize)
	var all [][]uint32
	for i := range prompts {
		p := slices.Clone(head)
		for j := range p {
			if i == 0 || j >= len(p)/4*3 {
				p[j] = rnd.Uint32N(vocabularySize)
			}
		}
		if i == 0 {
			head = p
		}
		all = append(all, p)
		server := fmt.Sprint("mp-", i%servers)
		if i < servers {
			f.register(server)
		}
		f.store(location{server: server, model: "m", world: 8}, p)
		f.store(location{server: server, model: "m", world: 8, l2: "s3", shared: i%2 == 0}, p)
	}
	var into []routers.PrefixMatch
	b.ReportAllocs()
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	i, start := 0, threadCPUTime()
	for b.Loop() {
		into = feed.Find(&routers.Query{Tokens: all[i%prompts], Model: "m"}, into[:0])
		i++
		if len(into) != servers {
			b.Fatal(into)
		}
	}
	b.ReportMetric(float64(threadCPUTime()-start)/float64(b.N), "cpu-ns/op")
	h, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		b.Fatal(err)
	}
	var hashes []byte
	start = threadCPUTime()
	for i := range b.N {
		hashes = h.Hashes(hashes[:0], all[i%prompts])
	}
	b.ReportMetric(float64(threadCPUTime()-start)/float64(b.N), "cpu-ns/hashing")
}

func TestFind_AdapterWithoutTagMatchesOnlyWhileNoChunkHasAnAdapterTag(t *testing.T) {
	f := newFleet(t, size)
	f.register("a")
	ids, adapterIDs := prompt(1, 1), prompt(2, 1)
	adapter := location{server: "a", model: "m", tags: map[string]string{"lora": "5b0c"}}
	wantMatches := func(when string, q routers.Query, want int) {
		t.Helper()
		if got := f.feed().Find(&q, nil); len(got) != want {
			t.Errorf("%s: got matches %+v, want %d", when, got, want)
		}
	}
	withoutTag := routers.Query{Tokens: ids, Model: "m", LoRA: "chat"}

	f.store(location{server: "a", model: "m"}, ids)
	wantMatches("no chunk has a tag", withoutTag, 1)
	f.store(adapter, adapterIDs)
	wantMatches("a chunk has an adapter tag", withoutTag, 0)
	wantMatches("the base model", routers.Query{Tokens: ids, Model: "m"}, 1)
	withTag := routers.Query{Tokens: adapterIDs, Model: "m", LoRA: "sql", Tags: adapter.tags}
	wantMatches("the tagged adapter", withTag, 1)
	f.reload()
	wantMatches("after a snapshot is loaded", withoutTag, 0)
	f.delete(adapter, adapterIDs)
	wantMatches("the tagged chunk is deleted", withoutTag, 1)
}
