package mpfsm

import (
	"bytes"
	"reflect"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/registry"
)

func TestEvents_ParentsGolden(t *testing.T) {
	batch := sampleDecoded()[1]
	batch.Contents = slices.Repeat(batch.Contents, 4)
	// The four chunks cover the four forms of a parent: none, the preceding chunk, an explicit hash, and unknown.
	for i, parent := range []string{"", "hash-000", "hash-000"} {
		c := &batch.Contents[i]
		c.Hash = []byte("hash-00" + strconv.Itoa(i))
		c.ParentKnown = true
		if parent != "" {
			c.Parent = []byte(parent)
		}
	}
	want := &events{generation: 1, batches: []directory.Batch{batch}, at: 1_760_000_000, withParents: true}
	golden(t, "events.v3", encodeEvents(want))
	if got, err := decoded(encodeEvents(want)); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("decoded as %+v, %v; want %+v", got, err, want)
	}
}

// prefixPlane is a plane whose format level a test can raise.
type prefixPlane struct {
	Plane
	t     *testing.T
	level int
	seq   int64
}

func newPrefixPlane(t *testing.T, level int) *prefixPlane {
	p := &prefixPlane{t: t, level: level}
	p.Directory = &directory.Directory{Level: func() int { return p.level }}
	return p
}

// promptContents returns the contents of a prompt of three chunks with four tokens each.
func promptContents(first uint32) (all []directory.ChunkTokens) {
	hasher, _ := tokens.New(tokens.Blake3, 4)
	var hash []byte
	for offset := range int64(3) {
		ids := []uint32{first, 2, 3, uint32(offset)}
		hash = hasher.Next(nil, hash, ids)
		all = append(all, directory.ChunkTokens{Hash: hash, Offset: 4 * offset, Tokens: ids})
	}
	return all
}

// report proposes and applies a batch as the outbox does, and returns the entry.
func (p *prefixPlane) report(kind directory.EventType, contents []directory.ChunkTokens) []byte {
	p.seq++
	b := directory.Batch{
		Instance: "a", Incarnation: 1, Tier: chunks.L1, Backend: "dram", Seq: p.seq, Type: kind,
		Families: []chunks.Family{{Model: "m", Ranks: 0x01000100, Width: 32}}, Runs: []chunks.Run{{Ranks: 1}},
	}
	for _, c := range contents {
		b.Runs[0].Hashes = append(b.Runs[0].Hashes, c.Hash...)
	}
	if kind == directory.Store {
		b.Contents = slices.Clone(contents)
	}
	batches := []directory.Batch{b}
	const at = 1_760_000_000
	var written []byte
	if p.level == registry.Level3 { // Its entries have no parents, and are not ordered.
		generation, _ := p.Directory.CurrentGeneration()
		written = encodeEvents(&events{generation: generation, batches: batches, at: at})
	} else {
		p.Directory.ResolveParents(batches)
		written = EncodeReportsAt(p.Directory, time.Unix(at, 0), batches)
	}
	p.applyEntry(written)
	return written
}

func (p *prefixPlane) applyEntry(written []byte) {
	e, err := decoded(written)
	if err != nil {
		p.t.Fatal(err)
	}
	p.Apply(e)
}

func (p *prefixPlane) snapshot() (data []byte, digest registry.Digest) {
	state := p.Capture()
	defer state.Release()
	for part := range state.Parts() {
		data = append(data, part...)
	}
	return data, state.Digest()
}

// restored returns a new plane with the state of a snapshot of p.
func (p *prefixPlane) restored() *prefixPlane {
	data, want := p.snapshot()
	other := newPrefixPlane(p.t, p.level)
	loader := other.Loader()
	if err := loader.Add(data); err != nil {
		p.t.Fatal(err)
	}
	got, install, err := loader.Finish()
	if err != nil || got != want {
		p.t.Fatalf("got digest %v and error %v, want digest %v", got, err, want)
	}
	install()
	return other
}

// complete returns how many of the chunks have their token IDs and a parent in the prefix store.
func (p *prefixPlane) complete(contents []directory.ChunkTokens) (n int) {
	for _, c := range contents {
		info, _ := p.Directory.Prefixes().Lookup(c.Hash)
		if got, _ := p.Directory.ChunkTokens(c.Hash); info.ParentKnown && slices.Equal(got.Tokens, c.Tokens) {
			n++
		}
	}
	return n
}

func TestPrefixes_Level3TokenIDsMigrate(t *testing.T) {
	p, old, recent := newPrefixPlane(t, registry.Level3), promptContents(1), promptContents(2)
	if entry := p.report(directory.Store, old); entry[1] != version2 {
		t.Errorf("got an entry of version %d at level 3, want %d", entry[1], version2)
	}
	p = p.restored()
	p.seq, p.level = 1, registry.Level4
	p.report(directory.Store, recent)
	p = p.restored()
	if got := p.complete(recent); got != 3 {
		t.Errorf("got %d chunks with parents from the log, want 3", got)
	}
	p.Directory.Prefixes().ResolveOrphans(t.Context())
	if got := p.complete(old); got != 3 {
		t.Errorf("got %d migrated chunks, want 3", got)
	}
}

func TestPrefixes_AreOutsideTheDigest(t *testing.T) {
	for _, level := range []int{registry.Level3, registry.Level4} {
		full, emptied := newPrefixPlane(t, level), newPrefixPlane(t, level)
		emptied.applyEntry(full.report(directory.Store, promptContents(1)))
		emptied.Directory.Prefixes().Reset()
		fullData, want := full.snapshot()
		emptiedData, got := emptied.snapshot()
		if got != want {
			t.Errorf("level %d: got digest %v without the store's content, want %v", level, got, want)
		}
		if same := bytes.Equal(fullData, emptiedData); same != (level == registry.Level3) {
			t.Errorf("level %d: snapshots equal: %t; want the store's content only at level 4", level, same)
		}
	}
}

func TestPrefixes_StayWhileHiddenOrPinned(t *testing.T) {
	p := newPrefixPlane(t, registry.Level4)
	hidden, pinned, evicted := promptContents(1), promptContents(2), promptContents(3)
	p.report(directory.Store, slices.Concat(hidden, pinned, evicted))
	p.report(directory.Delete, slices.Concat(hidden[:2], pinned, evicted))
	p.applyEntry(EncodePins(1, []chunks.Key{{Hash: pinned[2].Hash, Model: "m", Rank: 0x01000100}}, 1))
	p.Directory.Chunks().Hide("a")
	for range 5 {
		p.Directory.Prefixes().Collect(t.Context(), p.Directory.ChunksInUse())
	}
	got := []int{p.complete(hidden), p.complete(pinned), p.complete(evicted)}
	if want := []int{3, 3, 0}; !slices.Equal(got, want) {
		t.Errorf("got %v hidden, pinned and evicted chunks, want %v", got, want)
	}
}
