package directory

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/blend"
)

// withTokens makes the batch store the chunk with a one-byte hash, together with the chunk's offset and token IDs.
func withTokens(hash byte, offset int64, tokens ...uint32) batchOption {
	return func(b *Batch) {
		b.Runs[0].Hashes = []byte{hash}
		b.Contents = []ChunkTokens{{Hash: []byte{hash}, Offset: offset, Tokens: tokens}}
	}
}

// findFragments returns the two-token chunks that the CacheBlend index finds in a prompt, as "hash@position".
func findFragments(d *Directory, prompt ...uint32) string {
	acceptAll := func(*blend.Chunk) bool { return true }
	var found []string
	for _, match := range new(blend.Finder).Find(d.Fragments(), prompt, 2, 1, acceptAll, nil) {
		found = append(found, fmt.Sprintf("%d@%d", match.Hash[0], match.At))
	}
	return strings.Join(found, " ")
}

// fragmentCounts returns the statistics of the CacheBlend index without Slots, which depends on the table layout.
func fragmentCounts(d *Directory) FragmentCounts {
	counts := d.FragmentCounts(true)
	counts.Slots = 0
	return counts
}

func TestRotateGenerations_KeepsOnlyRecentlyReadChunks(t *testing.T) {
	d := &Directory{Blend: true}
	d.Apply(newBatch(1, 1, withTokens(1, 0, 10, 11)))
	d.Apply(newBatch(1, 2, withTokens(2, 2, 20, 21)))
	d.Apply(newBatch(1, 3, withTokens(3, 4, 10, 11)))  // the tokens of chunk 1 after another prefix
	d.Apply(newBatch(1, 4, withTokens(4, -1, 30, 31))) // not indexed, because the offset is unknown
	prompt := []uint32{20, 21, 10, 11, 30, 31, 10, 11}
	const allFragments = "2@0 1@2 3@6"
	wantCounts := FragmentCounts{Chunks: 3, Texts: 2, Spaces: 1, Claims: 3}
	expectEqual(t, "fragments in one generation", findFragments(d, prompt...), allFragments)
	expectEqual(t, "counts of one generation", fragmentCounts(d), wantCounts)

	d.RotateGenerations(1)
	d.Apply(newBatch(1, 5, accesses(3, 9)))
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
	expectEqual(t, "verdict", d.Apply(newBatch(1, 1, withTokens(1, 0, 10, 11))), Applied)
	expectEqual(t, "indexes", d.Fragments(), []*blend.Index(nil))
}

func TestFragments_FindChunksStoredBeforeTheChunkSizeWasBound(t *testing.T) {
	for name, bindTo2 := range map[string]func(d *Directory){
		"Register":        func(d *Directory) { d.Register(Registration{ID: "a", Lease: 1}, 2) },
		"BindChunkSize":   func(d *Directory) { d.BindChunkSize(2) },
		"ChangeChunkSize": func(d *Directory) { d.ChangeChunkSize(2, false) },
	} {
		d := &Directory{Blend: true, BlendSize: 3}
		d.Apply(newBatch(1, 1, withTokens(1, 0, 10, 11)))
		d.RotateGenerations(1)
		d.Apply(newBatch(1, 2, withTokens(2, 2, 20, 21)))
		expectEqual(t, "fragments before "+name, findFragments(d, 20, 21, 10, 11), "")
		bindTo2(d)
		expectEqual(t, "fragments after "+name, findFragments(d, 20, 21, 10, 11), "2@0 1@2")
	}
}

func TestApply_CopiesTokenIDsFromTheGenerationsBackToThePrefixStore(t *testing.T) {
	d := &Directory{}
	d.Apply(newBatch(1, 1, withTokens(1, 0, 10, 11)))
	d.Apply(newBatch(1, 2, deletes(1)))
	for range 3 {
		d.Prefixes().Collect(t.Context(), d.ChunksInUse())
	}
	expectEqual(t, "chunks after collection", d.Prefixes().Stats().Chunks, 0)

	d.Apply(newBatch(1, 3, func(b *Batch) { b.Runs[0].Hashes = []byte{1} }))
	tokenIDs, _ := d.Prefixes().AppendTokens(nil, []byte{1})
	expectEqual(t, "token IDs after a report that omits them", tokenIDs, []uint32{10, 11})
}
