package tree

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

const allTiers = routers.CPU | routers.Disk

// Names for arguments.
const (
	testBlockSize       = 16          // New: the tokens in a block
	bestTier, everyTier = true, false // NewView: which of a chunk's tiers are published
	withResync, inSync  = true, false // Read: whether the reader may be in any state
	noTokenLimit        = 1 << 20     // Read: more tokens than any test stores
)

// cpuAndDisk lists the tiers of allTiers.
var cpuAndDisk = []routers.Tiers{routers.CPU, routers.Disk}

// fakeRouter is a minimal index that fails the test if a chunk arrives before its parent.
type fakeRouter struct {
	t                *testing.T
	blocks           map[string]routers.Tiers // by chunk hash
	position         uint64                   // position in the view after the last read
	resync           bool                     // true until a read has reached the end of the view
	countsReferences bool                     // like llm-d; a second store without a removal fails the test
}

func newFakeRouter(t *testing.T) *fakeRouter {
	return &fakeRouter{t: t, blocks: map[string]routers.Tiers{}, resync: true}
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
	if _, known := r.blocks[item.Parent]; item.Parent != "" && !known {
		r.t.Fatalf("got chunk %q before its parent %q", item.Hash, item.Parent)
	}
	stored := item.Stored & allTiers
	if r.countsReferences && r.blocks[item.Hash]&stored != 0 {
		r.t.Fatalf("got chunk %q twice in one tier without a removal", item.Hash)
	}
	r.blocks[item.Hash] |= stored
}

func (r *fakeRouter) remove(hash string, tiers routers.Tiers) {
	r.blocks[hash] &^= tiers
	if r.blocks[hash] == 0 {
		delete(r.blocks, hash)
	}
}

// readToEnd reads a view in small batches until it has reached the end.
func (r *fakeRouter) readToEnd(v *View) {
	for !r.read(v, 100) {
	}
}

// reconnect makes the router read from the start, as after a new connection or a change of the leader.
func (r *fakeRouter) reconnect() {
	r.position = 0
	r.resync = true
}

// contents returns the tiers in which the router believes each chunk to be, by chunk hash.
func (r *fakeRouter) contents() map[string]routers.Tiers { return r.blocks }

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
	c := routers.Chunk{Model: "m", Hash: hash, Parent: f.parents[hash],
		Tokens: zeroTokens(32)}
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
			run := newRandomRun(t, seed)
			for step := range 400 {
				run.changeChunk()
				if step == 200 {
					run.tree.Open(run.views[numEarlyViews:]...)
				}
				run.advanceReaders()
			}
			run.checkReadersConverge(t)
			run.checkCloseRemovesEverything(t)
		})
	}
}

// randomRun is a tree that receives random updates, and its readers.
type randomRun struct {
	random          *rand.Rand
	model           *fleetModel
	hashes, servers []string
	tree            *Tree
	views           []*View
	readers         []viewReader // two for each view
}

type viewReader struct {
	*fakeRouter
	view *View
}

// numEarlyViews is the number of a randomRun's views that are open from the start.
const numEarlyViews = 3

func newRandomRun(t *testing.T, seed uint64) *randomRun {
	r := &randomRun{random: rand.New(rand.NewPCG(seed, 14)), servers: []string{"a", "b", "c"}}
	r.model = newFleetModel(r.random, 3+r.random.IntN(40))
	r.hashes = slices.Sorted(maps.Keys(r.model.parents))
	r.tree = New(testBlockSize, nil)
	r.views = []*View{
		NewView("a", allTiers, bestTier),
		NewView("a", routers.Disk, everyTier),
		NewMultiNodeView(r.servers, allTiers, bestTier),
		NewView("b", allTiers, everyTier),
		NewMultiNodeView(r.servers[1:], allTiers, everyTier),
	}
	r.tree.Open(r.views[:numEarlyViews]...)
	for _, v := range slices.Repeat(r.views, 2) {
		router := newFakeRouter(t)
		router.countsReferences = v.bestTierOnly
		r.readers = append(r.readers, viewReader{fakeRouter: router, view: v})
	}
	return r
}

// changeChunk changes the copy of one chunk on one server. Occasionally, it removes all copies of the chunk.
func (r *randomRun) changeChunk() {
	hash := r.hashes[r.random.IntN(len(r.hashes))]
	choices := []routers.Tiers{0, routers.CPU, routers.Disk, allTiers}
	tiers := choices[r.random.IntN(len(choices))]
	server := r.servers[r.random.IntN(len(r.servers))]
	if tiers == 0 {
		delete(r.model.copies[hash], server)
	} else {
		r.model.copies[hash][server] = tiers
	}
	if r.random.IntN(50) == 0 {
		clear(r.model.copies[hash])
	}
	r.tree.Update([]routers.Chunk{r.model.chunk(hash)})
}

// advanceReaders may let one reader read a batch, and may make one reconnect.
func (r *randomRun) advanceReaders() {
	if reader := r.readers[r.random.IntN(len(r.readers))]; r.random.IntN(3) == 0 {
		reader.read(reader.view, 1+r.random.IntN(500))
	}
	if reader := r.readers[r.random.IntN(len(r.readers))]; r.random.IntN(50) == 0 {
		reader.reconnect()
	}
}

// checkReadersConverge lets each reader catch up, and compares it with the reference model.
func (r *randomRun) checkReadersConverge(t *testing.T) {
	t.Helper()
	for i, reader := range r.readers {
		v := reader.view
		reader.readToEnd(v)
		want := r.model.visible(v.servers, v.tiers)
		for hash, tiers := range want {
			if v.bestTierOnly && tiers == allTiers {
				want[hash] = routers.CPU
			}
		}
		if got := reader.contents(); !maps.Equal(got, want) || v.Published() != len(want) {
			t.Errorf("reader %d: got %v, want %v; the view reports %d chunks", i, got, want, v.Published())
		}
	}
}

// checkCloseRemovesEverything checks that closing the views empties the readers, and that removing all copies then
// empties the tree.
func (r *randomRun) checkCloseRemovesEverything(t *testing.T) {
	t.Helper()
	for _, v := range r.views {
		r.tree.Close(v)
	}
	for i, reader := range r.readers {
		reader.reconnect()
		reader.readToEnd(reader.view)
		if got := reader.contents(); len(got) > 0 {
			t.Errorf("reader %d: got %v after the view was closed, want nothing", i, got)
		}
	}
	for _, hash := range r.hashes {
		clear(r.model.copies[hash])
		r.tree.Update([]routers.Chunk{r.model.chunk(hash)})
	}
	if numObjects(r.tree)+len(r.tree.servers)+r.tree.numChunks != 0 {
		t.Errorf("got %d objects, %d servers and %d chunks, want an empty tree", numObjects(r.tree),
			len(r.tree.servers), r.tree.numChunks)
	}
}

func TestStats_ClassifiesUnpublishedCopies(t *testing.T) {
	tree := New(testBlockSize, nil)
	tree.Open(NewView("a", routers.CPU, everyTier))
	copyOn := func(server string, tiers routers.Tiers) []routers.Copy {
		return []routers.Copy{{Server: server, Tiers: tiers}}
	}
	id := func(hash string) routers.ChunkID { return routers.ChunkID{Model: "m", Hash: hash} }
	tree.Update([]routers.Chunk{
		{ChunkID: id("1"), Tokens: zeroTokens(32), Copies: copyOn("a", allTiers)},
		{ChunkID: id("2"), Tokens: zeroTokens(32), Parent: "1", Copies: copyOn("a", routers.CPU)},
		{ChunkID: id("4"), Tokens: zeroTokens(32), Parent: "3", Copies: copyOn("a", routers.CPU)},
		{ChunkID: id("5"), Tokens: zeroTokens(32), Copies: copyOn("b", routers.CPU)},
		{ChunkID: id("6"), Tokens: zeroTokens(33), Copies: copyOn("a", routers.CPU)},
	})
	if got, want := tree.Stats(), (Stats{Chunks: 5, Odd: 1, Told: 2, Broken: 2, Alone: 1}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestAdvanceEpoch_DiscardsOldRemovalsAndReportsTheLoss(t *testing.T) {
	tree := New(testBlockSize, nil)
	v := NewView("a", allTiers, everyTier)
	tree.Open(v)
	tree.epoch -= 2 // The counter wraps around while the removal is retained.
	c := routers.Chunk{Model: "m", Hash: "1", Tokens: zeroTokens(32),
		Copies: []routers.Copy{{Server: "a", Tiers: allTiers}}}
	tree.Update([]routers.Chunk{c})
	c.Copies = nil
	tree.Update([]routers.Chunk{c})
	for range retainedEpochs {
		tree.AdvanceEpoch()
	}
	items, _ := v.Read(0, withResync, 100, nil)
	if len(items) != 1 || items[0].First != allTiers || items[0].Stored != 0 {
		t.Errorf("got %+v before expiry, want one removal", items)
	}
	tree.AdvanceEpoch()
	items, _ = v.Read(0, withResync, 100, nil)
	if len(items) != 0 || v.TruncatedAt() != v.End() {
		t.Errorf("got %+v after expiry, want no items and TruncatedAt equal to End", items)
	}
}

func BenchmarkUpdate(b *testing.B) {
	for _, size := range []int{100_000, 1_000_000} {
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			tree := New(testBlockSize, nil)
			v := NewView("a", allTiers, everyTier)
			tree.Open(v)
			chunk := func(i int) routers.Chunk { // prompts of 32 chunks
				c := routers.Chunk{Model: "m", Hash: strconv.Itoa(i),
					Tokens: routers.PackedTokens{Packed: benchmarkTokens, Width: 2}}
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
					items, position = v.Read(position, inSync, noTokenLimit, items[:0])
				}
			}
			b.ReportMetric(float64(tree.numChunks), "chunks")
		})
	}
}

// benchmarkTokens holds 256 token IDs of two bytes each.
var benchmarkTokens = make([]byte, 512)

func TestUpdate_ReplacesRetainedTokenIDs(t *testing.T) {
	tree := New(testBlockSize, nil)
	c := routers.Chunk{Model: "m", Hash: "a", Tokens: zeroTokens(16),
		Copies: []routers.Copy{{Server: "s", Tiers: allTiers}}}
	tree.Update([]routers.Chunk{c})
	c.Tokens = zeroTokens(16)
	tree.Update([]routers.Chunk{c})
	if kept := tree.extra(tree.find(c.ChunkID)).tokens; &kept.Packed[0] != &c.Tokens.Packed[0] {
		t.Error("got the token IDs of the first update, want those of the second")
	}
}

func TestUpdate_DiscardsOnlyOldestChangesAtTheLimit(t *testing.T) {
	tree := New(testBlockSize, nil)
	v := NewView("s", allTiers, everyTier)
	r := newFakeRouter(t)
	tree.maxChanges = 1000
	tree.Open(v)
	update := func(hash string, tiers routers.Tiers) {
		tree.Update([]routers.Chunk{{Model: "m", Hash: hash, Tokens: zeroTokens(16),
			Copies: []routers.Copy{{Server: "s", Tiers: tiers}}}})
	}
	update("a", allTiers)
	for i := range tree.maxChanges {
		update("b", cpuAndDisk[i%2])
	}
	r.read(v, noTokenLimit)
	update("a", 0)
	update("b", 0)
	r.read(v, noTokenLimit)
	if known := r.contents(); len(known) > 0 || tree.numChanges > tree.maxChanges {
		t.Errorf("got chunks %v and %d changes, want no chunks and at most %d", known, tree.numChanges, tree.maxChanges)
	}
}

func TestUpdate_DiscardsOldChangesOfBusyViewsBeforeNewOnesOfOthers(t *testing.T) {
	tree := New(testBlockSize, nil)
	quiet := NewView("quiet", allTiers, everyTier)
	r := newFakeRouter(t)
	tree.maxChanges = 1000
	tree.Open(quiet)
	tree.Open(NewView("busy", allTiers, everyTier))
	update := func(server string, hash int, tiers routers.Tiers) {
		tree.Update([]routers.Chunk{{Model: "m", Hash: strconv.Itoa(hash),
			Tokens: zeroTokens(16), Copies: []routers.Copy{{Server: server, Tiers: tiers}}}})
	}
	for i := range 100 {
		update("quiet", i, allTiers)
	}
	r.read(quiet, noTokenLimit)
	for i := range tree.maxChanges - 50 {
		update("busy", -1, cpuAndDisk[i%2])
	}
	tree.AdvanceEpoch()
	for i := range 100 {
		update("quiet", i, 0)
	}
	r.read(quiet, noTokenLimit)
	if known := len(r.contents()); known > 0 || tree.numChanges > tree.maxChanges {
		t.Errorf("got %d chunks and %d changes, want none and at most %d", known, tree.numChanges, tree.maxChanges)
	}
}

func TestRead_RemovalsCountTowardBatchSize(t *testing.T) {
	tree := New(testBlockSize, nil)
	v := NewView("s", allTiers, everyTier)
	tree.Open(v)
	update := func(copies ...routers.Copy) {
		for i := range 1000 {
			tree.Update([]routers.Chunk{{Model: "m", Hash: strconv.Itoa(i),
				Tokens: zeroTokens(256), Copies: copies}})
		}
	}
	update(routers.Copy{Server: "s", Tiers: allTiers})
	position := v.End()
	update()
	if items, _ := v.Read(position, inSync, 1600, nil); len(items) != 100 {
		t.Errorf("got %d removals of 16 blocks in a batch of size 1600, want 100", len(items))
	}
}

// The publisher's share of the memory budget depends on this bound. It includes the 32-byte hash.
func TestUpdate_UsesBoundedMemoryPerChunk(t *testing.T) {
	const numChunks, maxBytesPerChunk = 30_000, 115 // A larger tree would move its nodes off the heap.
	before := testutil.LiveHeap()
	tree := NewLazy(testBlockSize, nil, nil)
	v := NewView("s", allTiers, everyTier)
	tree.Open(v)
	for i := range numChunks {
		c := routers.Chunk{Model: "m", Hash: fmt.Sprintf("%032d", i), NumTokens: 256,
			Copies: []routers.Copy{{Server: "s", Tiers: routers.CPU}}}
		if i%32 > 0 {
			c.Parent = fmt.Sprintf("%032d", i-1)
		}
		tree.Update([]routers.Chunk{c})
	}
	if got := (testutil.LiveHeap() - before) / numChunks; got > maxBytesPerChunk {
		t.Errorf("got %d bytes per chunk, want at most %d", got, maxBytesPerChunk)
	}
	if got := v.Published(); got != numChunks {
		t.Errorf("got %d published chunks, want %d", got, numChunks)
	}
}

func TestUpdate_WithholdsSubtreeIfHasherLacksTokenIDs(t *testing.T) {
	hasher := func([]byte, routers.PackedTokens) ([]uint64, []byte) { return []uint64{1}, []byte{1} }
	tree := NewLazy(testBlockSize, hasher, func(id routers.ChunkID) (routers.PackedTokens, bool) {
		if id.Hash == "2" {
			return routers.PackedTokens{}, false
		}
		return zeroTokens(16), true
	})
	v := NewView("s", allTiers, everyTier)
	tree.Open(v)
	parent := ""
	for _, hash := range []string{"1", "2", "3"} {
		tree.Update([]routers.Chunk{{Model: "m", Hash: hash, Parent: parent, NumTokens: 16,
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
	tree := NewLazy(testBlockSize, nil, nil)
	v := NewView("s", allTiers, everyTier)
	tree.Open(v)
	hash := func(i int) string { return fmt.Sprintf("%032d tags %d", i, i%2) }
	update := func(i int, tiers routers.Tiers) {
		c := routers.Chunk{Model: fmt.Sprint("m", i/10), Hash: hash(i), NumTokens: 256,
			Copies: []routers.Copy{{Server: "s", Tiers: tiers}}}
		if i%10 > 0 {
			c.Parent = hash(i - 1)
		}
		tree.Update([]routers.Chunk{c})
	}
	for i := range 10 {
		update(i, routers.CPU)
	}
	if items, _ := v.Read(0, inSync, noTokenLimit, nil); len(items) != 10 || items[9].Parent != hash(8) {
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
	items, _ := v.Read(0, withResync, noTokenLimit, nil)
	for i, item := range items {
		if item.Model != "m0" || item.Hash != hash(i) || item.Blocks != 16 || item.First == 0 || item.Stored != 0 {
			t.Errorf("got %+v, want the removal of chunk %d", item, i)
		}
	}
	if len(items) != 10 {
		t.Errorf("got %d removals, want 10", len(items))
	}
}
