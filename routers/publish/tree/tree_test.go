package tree

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"strconv"
	"testing"

	"github.com/kvctrl/kvctrl/routers"
)

const allTiers = routers.CPU | routers.Disk

// router is a minimal index that fails the test if a chunk arrives before its parent.
type router struct {
	t                *testing.T
	blocks           map[string]*[2]int // chunk hash -> references in CPU and on Disk
	position         uint64
	resync           bool
	countsReferences bool // as llm-d does
}

func newRouter(t *testing.T) *router {
	return &router{t: t, blocks: map[string]*[2]int{}, resync: true}
}

// read applies one batch of a view, and reports whether the router has reached the end.
func (r *router) read(v *View, maxTokens int) bool {
	items, to := v.Read(r.position, r.resync, maxTokens, nil)
	for _, i := range items {
		r.remove(i.Hash, i.First)
	}
	for _, i := range items {
		if i.Stored != 0 {
			r.store(i)
		}
	}
	for _, i := range items {
		r.remove(i.Hash, i.Last)
	}
	r.position, r.resync = to, to != v.End()
	return !r.resync
}

func (r *router) store(i Item) {
	if i.Parent != "" && r.blocks[i.Parent] == nil {
		r.t.Fatalf("got chunk %q before its parent %q", i.Hash, i.Parent)
	}
	b := r.blocks[i.Hash]
	if b == nil {
		b = new([2]int)
		r.blocks[i.Hash] = b
	}
	for tier := range b {
		if i.Stored&(routers.CPU<<tier) != 0 {
			if b[tier]++; b[tier] > 1 && r.countsReferences {
				r.t.Fatalf("got chunk %q twice in one tier without a removal", i.Hash)
			}
			b[tier] = 1
		}
	}
}

func (r *router) remove(hash string, tiers routers.Tiers) {
	b := r.blocks[hash]
	for tier := range 2 {
		if b != nil && tiers&(routers.CPU<<tier) != 0 && b[tier] > 0 {
			b[tier]--
		}
	}
	if b != nil && *b == [2]int{} {
		delete(r.blocks, hash)
	}
}

func (r *router) contents() map[string]routers.Tiers {
	known := map[string]routers.Tiers{}
	for hash, b := range r.blocks {
		for tier := range b {
			if b[tier] > 0 {
				known[hash] |= routers.CPU << tier
			}
		}
	}
	return known
}

// fleet is the reference model. It maps each chunk hash to its parent, and to its tiers on each server.
type fleet struct {
	parents map[string]string
	copies  map[string]map[string]routers.Tiers
}

// newFleet returns a fleet with random prompts that share prefixes. No chunk is cached yet.
func newFleet(r *rand.Rand, chunks int) *fleet {
	f := &fleet{parents: map[string]string{}, copies: map[string]map[string]routers.Tiers{}}
	for i := range chunks {
		parent := ""
		if i > 2 && r.IntN(8) > 0 {
			parent = "c" + strconv.Itoa(r.IntN(i))
		}
		hash := "c" + strconv.Itoa(i)
		f.parents[hash], f.copies[hash] = parent, map[string]routers.Tiers{}
	}
	return f
}

func (f *fleet) chunk(hash string) routers.Chunk {
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: hash}, Parent: f.parents[hash], Text: tokenIDs(32)}
	for server, tiers := range f.copies[hash] {
		c.Copies = append(c.Copies, routers.Copy{Server: server, Tiers: tiers})
	}
	return c
}

func tokenIDs(tokens int) routers.Text { return routers.Text{Packed: make([]byte, tokens), Width: 1} }

// tiersOn returns the tiers from which an engine that spans the servers can load a chunk.
func (f *fleet) tiersOn(servers []string, hash string) routers.Tiers {
	inCPU, onDisk := 0, 0
	for _, server := range servers {
		tiers := f.copies[hash][server]
		if tiers == 0 {
			return 0
		}
		if tiers&routers.CPU != 0 {
			inCPU++
		}
		if tiers&routers.Disk != 0 {
			onDisk++
		}
	}
	switch {
	case inCPU < len(servers):
		return routers.Disk
	case onDisk < len(servers):
		return routers.CPU
	}
	return allTiers
}

// visible returns the chunks whose entire prefix is on all of the servers.
func (f *fleet) visible(servers []string, tiers routers.Tiers) map[string]routers.Tiers {
	seen := map[string]routers.Tiers{}
	for hash := range f.copies {
		complete := true
		for at := hash; at != "" && complete; at = f.parents[at] {
			complete = f.tiersOn(servers, at)&tiers != 0
		}
		if complete {
			seen[hash] = f.tiersOn(servers, hash) & tiers
		}
	}
	return seen
}

// Readers use random batch sizes and restart at random. No reader may receive a chunk before its parent.
func TestView_ReaderConvergesToChunksWithCompletePrefix(t *testing.T) {
	for seed := range uint64(300) {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 14))
			f := newFleet(r, 3+r.IntN(40))
			hashes := slices.Sorted(maps.Keys(f.parents))
			servers := []string{"a", "b", "c"}
			tree := New(16, nil)
			views := []*View{
				NewView("a", allTiers, true), NewView("a", routers.Disk, false),
				NewMultiNodeView(servers, allTiers, true),
				NewView("b", allTiers, false), NewMultiNodeView(servers[1:], allTiers, false), // These two open later.
			}
			tree.Open(views[:3]...)
			readers := make([]*router, 2*len(views))
			for i := range readers {
				readers[i] = newRouter(t)
				readers[i].countsReferences = views[i%len(views)].bestTierOnly
			}
			for step := range 400 {
				hash := hashes[r.IntN(len(hashes))]
				if tiers := routers.Tiers(r.IntN(4)) << 1; tiers == 0 {
					delete(f.copies[hash], servers[r.IntN(len(servers))])
				} else {
					f.copies[hash][servers[r.IntN(len(servers))]] = tiers
				}
				if r.IntN(50) == 0 {
					clear(f.copies[hash])
				}
				tree.Update([]routers.Chunk{f.chunk(hash)})
				if step == 200 {
					tree.Open(views[3:]...)
				}
				if i := r.IntN(len(readers)); r.IntN(3) == 0 {
					readers[i].read(views[i%len(views)], 1+r.IntN(500))
				}
				if i := r.IntN(len(readers)); r.IntN(50) == 0 { // a new connection, or a new leader
					readers[i].position, readers[i].resync = 0, true
				}
			}
			for i, reader := range readers {
				v := views[i%len(views)]
				for !reader.read(v, 100) {
				}
				want, got := f.visible(v.servers, v.tiers), reader.contents()
				for hash, tiers := range want {
					if v.bestTierOnly && tiers == allTiers {
						want[hash] = routers.CPU
					}
				}
				if !maps.Equal(got, want) || v.Published() != len(want) {
					t.Errorf("reader %d: got %v, want %v; the view reports %d chunks", i, got, want, v.Published())
				}
			}
			for _, v := range views {
				tree.Close(v)
			}
			for i, reader := range readers {
				reader.position, reader.resync = 0, true
				for !reader.read(views[i%len(views)], 100) {
				}
				if got := reader.contents(); len(got) > 0 {
					t.Errorf("reader %d: got %v after the view was closed, want nothing", i, got)
				}
			}
			for _, hash := range hashes {
				clear(f.copies[hash])
				tree.Update([]routers.Chunk{f.chunk(hash)})
			}
			if len(tree.namespaces)+len(tree.servers)+tree.numChunks != 0 {
				t.Errorf("got %d namespaces, %d servers and %d chunks, want an empty tree", len(tree.namespaces),
					len(tree.servers), tree.numChunks)
			}
		})
	}
}

func TestCounts_ClassifiesUnpublishedCopies(t *testing.T) {
	tree := New(16, nil)
	tree.Open(NewView("a", routers.CPU, false))
	on := func(server string, tiers routers.Tiers) []routers.Copy {
		return []routers.Copy{{Server: server, Tiers: tiers}}
	}
	id := func(hash string) routers.ChunkID { return routers.ChunkID{Model: "m", Hash: hash} }
	tree.Update([]routers.Chunk{
		{ChunkID: id("1"), Text: tokenIDs(32), Copies: on("a", allTiers)},
		{ChunkID: id("2"), Text: tokenIDs(32), Parent: "1", Copies: on("a", routers.CPU)},
		{ChunkID: id("4"), Text: tokenIDs(32), Parent: "3", Copies: on("a", routers.CPU)},
		{ChunkID: id("5"), Text: tokenIDs(32), Copies: on("b", routers.CPU)},
		{ChunkID: id("6"), Text: tokenIDs(33), Copies: on("a", routers.CPU)},
	})
	if got, want := tree.Counts(), (Counts{Chunks: 5, Odd: 1, Told: 2, Broken: 2, Alone: 1}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestAge_DiscardsOldRemovalsAndReportsTheLoss(t *testing.T) {
	tree := New(16, nil)
	v := NewView("a", allTiers, false)
	tree.Open(v)
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "1"}, Text: tokenIDs(32),
		Copies: []routers.Copy{{Server: "a", Tiers: allTiers}}}
	tree.Update([]routers.Chunk{c})
	c.Copies = nil
	tree.Update([]routers.Chunk{c})
	for range retainedEpochs {
		tree.Age()
	}
	if items, _ := v.Read(0, true, 100, nil); len(items) != 1 || items[0].First != allTiers || items[0].Stored != 0 {
		t.Errorf("got %+v before expiry, want one removal", items)
	}
	tree.Age()
	if items, _ := v.Read(0, true, 100, nil); len(items) != 0 || v.Lost() != v.End() {
		t.Errorf("got %+v after expiry, want no items and Lost equal to End", items)
	}
}

func BenchmarkUpdate(b *testing.B) {
	for _, size := range []int{100_000, 1_000_000} {
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			tree := New(16, nil)
			v := NewView("a", allTiers, false)
			tree.Open(v)
			chunk := func(i int) routers.Chunk { // prompts of 32 chunks
				c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: strconv.Itoa(i)},
					Text: routers.Text{Packed: packed, Width: 2}}
				if i%32 > 0 {
					c.Parent = strconv.Itoa(i - 1)
				}
				return c
			}
			at := []routers.Copy{{Server: "a", Tiers: routers.CPU}}
			for i := range size {
				c := chunk(i)
				c.Copies = at
				tree.Update([]routers.Chunk{c})
			}
			var items []Item
			position := v.End()
			i := 0
			for b.Loop() { // stores one chunk, and evicts the last chunk of the oldest prompt
				c, old := chunk(size+i), chunk(i/32*32+31-i%32)
				c.Copies = at
				tree.Update([]routers.Chunk{c, old})
				if i++; i%20 == 0 {
					items, position = v.Read(position, false, 1<<20, items[:0])
				}
			}
			b.ReportMetric(float64(tree.numChunks), "chunks")
		})
	}
}

var packed = make([]byte, 512)

func TestUpdate_ReplacesRetainedTokenIDs(t *testing.T) {
	tr := New(16, nil)
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "a"}, Text: tokenIDs(16),
		Copies: []routers.Copy{{Server: "s", Tiers: allTiers}}}
	tr.Update([]routers.Chunk{c})
	c.Text = tokenIDs(16)
	tr.Update([]routers.Chunk{c})
	if kept := tr.namespaces[namespaceKey{"m", ""}].nodes["a"].tokens(); &kept.Packed[0] != &c.Text.Packed[0] {
		t.Error("got the token IDs of the first update, want those of the second")
	}
}

func TestUpdate_DiscardsOnlyOldestChangesAtTheLimit(t *testing.T) {
	tr, v, r := New(16, nil), NewView("s", allTiers, false), newRouter(t)
	tr.maxChanges = 1000
	tr.Open(v)
	update := func(hash string, tiers routers.Tiers) {
		tr.Update([]routers.Chunk{{ChunkID: routers.ChunkID{Model: "m", Hash: hash}, Text: tokenIDs(16),
			Copies: []routers.Copy{{Server: "s", Tiers: tiers}}}})
	}
	update("a", allTiers)
	for i := range tr.maxChanges {
		update("b", routers.CPU<<(i%2))
	}
	r.read(v, 1<<20)
	update("a", 0)
	update("b", 0)
	r.read(v, 1<<20)
	if known := r.contents(); len(known) > 0 || tr.numChanges > tr.maxChanges {
		t.Errorf("got chunks %v and %d changes, want no chunks and at most %d", known, tr.numChanges, tr.maxChanges)
	}
}

func TestRead_RemovalsCountTowardBatchSize(t *testing.T) {
	tr, v := New(16, nil), NewView("s", allTiers, false)
	tr.Open(v)
	update := func(copies ...routers.Copy) {
		for i := range 1000 {
			tr.Update([]routers.Chunk{{ChunkID: routers.ChunkID{Model: "m", Hash: strconv.Itoa(i)}, Text: tokenIDs(256),
				Copies: copies}})
		}
	}
	update(routers.Copy{Server: "s", Tiers: allTiers})
	at := v.End()
	update()
	if items, _ := v.Read(at, false, 1600, nil); len(items) != 100 {
		t.Errorf("got %d removals of 16 blocks in a batch of size 1600, want 100", len(items))
	}
}

// The publisher's share of the memory budget depends on this bound. It includes the 32-byte hash.
func TestUpdate_UsesBoundedMemoryPerChunk(t *testing.T) {
	const numChunks, maxBytesPerChunk = 50_000, 220
	liveHeap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	before := liveHeap()
	tr, v := NewLazy(16, nil, nil), NewView("s", allTiers, false)
	tr.Open(v)
	for i := range numChunks {
		c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: fmt.Sprintf("%032d", i)}, NumTokens: 256,
			Copies: []routers.Copy{{Server: "s", Tiers: routers.CPU}}}
		if i%32 > 0 {
			c.Parent = fmt.Sprintf("%032d", i-1)
		}
		tr.Update([]routers.Chunk{c})
	}
	if got := (liveHeap() - before) / numChunks; got > maxBytesPerChunk {
		t.Errorf("got %d bytes per chunk, want at most %d", got, maxBytesPerChunk)
	}
	if got := v.Published(); got != numChunks {
		t.Errorf("got %d published chunks, want %d", got, numChunks)
	}
}

func TestUpdate_WithholdsSubtreeIfNamerLacksTokenIDs(t *testing.T) {
	namer := func([]byte, routers.Text) ([]uint64, []byte) { return []uint64{1}, []byte{1} }
	tr := NewLazy(16, namer, func(id routers.ChunkID) (routers.Text, bool) {
		if id.Hash == "2" {
			return routers.Text{}, false
		}
		return tokenIDs(16), true
	})
	v := NewView("s", allTiers, false)
	tr.Open(v)
	parent := ""
	for _, hash := range []string{"1", "2", "3"} {
		tr.Update([]routers.Chunk{{ChunkID: routers.ChunkID{Model: "m", Hash: hash}, Parent: parent, NumTokens: 16,
			Copies: []routers.Copy{{Server: "s", Tiers: routers.CPU}}}})
		parent = hash
	}
	if got := v.Published(); got != 1 {
		t.Errorf("got %d published chunks, want only the first", got)
	}
}
