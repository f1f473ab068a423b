package feed

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// size is the chunk size in most tests.
const size = 4

// fleet applies cache events to a directory, as the log of a replica does.
type fleet struct {
	testing.TB
	*directory.Directory
	hasher         *tokens.Hasher
	seqs           map[string]int64
	registrationID uint64
	contents       map[string]content // chunk hash -> content, for every prompt that the test has used
}

type content struct {
	parent string
	tokens []uint32
}

func newFleet(t testing.TB, chunkSize int) *fleet {
	h, err := tokens.New(tokens.Blake3, chunkSize)
	if err != nil {
		t.Fatal(err)
	}
	f := &fleet{TB: t, Directory: &directory.Directory{}, hasher: h, seqs: map[string]int64{},
		contents: map[string]content{}}
	f.BindChunkSize(int64(chunkSize))
	return f
}

func (f *fleet) feed() *Feed {
	feed, err := New(Options{Directory: f.Directory, TokenMemory: 1 << 20})
	if err != nil {
		f.Fatal(err)
	}
	return feed
}

// hashes returns the concatenated chunk hashes of a prompt, and records its chunks for the reference model.
func (f *fleet) hashes(ids []uint32) []byte {
	hashes, chunkSize := f.hasher.Hashes(nil, ids), f.hasher.ChunkSize()
	parent := ""
	for i := 0; f.contents != nil && i < len(hashes)/32; i++ {
		hash := string(hashes[i*32 : (i+1)*32])
		f.contents[hash] = content{parent, ids[i*chunkSize : (i+1)*chunkSize]}
		parent = hash
	}
	return hashes
}

// learnFromEngine passes a prompt to Feed.Learn, as an engine's KV events do.
func (f *fleet) learnFromEngine(feed *Feed, ids []uint32) {
	hashes, chunkSize := f.hashes(ids), f.hasher.ChunkSize()
	parent := ""
	for i := range len(hashes) / 32 {
		got, want := feed.Learn(parent, ids[i*chunkSize:(i+1)*chunkSize]), string(hashes[i*32:(i+1)*32])
		if got != want {
			f.Fatalf("Learn of chunk %d: got hash %x, want %x", i, got, want)
		}
		parent = got
	}
}

func (f *fleet) register(ids ...string) {
	for _, id := range ids {
		f.registrationID++
		f.Register(directory.Registration{ID: id, IP: "10.0.0.1", HTTPPort: 1, RegistrationID: f.registrationID}, 0)
	}
}

// location describes where a server stores chunks, and for which engine.
type location struct {
	server, model, salt string
	l2                  string // the backend in L2, or "" for L1
	shared              bool
	world               int // world size; 0 means 1
	ranks               uint16
	group               int64
	tags                map[string]string
}

func (p location) holder() chunks.Holder {
	h := chunks.Holder{Instance: p.server, Incarnation: 1, Tier: chunks.L1, Backend: "dram"}
	if p.l2 != "" {
		h.Tier, h.Backend, h.Shared = chunks.L2, p.l2, p.shared
	}
	return h
}

// report applies a batch for the chunks of a prompt, starting at index from. A store includes token IDs.
func (f *fleet) report(p location, eventType directory.EventType, prompt []uint32, from int) {
	chunkSize := f.hasher.ChunkSize()
	hashes := f.hashes(prompt)
	part := chunks.SingleNodeLayout(chunks.Family{Model: p.model, Salt: p.salt, Tags: chunks.NewTags(p.tags),
		Group: p.group, Width: 32}, max(p.world, 1))[0]
	if p.ranks != 0 {
		part.All = p.ranks
	}
	f.seqs[p.server]++
	b := directory.Batch{
		Holder: p.holder(), Seq: f.seqs[p.server], Type: eventType,
		Families: []chunks.Family{part.Family},
		Runs:     []chunks.Run{{Ranks: part.All, Size: 1, Times: 1, Hashes: hashes[from*32:]}},
	}
	for i := from; i < len(prompt)/chunkSize && eventType == directory.Store; i++ {
		b.Contents = append(b.Contents, directory.ChunkTokens{Hash: hashes[i*32 : i*32+32],
			Offset: int64(i * chunkSize), Tokens: prompt[i*chunkSize : (i+1)*chunkSize],
			Parent: hashes[max(i-1, 0)*32 : i*32], ParentKnown: true})
	}
	if v := f.Apply(&b); v != directory.Applied {
		f.Fatalf("%+v: got verdict %d, want Applied", p, v)
	}
}

func (f *fleet) store(p location, prompt []uint32)  { f.report(p, directory.Store, prompt, 0) }
func (f *fleet) delete(p location, prompt []uint32) { f.report(p, directory.Delete, prompt, 0) }

// reload takes a snapshot of the directory and installs it.
func (f *fleet) reload() {
	plane := mpfsm.Plane{Directory: f.Directory}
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

// prompt returns n chunks of token IDs. Different seeds give prompts without a common prefix.
func prompt(seed uint32, n int) []uint32 {
	ids := make([]uint32, n*size)
	for i := range ids {
		ids[i] = seed*100_000 + uint32(i)
	}
	return ids
}

// singleRankFamily and singleRankRuns build the batch of an engine with one rank.
func singleRankFamily(model string) []chunks.Family {
	return []chunks.Family{chunks.SingleNodeLayout(chunks.Family{Model: model, Width: 32}, 1)[0].Family}
}

func singleRankRuns(hashes []byte) []chunks.Run {
	return []chunks.Run{{Ranks: 1, Size: 1, Hashes: hashes}}
}
