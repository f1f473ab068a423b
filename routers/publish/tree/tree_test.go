package tree

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/kvctrl/kvctrl/routers"
)

const all = routers.CPU | routers.Disk

// router is a simple index, as llm-d and Dynamo have it: it drops blocks whose parent it does not
// know. For a view with best, it counts how often each is stored.
type router struct {
	t      *testing.T
	blocks map[string]*[2]int // in CPU and on Disk
	at     uint64
	again  bool
	counts bool
}

func newRouter(t *testing.T) *router {
	return &router{t: t, blocks: map[string]*[2]int{}, again: true}
}

// follow reads some of a view, and reports whether that was all.
func (r *router) follow(v *View, most int) bool {
	items, to := v.Read(r.at, r.again, most, nil)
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
	r.at, r.again = to, to != v.End()
	return !r.again
}

func (r *router) store(i Item) {
	if i.Parent != "" && r.blocks[i.Parent] == nil {
		r.t.Fatalf("%q comes before its parent %q", i.Hash, i.Parent)
	}
	b := r.blocks[i.Hash]
	if b == nil {
		b = new([2]int)
		r.blocks[i.Hash] = b
	}
	for tier := range b {
		if i.Stored&(routers.CPU<<tier) != 0 {
			if b[tier]++; b[tier] > 1 && r.counts {
				r.t.Fatalf("%q is stored twice in a tier", i.Hash)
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

func (r *router) knows() map[string]routers.Tiers {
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

// fleet is the naive model: where each chunk is.
type fleet struct {
	parents map[string]string
	places  map[string]map[string]routers.Tiers
}

// newFleet returns a fleet with some prompts that share beginnings.
func newFleet(r *rand.Rand, chunks int) *fleet {
	f := &fleet{parents: map[string]string{}, places: map[string]map[string]routers.Tiers{}}
	for i := range chunks {
		parent := ""
		if i > 2 && r.IntN(8) > 0 {
			parent = "c" + strconv.Itoa(r.IntN(i))
		}
		hash := "c" + strconv.Itoa(i)
		f.parents[hash], f.places[hash] = parent, map[string]routers.Tiers{}
	}
	return f
}

func (f *fleet) chunk(hash string) routers.Chunk {
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: hash}, Parent: f.parents[hash], Text: text(32)}
	for server, tiers := range f.places[hash] {
		c.Copies = append(c.Copies, routers.Copy{Server: server, Tiers: tiers})
	}
	return c
}

func text(tokens int) routers.Text { return routers.Text{Packed: make([]byte, tokens), Width: 1} }

// tiersOn returns the tiers from which an engine that spans the servers can load a chunk.
func (f *fleet) tiersOn(servers []string, hash string) routers.Tiers {
	inCPU, onDisk := 0, 0
	for _, server := range servers {
		tiers := f.places[hash][server]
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
	return all
}

// visible returns the chunks whose entire prefix is on all of the servers.
func (f *fleet) visible(servers []string, tiers routers.Tiers) map[string]routers.Tiers {
	seen := map[string]routers.Tiers{}
	for hash := range f.places {
		whole := true
		for at := hash; at != "" && whole; at = f.parents[at] {
			whole = f.tiersOn(servers, at)&tiers != 0
		}
		if whole {
			seen[hash] = f.tiersOn(servers, hash) & tiers
		}
	}
	return seen
}

// TestView_Model checks that after any changes, a router that reads in whatever steps knows
// exactly the chunks whose whole prefix lies at its server, and never hears of one before its
// parent.
func TestView_Model(t *testing.T) {
	for seed := range uint64(300) {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 14))
			f := newFleet(r, 3+r.IntN(40))
			hashes := slices.Sorted(maps.Keys(f.parents))
			servers := []string{"a", "b", "c"}
			tree := New(16, nil)
			views := []*View{
				NewView("a", all, true), NewView("a", routers.Disk, false), NewMultiNodeView(servers, all, true),
				NewView("b", all, false), NewMultiNodeView(servers[1:], all, false), // These two open later.
			}
			tree.Open(views[:3]...)
			readers := make([]*router, 2*len(views))
			for i := range readers {
				readers[i] = newRouter(t)
				readers[i].counts = views[i%len(views)].best
			}
			for step := range 400 {
				hash := hashes[r.IntN(len(hashes))]
				if tiers := routers.Tiers(r.IntN(4)) << 1; tiers == 0 {
					delete(f.places[hash], servers[r.IntN(len(servers))])
				} else {
					f.places[hash][servers[r.IntN(len(servers))]] = tiers
				}
				if r.IntN(50) == 0 {
					clear(f.places[hash])
				}
				tree.Tell([]routers.Chunk{f.chunk(hash)})
				if step == 200 {
					tree.Open(views[3:]...)
				}
				if i := r.IntN(len(readers)); r.IntN(3) == 0 {
					readers[i].follow(views[i%len(views)], 1+r.IntN(500))
				}
				if i := r.IntN(len(readers)); r.IntN(50) == 0 { // a new connection, or a new leader
					readers[i].at, readers[i].again = 0, true
				}
			}
			for i, reader := range readers {
				v := views[i%len(views)]
				for !reader.follow(v, 100) {
				}
				want, got := f.visible(v.names, v.tiers), reader.knows()
				for hash, tiers := range want {
					if v.best && tiers == all {
						want[hash] = routers.CPU
					}
				}
				if !maps.Equal(got, want) || v.Told() != len(want) {
					t.Errorf("reader %d knows %v, want %v; the view counts %d", i, got, want, v.Told())
				}
			}
			for _, v := range views {
				tree.Close(v)
			}
			for i, reader := range readers {
				reader.at, reader.again = 0, true
				for !reader.follow(views[i%len(views)], 100) {
				}
				if got := reader.knows(); len(got) > 0 {
					t.Errorf("reader %d still knows %v after the view was closed", i, got)
				}
			}
			for _, hash := range hashes {
				clear(f.places[hash])
				tree.Tell([]routers.Chunk{f.chunk(hash)})
			}
			if len(tree.spaces)+len(tree.servers)+tree.known != 0 {
				t.Errorf("an empty tree keeps %d spaces, %d servers and %d chunks", len(tree.spaces),
					len(tree.servers), tree.known)
			}
		})
	}
}

// TestTree_Counts names why chunks are not told.
func TestTree_Counts(t *testing.T) {
	tree := New(16, nil)
	tree.Open(NewView("a", routers.CPU, false))
	at := func(server string, tiers routers.Tiers) []routers.Copy {
		return []routers.Copy{{Server: server, Tiers: tiers}}
	}
	id := func(hash string) routers.ChunkID { return routers.ChunkID{Model: "m", Hash: hash} }
	tree.Tell([]routers.Chunk{
		{ChunkID: id("1"), Text: text(32), Copies: at("a", all)},
		{ChunkID: id("2"), Text: text(32), Parent: "1", Copies: at("a", routers.CPU)},
		{ChunkID: id("4"), Text: text(32), Parent: "3", Copies: at("a", routers.CPU)},
		{ChunkID: id("5"), Text: text(32), Copies: at("b", routers.CPU)},
		{ChunkID: id("6"), Text: text(33), Copies: at("a", routers.CPU)},
	})
	if got, want := tree.Counts(), (Counts{Chunks: 5, Odd: 1, Told: 2, Broken: 2, Alone: 1}); got != want {
		t.Errorf("%+v, want %+v", got, want)
	}
}

// TestAge checks that what is gone is forgotten after a while, and that readers can know it.
func TestAge(t *testing.T) {
	tree := New(16, nil)
	v := NewView("a", all, false)
	tree.Open(v)
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "1"}, Text: text(32),
		Copies: []routers.Copy{{Server: "a", Tiers: all}}}
	tree.Tell([]routers.Chunk{c})
	c.Copies = nil
	tree.Tell([]routers.Chunk{c})
	for range keepAges {
		tree.Age()
	}
	if items, _ := v.Read(0, true, 100, nil); len(items) != 1 || items[0].First != all || items[0].Stored != 0 {
		t.Errorf("after some time: %+v", items)
	}
	tree.Age()
	if items, _ := v.Read(0, true, 100, nil); len(items) != 0 || v.Lost() != v.End() {
		t.Errorf("at the end: %+v", items)
	}
}

func BenchmarkTell(b *testing.B) {
	for _, size := range []int{100_000, 1_000_000} {
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			tree := New(16, nil)
			v := NewView("a", all, false)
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
				tree.Tell([]routers.Chunk{c})
			}
			var items []Item
			position := v.End()
			i := 0
			for b.Loop() { // one chunk comes and one goes, oldest prompt first but its end before its beginning
				c, old := chunk(size+i), chunk(i/32*32+31-i%32)
				c.Copies = at
				tree.Tell([]routers.Chunk{c, old})
				if i++; i%20 == 0 {
					items, position = v.Read(position, false, 1<<20, items[:0])
				}
			}
			b.ReportMetric(float64(tree.known), "chunks")
		})
	}
}

var packed = make([]byte, 512)

// TestTell_NewText: the tree has the text that the source has now, and keeps no other memory.
func TestTell_NewText(t *testing.T) {
	tr := New(16, nil)
	c := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "a"}, Text: text(16),
		Copies: []routers.Copy{{Server: "s", Tiers: all}}}
	tr.Tell([]routers.Chunk{c})
	c.Text = text(16)
	tr.Tell([]routers.Chunk{c})
	if kept := tr.spaces[[2]string{"m", ""}].chunks["a"].text; &kept.Packed[0] != &c.Text.Packed[0] {
		t.Error("the old text is kept")
	}
}

// TestTell_ManyChanges: only the oldest of too many changes are forgotten.
func TestTell_ManyChanges(t *testing.T) {
	tr, v, r := New(16, nil), NewView("s", all, false), newRouter(t)
	tr.most = 1000
	tr.Open(v)
	tell := func(hash string, tiers routers.Tiers) {
		tr.Tell([]routers.Chunk{{ChunkID: routers.ChunkID{Model: "m", Hash: hash}, Text: text(16),
			Copies: []routers.Copy{{Server: "s", Tiers: tiers}}}})
	}
	tell("a", all)
	for i := range tr.most {
		tell("b", routers.CPU<<(i%2))
	}
	r.follow(v, 1<<20)
	tell("a", 0)
	tell("b", 0)
	r.follow(v, 1<<20)
	if known := r.knows(); len(known) > 0 || tr.changes > tr.most {
		t.Errorf("the router knows %v after %d changes", known, tr.changes)
	}
}

// TestRead_Removals: what is taken back has a size, too.
func TestRead_Removals(t *testing.T) {
	tr, v := New(16, nil), NewView("s", all, false)
	tr.Open(v)
	tell := func(copies ...routers.Copy) {
		for i := range 1000 {
			tr.Tell([]routers.Chunk{{ChunkID: routers.ChunkID{Model: "m", Hash: strconv.Itoa(i)}, Text: text(256),
				Copies: copies}})
		}
	}
	tell(routers.Copy{Server: "s", Tiers: all})
	at := v.End()
	tell()
	if items, _ := v.Read(at, false, 1600, nil); len(items) != 100 {
		t.Errorf("%d chunks of 16 blocks in a batch of 1600 tokens", len(items))
	}
}
