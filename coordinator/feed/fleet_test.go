package feed

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// size is the chunk size of the fleets in most tests.
const size = 4

// fleet is a directory as a replica has it: entries change it.
type fleet struct {
	testing.TB
	*directory.Directory
	hasher *tokens.Hasher
	seqs   map[string]int64
	lease  uint64
	taught []directory.Content // by engines
}

func newFleet(t testing.TB, chunkSize int) *fleet {
	h, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		t.Fatal(err)
	}
	f := &fleet{TB: t, Directory: &directory.Directory{}, hasher: h, seqs: map[string]int64{}}
	f.Bind(int64(chunkSize))
	return f
}

func (f *fleet) feed() *Feed {
	feed, err := New(Options{Directory: f.Directory, TextMemory: 1 << 20})
	if err != nil {
		f.Fatal(err)
	}
	return feed
}

// teach is what happens when an engine tells a prompt.
func (f *fleet) teach(feed *Feed, ids []uint32) {
	size, parent := f.hasher.ChunkSize(), ""
	for i := 0; i+size <= len(ids); i += size {
		want := f.hasher.Hashes(nil, ids[:i+size])
		want = want[len(want)-32:]
		if _, told := f.ContentLen(want); !told { // else it is of no use
			f.taught = append(f.taught, directory.Content{Hash: want, Offset: int64(i), Tokens: ids[i : i+size]})
		}
		hash := feed.Learn(parent, ids[i:i+size])
		if hash != string(want) {
			f.Fatalf("chunk at %d of %d: hash %x", i, len(ids), hash)
		}
		parent = hash
	}
}

func (f *fleet) register(ids ...string) {
	for _, id := range ids {
		f.lease++
		f.Register(directory.Registration{ID: id, IP: "10.0.0.1", HTTPPort: 1, Lease: f.lease}, 0)
	}
}

// place is where a server keeps chunks, and of which engine.
type place struct {
	server, model, salt string
	l2                  string // the backend in L2, or "" for L1
	shared              bool
	world               int // 0: 1
	ranks               uint16
	group               int64
	tags                map[string]string
}

func (p place) holder() chunks.Holder {
	h := chunks.Holder{Instance: p.server, Incarnation: 1, Tier: chunks.L1, Backend: "dram"}
	if p.l2 != "" {
		h.Tier, h.Backend, h.Shared = chunks.L2, p.l2, p.shared
	}
	return h
}

// report applies a batch about the chunks of a prompt from one on. A store has their tokens.
func (f *fleet) report(p place, what directory.EventType, prompt []uint32, from int) {
	chunkSize := f.hasher.ChunkSize()
	hashes := f.hasher.Hashes(nil, prompt)
	part := chunks.World(chunks.Family{Model: p.model, Salt: p.salt, Tags: chunks.NewTags(p.tags), Group: p.group,
		Width: 32}, max(p.world, 1))[0]
	if p.ranks != 0 {
		part.All = p.ranks
	}
	f.seqs[p.server]++
	b := directory.Batch{
		Holder: p.holder(), Seq: f.seqs[p.server], Type: what,
		Families: []chunks.Family{part.Family},
		Runs:     []chunks.Run{{Ranks: part.All, Size: 1, Times: 1, Hashes: hashes[from*32:]}},
	}
	for i := from; i < len(prompt)/chunkSize && what == directory.Store; i++ {
		b.Contents = append(b.Contents, directory.Content{Hash: hashes[i*32 : i*32+32], Offset: int64(i * chunkSize),
			Tokens: prompt[i*chunkSize : (i+1)*chunkSize]})
	}
	if v := f.Apply(&b); v != directory.Applied {
		f.Fatalf("%+v: verdict %d", p, v)
	}
}

func (f *fleet) store(p place, prompt []uint32)  { f.report(p, directory.Store, prompt, 0) }
func (f *fleet) delete(p place, prompt []uint32) { f.report(p, directory.Delete, prompt, 0) }

// reload replaces the state by its own snapshot.
func (f *fleet) reload() {
	plane := coordinator.Plane{Directory: f.Directory}
	l := plane.Loader()
	if s := plane.Capture(); s != nil {
		for part := range s.Parts() {
			if err := l.Add(part); err != nil {
				f.Fatal(err)
			}
		}
		s.Release()
	}
	_, install, err := l.Finish()
	if err != nil {
		f.Fatal(err)
	}
	install()
}

// prompt returns n chunks of tokens, the same ones for the same text, and others for another one.
func prompt(text uint32, n int) []uint32 {
	ids := make([]uint32, n*size)
	for i := range ids {
		ids[i] = text*100_000 + uint32(i)
	}
	return ids
}

// part and runs are what engines with one rank store of chunks.
func part(model string) []chunks.Family {
	return []chunks.Family{chunks.World(chunks.Family{Model: model, Width: 32}, 1)[0].Family}
}

func runs(hashes []byte) []chunks.Run { return []chunks.Run{{Ranks: 1, Size: 1, Hashes: hashes}} }
