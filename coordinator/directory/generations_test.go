package directory

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// textChunk is a chunk with a one-byte hash, its offset in its prompt, and its token IDs.
type textChunk struct {
	hash   byte
	offset int64
	tokens []uint32
}

var (
	firstChunk  = textChunk{hash: 1, offset: 0, tokens: []uint32{10, 11}}
	secondChunk = textChunk{hash: 2, offset: 2, tokens: []uint32{20, 21}}
)

// withTokens makes the batch store a chunk, together with the chunk's offset and token IDs.
func withTokens(c textChunk) batchOption {
	return func(b *Batch) {
		b.Runs[0].Hashes = []byte{c.hash}
		b.Contents = []ChunkTokens{{Hash: []byte{c.hash}, Offset: c.offset, Tokens: c.tokens}}
	}
}

// findFragments returns the two-token chunks that the CacheBlend index finds in a prompt, as "hash@position".
func findFragments(d *Directory, prompt ...uint32) string {
	const chunkSize, stride = 2, 1
	acceptAll := func(*blend.Chunk) bool { return true }
	var found []string
	for _, match := range new(blend.Finder).Find(d.Fragments(), prompt, chunkSize, stride, acceptAll, nil) {
		found = append(found, fmt.Sprintf("%d@%d", match.Hash[0], match.At))
	}
	return strings.Join(found, " ")
}

// fragmentCounts returns the statistics of the CacheBlend index without Slots, which depends on the table layout.
func fragmentCounts(d *Directory) FragmentStats {
	counts := d.FragmentStats(true)
	counts.Slots = 0
	return counts
}

func TestRotateGenerations_KeepsOnlyRecentlyReadChunks(t *testing.T) {
	sameTokensLater := textChunk{hash: 3, offset: 4, tokens: firstChunk.tokens}
	unknownOffset := textChunk{hash: 4, offset: -1, tokens: []uint32{30, 31}} // is not indexed
	d := &Directory{Blend: true}
	d.Apply(process(1).batch(1, withTokens(firstChunk)))
	d.Apply(process(1).batch(2, withTokens(secondChunk)))
	d.Apply(process(1).batch(3, withTokens(sameTokensLater)))
	d.Apply(process(1).batch(4, withTokens(unknownOffset)))
	prompt := []uint32{20, 21, 10, 11, 30, 31, 10, 11}
	const allFragments = "2@0 1@2 3@6"
	wantCounts := FragmentStats{Chunks: 3, Sequences: 2, Namespaces: 1, Claims: 3}
	expectEqual(t, "fragments in one generation", findFragments(d, prompt...), allFragments)
	expectEqual(t, "counts of one generation", fragmentCounts(d), wantCounts)

	d.RotateGenerations(1)
	d.Apply(process(1).batch(5, accesses(3, 9)))
	expectEqual(t, "fragments in two generations", findFragments(d, prompt...), allFragments)
	expectEqual(t, "counts of two generations", fragmentCounts(d), wantCounts)

	loaded := &Directory{Blend: true}
	loadSnapshot(t, loaded, d)
	expectEqual(t, "fragments in a snapshot", findFragments(loaded, prompt...), allFragments)

	d.RotateGenerations(2)
	expectEqual(t, "fragments after the second rotation", findFragments(d, prompt...), "3@2")
	_, known := d.ChunkTokens([]byte{1})
	expectEqual(t, "token IDs of an unread chunk are known after two rotations", known, false)
}

func TestFragments_HasNoIndexUnlessBlendIsSet(t *testing.T) {
	d := &Directory{}
	expectEqual(t, "verdict", d.Apply(process(1).batch(1, withTokens(firstChunk))), Applied)
	expectEqual(t, "indexes", d.Fragments(), []*blend.Index(nil))
}

func TestFragments_FindChunksStoredBeforeTheChunkSizeWasBound(t *testing.T) {
	for name, bindTo2 := range map[string]func(d *Directory){
		"Register":        func(d *Directory) { d.Register(Registration{ID: "a", RegistrationID: 1}, 2) },
		"BindChunkSize":   func(d *Directory) { d.BindChunkSize(2) },
		"ChangeChunkSize": func(d *Directory) { d.ChangeChunkSize(2, false) },
	} {
		d := &Directory{Blend: true, BlendSize: 3}
		d.Apply(process(1).batch(1, withTokens(firstChunk)))
		d.RotateGenerations(1)
		d.Apply(process(1).batch(2, withTokens(secondChunk)))
		expectEqual(t, "fragments before "+name, findFragments(d, 20, 21, 10, 11), "")
		bindTo2(d)
		expectEqual(t, "fragments after "+name, findFragments(d, 20, 21, 10, 11), "2@0 1@2")
	}
}

func TestApply_CopiesTokenIDsFromTheGenerationsBackToThePrefixStore(t *testing.T) {
	d := &Directory{}
	d.Apply(process(1).batch(1, withTokens(firstChunk)))
	d.Apply(process(1).batch(2, deletes(1)))
	for range 3 {
		d.Prefixes().Collect(t.Context(), d.ChunksInUse())
	}
	expectEqual(t, "chunks after collection", d.Prefixes().Stats().Chunks, 0)

	d.Apply(process(1).batch(3, func(b *Batch) { b.Runs[0].Hashes = []byte{1} }))
	tokenIDs, _ := d.Prefixes().AppendTokens(nil, []byte{1})
	expectEqual(t, "token IDs after a report that omits them", tokenIDs, []uint32{10, 11})
}
