package feed

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/routers"
)

// ear remembers what it was told last of each chunk.
type ear struct {
	mu     sync.Mutex
	chunks map[routers.ChunkID]routers.Chunk
	faults []string
}

func (e *ear) tell(all []routers.Chunk) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, c := range all {
		_, known := e.chunks[c.ChunkID]
		switch {
		case len(c.Copies) > 0:
			c.Copies = slices.Clone(c.Copies)
			e.chunks[c.ChunkID] = c
		case !known:
			e.faults = append(e.faults, fmt.Sprintf("%x is gone, and was never there", c.Hash))
		default:
			delete(e.chunks, c.ChunkID)
		}
	}
}

// without returns what it was told last, without the chunks that are cut off from the beginning of
// their prompt: routers cannot use them.
func (e *ear) without(cut func(hash string) bool) map[routers.ChunkID]routers.Chunk {
	e.mu.Lock()
	defer e.mu.Unlock()
	out := maps.Clone(e.chunks)
	maps.DeleteFunc(out, func(id routers.ChunkID, _ routers.Chunk) bool { return cut(id.Hash) })
	return out
}

// follow follows the fleet until the test ends.
func (f *fleet) follow(feed *Feed) *ear {
	e := &ear{chunks: map[routers.ChunkID]routers.Chunk{}}
	ctx, stop := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- feed.Follow(ctx, e.tell) }()
	f.Cleanup(func() {
		stop()
		if err := <-ended; err != nil {
			f.Error(err)
		}
		for _, fault := range e.faults {
			f.Error(fault)
		}
	})
	return e
}

// patience is for a machine that does much else; tests that pass never use it up.
const patience = time.Minute

// settle waits until the ear has heard what the state says.
func (f *fleet) settle(e *ear, after string) {
	f.Helper()
	want, cut := f.naive()
	var got map[routers.ChunkID]routers.Chunk
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		if got = e.without(cut); len(got) == len(want) && (len(got) == 0 || reflect.DeepEqual(got, want)) {
			return
		}
	}
	for id := range want {
		if !reflect.DeepEqual(got[id], want[id]) {
			f.Errorf("%q %q %x: %+v, want %+v", id.Model, id.Salt, id.Hash[:4], got[id].Copies, want[id].Copies)
		}
	}
	for id, c := range got {
		if _, ok := want[id]; !ok {
			f.Errorf("%q %q %x: %+v, want nothing", id.Model, id.Salt, id.Hash[:4], c.Copies)
		}
	}
	f.Fatalf("after %s; members %+v", after, f.Members())
}

// TestFollow_Order: a chunk comes after its parent, in whichever order they were stored.
func TestFollow_Order(t *testing.T) {
	f := newFleet(t, size)
	f.register("a")
	for _, from := range []int{3, 1, 0} {
		f.report(place{server: "a", model: "m"}, directory.Store, prompt(1, 6), from)
	}
	ctx, stop := context.WithCancel(t.Context())
	told := map[string]bool{"": true}
	if err := f.feed().Follow(ctx, func(all []routers.Chunk) {
		for _, c := range all {
			if !told[c.Parent] {
				t.Errorf("%x comes before its parent %x", c.Hash, c.Parent)
			}
			told[c.Hash] = true
		}
		if len(told) == 7 {
			stop()
		}
	}); err != nil {
		t.Error(err)
	}
}

func TestFollow(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b", "c")
	a := place{server: "a", model: "m"}
	f.store(a, prompt(1, 5))
	e := f.follow(f.feed())
	f.settle(e, "5 chunks")
	if len(e.chunks) != 5 {
		t.Fatalf("%d chunks", len(e.chunks))
	}
	if err := f.feed().Follow(t.Context(), e.tell); err != ErrFollowed {
		t.Errorf("a second one: %v", err)
	}
	steps := []struct {
		what string
		do   func()
	}{
		{"a store", func() { f.store(place{server: "b", model: "m", l2: "fs"}, prompt(1, 3)) }},
		{"a shared pool", func() { f.store(place{server: "b", model: "m", l2: "s3", shared: true}, prompt(2, 3)) }},
		{"another one that mounts it", func() {
			f.store(place{server: "c", model: "m", l2: "s3", shared: true}, prompt(3, 1))
		}},
		{"all of them", func() { f.store(place{server: "a", model: "m", l2: "s3", shared: true}, prompt(3, 1)) }},
		{"a newcomer that does not", func() {
			f.register("d")
			f.store(place{server: "d", model: "m", l2: "fs"}, prompt(4, 1))
		}},
		{"a delete", func() { f.delete(a, prompt(1, 2)) }},
		{"a snapshot", f.reload},
		{"another group", func() { f.store(place{server: "a", model: "m", group: 1}, prompt(1, 5)) }},
		{"it goes", func() { f.delete(place{server: "a", model: "m", group: 1}, prompt(1, 5)) }},
		{"a departure", func() { f.Deregister("a", 0, 1) }},
		{"a generation of texts", func() { f.Turn(1) }},
		{"another one", func() { f.Turn(2) }},
	}
	for _, s := range steps {
		s.do()
		f.Applied()
		f.settle(e, s.what)
	}
	if len(e.chunks) != 0 {
		t.Errorf("without texts: %+v", e.chunks)
	}
}

// TestFollow_Model makes random changes, and compares what was told last with what the state says.
func TestFollow_Model(t *testing.T) {
	for seed := range uint64(40) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			p := &play{fleet: newFleet(t, size), Rand: rand.New(rand.NewPCG(seed, 1)), incarnations: map[string]int64{},
				learns: seed%2 == 0, groups: int(seed % 3)}
			p.feed = p.fleet.feed()
			e := p.follow(p.feed)
			for range 12 {
				var last string
				for range 1 + p.IntN(12) {
					last = p.step()
					p.Applied()
				}
				p.settle(e, last)
			}
		})
	}
}

// play makes random changes.
type play struct {
	*fleet
	*rand.Rand
	feed         *Feed
	incarnations map[string]int64
	generation   uint64
	repairs      uint64
	learns       bool // from engines, too
	groups       int  // that some models have besides the first
}

func pick[T any](p *play, all ...T) T { return all[p.IntN(len(all))] }

func (p *play) step() string {
	server := pick(p, "a", "b", "c", "d")
	switch n := p.IntN(40); {
	case n < 8:
		p.register(server)
		return "register " + server
	case n == 8:
		p.Deregister(server, 0, 1)
		return "deregister " + server
	case n == 9:
		if s, ok := p.Server(server); ok {
			p.Expire([]uint64{s.Lease}, nil, 1)
		}
		return "expire " + server
	case n == 10:
		p.Expire(nil, p.Speakers(), 1)
		return "silence"
	case n == 11:
		p.incarnations[server]++
		p.seqs[server] = 0
		return "restart " + server
	case n == 12:
		p.generation++
		p.Turn(p.generation)
		return "turn"
	case n == 13:
		p.reload()
		return "reload"
	case n == 14:
		return p.repair()
	case n == 15 && p.learns:
		p.teach(p.feed, p.prompt())
		return "an engine"
	}
	b := p.batch(server)
	if v := p.Apply(&b); v != directory.Applied && v != directory.Stale && v != directory.Learned {
		p.Fatalf("verdict %d on %+v", v, b)
	}
	return fmt.Sprintf("%+v", b)
}

// prompt returns one of those that begin alike.
func (p *play) prompt() []uint32 {
	return append(prompt(0, 2), prompt(uint32(p.IntN(3)), 1+p.IntN(5))...)
}

// batch returns a store or a delete of chunks.
func (p *play) batch(server string) directory.Batch {
	ids := p.prompt()
	hashes := p.hasher.Hashes(nil, ids)
	from := p.IntN(len(hashes) / 32)
	world := 1 + p.IntN(2)*p.IntN(2)
	part := chunks.World(chunks.Family{Model: pick(p, "m", "m", "n"), Salt: pick(p, "", "", "s"),
		Group: int64(p.IntN(2) * p.IntN(p.groups+1)), Width: 32}, world)[0]
	if p.IntN(4) == 0 {
		part.All = 1
	}
	p.seqs[server]++
	b := directory.Batch{
		Holder: chunks.Holder{Instance: server, Incarnation: p.incarnations[server], Tier: chunks.L1, Backend: "dram"},
		Seq:    p.seqs[server],
		Type:   pick(p, directory.Store, directory.Store, directory.Delete), Sent: 2,
		Families: []chunks.Family{part.Family},
		Runs:     []chunks.Run{{Ranks: part.All, Size: 1, Hashes: hashes[from*32:]}},
	}
	if p.IntN(2) == 0 {
		b.Tier, b.Backend = chunks.L2, pick(p, "fs", "s3")
		b.Shared = b.Backend == "s3"
	}
	if b.Type == directory.Store {
		for i := from; i < len(hashes)/32 && p.IntN(8) > 0; i++ {
			b.Contents = append(b.Contents, directory.Content{Hash: hashes[i*32 : i*32+32], Offset: int64(i * size),
				Tokens: ids[i*size : (i+1)*size]})
		}
		if p.IntN(4) == 0 { // they may also come in any order, and alone
			p.Shuffle(len(b.Contents), func(i, j int) { b.Contents[i], b.Contents[j] = b.Contents[j], b.Contents[i] })
			alone := directory.Batch{Holder: b.Holder, Type: b.Type, Contents: b.Contents}
			b.Contents = nil
			p.Apply(&b)
			p.Applied()
			return alone
		}
	}
	return b
}

// repair adds or removes chunks as a listing of the pool says.
func (p *play) repair() string {
	p.repairs++
	b := p.batch("a")
	r := directory.Repair{Number: p.repairs, Pool: directory.Pool{Backend: "s3"}, Step: directory.Begin,
		Bits: directory.FilterBits(1), Server: "a"}
	p.Repair(&r)
	r.Step, r.Families, r.Runs = pick(p, directory.Add, directory.Remove), b.Families, b.Runs
	p.Repair(&r)
	return fmt.Sprintf("%+v", r)
}

// TestFollow_Newcomer: a server that has not used its storage yet may mount the pool of all others, too.
func TestFollow_Newcomer(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	pool := place{server: "a", model: "m", l2: "s3", shared: true}
	f.store(pool, prompt(1, 5))
	pool.server = "b"
	f.store(pool, prompt(1, 5))
	e := f.follow(f.feed())
	f.store(place{server: "a", model: "m"}, prompt(2, 1))
	f.Applied()
	f.settle(e, "a pool that all mount")
	f.register("c")
	f.store(place{server: "c", model: "m"}, prompt(2, 1))
	f.Applied()
	f.settle(e, "a newcomer")
	if len(e.chunks) != 1 {
		t.Errorf("%d chunks, want only the one in memory", len(e.chunks))
	}
	f.store(place{server: "c", model: "m", l2: "fs"}, prompt(2, 1))
	f.Applied()
	f.settle(e, "it has other storage")
	if len(e.chunks) != 6 {
		t.Errorf("%d chunks, want also those in the pool", len(e.chunks))
	}
}

// TestFollow_Partial: the end of a prompt that fills no chunk is not told, although some servers store it.
func TestFollow_Partial(t *testing.T) {
	f := newFleet(t, size)
	f.register("a")
	ids := append(prompt(1, 2), 7, 8)
	f.store(place{server: "a", model: "m"}, ids)
	hashes := f.hasher.Hashes(nil, ids)
	end := f.hasher.Next(nil, hashes[32:], ids[2*size:])
	f.seqs["a"]++
	f.Apply(&directory.Batch{
		Holder: place{server: "a"}.holder(), Seq: f.seqs["a"], Type: directory.Store, Families: part("m"),
		Runs:     runs(end),
		Contents: []directory.Content{{Hash: end, Offset: 2 * size, Tokens: ids[2*size:]}},
	})
	f.store(place{server: "a", model: "m"}, prompt(2, 1))
	e := f.follow(f.feed())
	none := func(string) bool { return false }
	for deadline := time.Now().Add(patience); len(e.without(none)) < 3; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("not told")
		}
	}
	if all := e.without(func(hash string) bool { return hash != string(end) }); len(all) != 0 {
		t.Errorf("%+v", all)
	}
}

// TestFollow_NoHashes: chunks that no hash can be made of are not told, and that is all.
func TestFollow_NoHashes(t *testing.T) {
	f := newFleet(t, 1<<14)
	feed, err := New(Options{Directory: f.Directory, HashAlgorithm: "sha256@seed=0"})
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer stop()
	if err := feed.Follow(ctx, nil); err != nil {
		t.Error(err)
	}
}
