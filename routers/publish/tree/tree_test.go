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

// fakeRouter is a minimal index that fails the test if a chunk arrives before its parent.
type fakeRouter struct {
	t                *testing.T
	blocks           map[string]*[2]int // chunk hash -> references in CPU and on Disk
	position         uint64             // position in the view after the last read
	resync           bool               // true until a read has reached the end of the view
	countsReferences bool               // like llm-d; a second store without a removal fails the test
}

func newFakeRouter(t *testing.T) *fakeRouter {
	return &fakeRouter{t: t, blocks: map[string]*[2]int{}, resync: true}
}

// read applies one batch of a view, and reports whether the router has reached the end.
func (r *fakeRouter) read(v *View, maxTokens int) bool {
	items, next := v.Read(r.position, r.resync, maxTokens, nil)
	for _, item := range items {
		r.remove(item.Hash, item.First)
	}
	for _, item := range items {
		if item.Stored != 0 {
			r.store(item)
		}
	}
	for _, item := range items {
		r.remove(item.Hash, item.Last)
	}
	r.position = next
	r.resync = next != v.End()
	return !r.resync
}

func (r *fakeRouter) store(item Item) {
	if item.Parent != "" && r.blocks[item.Parent] == nil {
		r.t.Fatalf("got chunk %q before its parent %q", item.Hash, item.Parent)
	}
	b := r.blocks[item.Hash]
	if b == nil {
		b = new([2]int)
		r.blocks[item.Hash] = b
	}
	for tier := range b {
		if item.Stored&(routers.CPU<<tier) != 0 {
			b[tier]++
			if b[tier] > 1 && r.countsReferences {
				r.t.Fatalf("got chunk %q twice in one tier without a removal", item.Hash)
			}
			b[tier] = 1
		}
	}
}

func (r *fakeRouter) remove(hash string, tiers routers.Tiers) {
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

// contents returns the tiers in which the router believes each chunk to be, by chunk hash.
func (r *fakeRouter) contents() map[string]routers.Tiers {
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

// fleetModel is the reference model. It maps each chunk hash to its parent, and to its tiers on each server.
type fleetModel struct {
	parents map[string]string
	copies  map[string]map[string]routers.Tiers
}

// newFleetModel returns a fleet with random prompts that share prefixes. No chunk is cached yet.
func newFleetModel(r *rand.Rand, chunks int) *fleetModel {
	f := &fleetModel{parents: map[string]string{}, copies: map[string]map[string]routers.Tiers{}}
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

// chunk returns the update that describes a chunk's current state.
func (f *fleetModel) chunk(hash string) routers.Chunk {
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: hash}, Parent: f.parents[hash], Text: zeroTokens(32)}
	for server, tiers := range f.copies[hash] {
		c.Copies = append(c.Copies, routers.Copy{Server: server, Tiers: tiers})
	}
	return c
}

// zeroTokens returns n tokens with the ID 0.
func zeroTokens(n int) routers.PackedTokens {
	return routers.PackedTokens{Packed: make([]byte, n), Width: 1}
}

// tiersOn returns the tiers from which an engine that spans the servers can load a chunk.
func (f *fleetModel) tiersOn(servers []string, hash string) routers.Tiers {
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
func (f *fleetModel) visible(servers []string, tiers routers.Tiers) map[string]routers.Tiers {
	seen := map[string]routers.Tiers{}
	for hash := range f.copies {
		complete := true
		for ancestor := hash; ancestor != "" && complete; ancestor = f.parents[ancestor] {
			complete = f.tiersOn(servers, ancestor)&tiers != 0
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
			f := newFleetModel(r, 3+r.IntN(40))
			hashes := slices.Sorted(maps.Keys(f.parents))
			servers := []string{"a", "b", "c"}
			tree := New(16, nil)
			views := []*View{
				NewView("a", allTiers, true), NewView("a", routers.Disk, false),
				NewMultiNodeView(servers, allTiers, true),
				NewView("b", allTiers, false), NewMultiNodeView(servers[1:], allTiers, false), // These two open later.
			}
			tree.Open(views[:3]...)
			readers := make([]*fakeRouter, 2*len(views))
			for i := range readers {
				readers[i] = newFakeRouter(t)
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
			if numObjects(tree)+len(tree.servers)+tree.numChunks != 0 {
				t.Errorf("got %d objects, %d servers and %d chunks, want an empty tree", numObjects(tree),
					len(tree.servers), tree.numChunks)
			}
		})
	}
}

func TestStats_ClassifiesUnpublishedCopies(t *testing.T) {
	tree := New(16, nil)
	tree.Open(NewView("a", routers.CPU, false))
	copyOn := func(server string, tiers routers.Tiers) []routers.Copy {
		return []routers.Copy{{Server: server, Tiers: tiers}}
	}
	id := func(hash string) routers.ChunkID { return routers.ChunkID{Model: "m", Hash: hash} }
	tree.Update([]routers.Chunk{
		{ChunkID: id("1"), Text: zeroTokens(32), Copies: copyOn("a", allTiers)},
		{ChunkID: id("2"), Text: zeroTokens(32), Parent: "1", Copies: copyOn("a", routers.CPU)},
		{ChunkID: id("4"), Text: zeroTokens(32), Parent: "3", Copies: copyOn("a", routers.CPU)},
		{ChunkID: id("5"), Text: zeroTokens(32), Copies: copyOn("b", routers.CPU)},
		{ChunkID: id("6"), Text: zeroTokens(33), Copies: copyOn("a", routers.CPU)},
	})
	if got, want := tree.Stats(), (Stats{Chunks: 5, Odd: 1, Told: 2, Broken: 2, Alone: 1}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestAdvanceEpoch_DiscardsOldRemovalsAndReportsTheLoss(t *testing.T) {
	tree := New(16, nil)
	v := NewView("a", allTiers, false)
	tree.Open(v)
	tree.epoch -= 2 // The counter wraps around while the removal is retained.
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "1"}, Text: zeroTokens(32),
		Copies: []routers.Copy{{Server: "a", Tiers: allTiers}}}
	tree.Update([]routers.Chunk{c})
	c.Copies = nil
	tree.Update([]routers.Chunk{c})
	for range retainedEpochs {
		tree.AdvanceEpoch()
	}
	if items, _ := v.Read(0, true, 100, nil); len(items) != 1 || items[0].First != allTiers || items[0].Stored != 0 {
		t.Errorf("got %+v before expiry, want one removal", items)
	}
	tree.AdvanceEpoch()
	if items, _ := v.Read(0, true, 100, nil); len(items) != 0 || v.TruncatedAt() != v.End() {
		t.Errorf("got %+v after expiry, want no items and TruncatedAt equal to End", items)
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
					Text: routers.PackedTokens{Packed: benchmarkTokens, Width: 2}}
				if i%32 > 0 {
					c.Parent = strconv.Itoa(i - 1)
				}
				return c
			}
			copies := []routers.Copy{{Server: "a", Tiers: routers.CPU}}
			for i := range size {
				c := chunk(i)
				c.Copies = copies
				tree.Update([]routers.Chunk{c})
			}
			var items []Item
			position := v.End()
			i := 0
			for b.Loop() { // stores one chunk, and evicts the last chunk of the oldest prompt
				c, old := chunk(size+i), chunk(i/32*32+31-i%32)
				c.Copies = copies
				tree.Update([]routers.Chunk{c, old})
				i++
				if i%20 == 0 {
					items, position = v.Read(position, false, 1<<20, items[:0])
				}
			}
			b.ReportMetric(float64(tree.numChunks), "chunks")
		})
	}
}

// benchmarkTokens holds 256 token IDs of two bytes each.
var benchmarkTokens = make([]byte, 512)

func TestUpdate_ReplacesRetainedTokenIDs(t *testing.T) {
	tree := New(16, nil)
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "a"}, Text: zeroTokens(16),
		Copies: []routers.Copy{{Server: "s", Tiers: allTiers}}}
	tree.Update([]routers.Chunk{c})
	c.Text = zeroTokens(16)
	tree.Update([]routers.Chunk{c})
	if kept := tree.extra(tree.find(c.ChunkID)).tokens; &kept.Packed[0] != &c.Text.Packed[0] {
		t.Error("got the token IDs of the first update, want those of the second")
	}
}

func TestUpdate_DiscardsOnlyOldestChangesAtTheLimit(t *testing.T) {
	tree, v, r := New(16, nil), NewView("s", allTiers, false), newFakeRouter(t)
	tree.maxChanges = 1000
	tree.Open(v)
	update := func(hash string, tiers routers.Tiers) {
		tree.Update([]routers.Chunk{{ChunkID: routers.ChunkID{Model: "m", Hash: hash}, Text: zeroTokens(16),
			Copies: []routers.Copy{{Server: "s", Tiers: tiers}}}})
	}
	update("a", allTiers)
	for i := range tree.maxChanges {
		update("b", routers.CPU<<(i%2))
	}
	r.read(v, 1<<20)
	update("a", 0)
	update("b", 0)
	r.read(v, 1<<20)
	if known := r.contents(); len(known) > 0 || tree.numChanges > tree.maxChanges {
		t.Errorf("got chunks %v and %d changes, want no chunks and at most %d", known, tree.numChanges, tree.maxChanges)
	}
}

func TestUpdate_DiscardsOldChangesOfBusyViewsBeforeNewOnesOfOthers(t *testing.T) {
	tree, quiet, r := New(16, nil), NewView("quiet", allTiers, false), newFakeRouter(t)
	tree.maxChanges = 1000
	tree.Open(quiet)
	tree.Open(NewView("busy", allTiers, false))
	update := func(server string, hash int, tiers routers.Tiers) {
		tree.Update([]routers.Chunk{{ChunkID: routers.ChunkID{Model: "m", Hash: strconv.Itoa(hash)},
			Text: zeroTokens(16), Copies: []routers.Copy{{Server: server, Tiers: tiers}}}})
	}
	for i := range 100 {
		update("quiet", i, allTiers)
	}
	r.read(quiet, 1<<20)
	for i := range tree.maxChanges - 50 {
		update("busy", -1, routers.CPU<<(i%2))
	}
	tree.AdvanceEpoch()
	for i := range 100 {
		update("quiet", i, 0)
	}
	r.read(quiet, 1<<20)
	if known := len(r.contents()); known > 0 || tree.numChanges > tree.maxChanges {
		t.Errorf("got %d chunks and %d changes, want none and at most %d", known, tree.numChanges, tree.maxChanges)
	}
}

func TestRead_RemovalsCountTowardBatchSize(t *testing.T) {
	tree, v := New(16, nil), NewView("s", allTiers, false)
	tree.Open(v)
	update := func(copies ...routers.Copy) {
		for i := range 1000 {
			tree.Update([]routers.Chunk{{ChunkID: routers.ChunkID{Model: "m", Hash: strconv.Itoa(i)},
				Text: zeroTokens(256), Copies: copies}})
		}
	}
	update(routers.Copy{Server: "s", Tiers: allTiers})
	position := v.End()
	update()
	if items, _ := v.Read(position, false, 1600, nil); len(items) != 100 {
		t.Errorf("got %d removals of 16 blocks in a batch of size 1600, want 100", len(items))
	}
}

// The publisher's share of the memory budget depends on this bound. It includes the 32-byte hash.
func TestUpdate_UsesBoundedMemoryPerChunk(t *testing.T) {
	const numChunks, maxBytesPerChunk = 30_000, 115 // A larger tree would move its nodes off the heap.
	liveHeap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	before := liveHeap()
	tree, v := NewLazy(16, nil, nil), NewView("s", allTiers, false)
	tree.Open(v)
	for i := range numChunks {
		c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: fmt.Sprintf("%032d", i)}, NumTokens: 256,
			Copies: []routers.Copy{{Server: "s", Tiers: routers.CPU}}}
		if i%32 > 0 {
			c.Parent = fmt.Sprintf("%032d", i-1)
		}
		tree.Update([]routers.Chunk{c})
	}
	if got := (liveHeap() - before) / numChunks; got > maxBytesPerChunk {
		t.Errorf("got %d bytes per chunk, want at most %d", got, maxBytesPerChunk)
	}
	if got := v.Published(); got != numChunks {
		t.Errorf("got %d published chunks, want %d", got, numChunks)
	}
}

func TestUpdate_WithholdsSubtreeIfHasherLacksTokenIDs(t *testing.T) {
	hasher := func([]byte, routers.PackedTokens) ([]uint64, []byte) { return []uint64{1}, []byte{1} }
	tree := NewLazy(16, hasher, func(id routers.ChunkID) (routers.PackedTokens, bool) {
		if id.Hash == "2" {
			return routers.PackedTokens{}, false
		}
		return zeroTokens(16), true
	})
	v := NewView("s", allTiers, false)
	tree.Open(v)
	parent := ""
	for _, hash := range []string{"1", "2", "3"} {
		tree.Update([]routers.Chunk{{ChunkID: routers.ChunkID{Model: "m", Hash: hash}, Parent: parent, NumTokens: 16,
			Copies: []routers.Copy{{Server: "s", Tiers: routers.CPU}}}})
		parent = hash
	}
	if got := v.Published(); got != 1 {
		t.Errorf("got %d published chunks, want only the first", got)
	}
}

// numObjects counts what the tree must release by itself, because the garbage collector cannot.
func numObjects(t *Tree) int {
	return t.nodes.Len() + len(t.extras) + len(t.namespaces.ids) + len(t.copySets.sets.ids)
}

// A closed view still yields its removals after the nodes of its chunks have been reused. The hashes are longer than a
// node's key, as they are with tags.
func TestClose_KeepsRemovalsWhenNodesAreReused(t *testing.T) {
	tree, v := NewLazy(16, nil, nil), NewView("s", allTiers, false)
	tree.Open(v)
	hash := func(i int) string { return fmt.Sprintf("%032d tags %d", i, i%2) }
	update := func(i int, tiers routers.Tiers) {
		c := routers.Chunk{ChunkID: routers.ChunkID{Model: fmt.Sprint("m", i/10), Hash: hash(i)}, NumTokens: 256,
			Copies: []routers.Copy{{Server: "s", Tiers: tiers}}}
		if i%10 > 0 {
			c.Parent = hash(i - 1)
		}
		tree.Update([]routers.Chunk{c})
	}
	for i := range 10 {
		update(i, routers.CPU)
	}
	if items, _ := v.Read(0, false, 1<<20, nil); len(items) != 10 || items[9].Parent != hash(8) {
		t.Fatalf("got %+v, want a prompt of 10 chunks", items)
	}
	update(9, 0)
	tree.Close(v)
	for i := range 10 {
		update(i, 0)
	}
	if numObjects(tree) != 0 {
		t.Errorf("the closed view keeps %d objects alive", numObjects(tree))
	}
	for i := 10; i < 20; i++ {
		update(i, routers.CPU)
	}
	items, _ := v.Read(0, true, 1<<20, nil)
	for i, item := range items {
		if item.Model != "m0" || item.Hash != hash(i) || item.Blocks != 16 || item.First == 0 || item.Stored != 0 {
			t.Errorf("got %+v, want the removal of chunk %d", item, i)
		}
	}
	if len(items) != 10 {
		t.Errorf("got %d removals, want 10", len(items))
	}
}
