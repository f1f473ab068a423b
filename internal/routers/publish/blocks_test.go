package publish

import (
	"encoding/binary"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/routers/publish/tree"
)

// blocksFrom returns one block of 16 consecutive token IDs for each given first ID.
func blocksFrom(firstIDs ...int) routers.PackedTokens {
	var packed []byte
	for _, first := range firstIDs {
		for i := range 16 {
			packed = binary.LittleEndian.AppendUint16(packed, uint16(first+i))
		}
	}
	return routers.PackedTokens{Packed: packed, Width: 2}
}

// The expected hashes come from vLLM 0.21, which hashes (parent, tokens, None) with pickle and SHA-256. The test
// reports a chunk before its parent, and also checks the hashes in removals.
func TestEngineBlockHasher_MatchesVLLM(t *testing.T) {
	for hash, want := range map[string][]uint64{
		"sha256@seed=0": {0x6ec84ae048faaaa6, 0x8c71cecd769ffbbc, 0x45e8c8dadd640144},
		"sha256":        {0x2d45fcb51d434798, 0x435fe329df9b8302, 0xad2fc86c1128adf0},
	} {
		m, err := podmap.Parse([]byte("vllm_hash: " + hash))
		if err != nil {
			t.Fatal(err)
		}
		source := newFakeSource()
		tr := tree.NewLazy(m.BlockSize, engineBlockHasher(m), source.TokenIDs)
		v := tree.NewMultiNodeView([]string{"s"}, routers.CPU, false)
		tr.Open(v)

		// The prompt has three blocks: two in its first chunk, and one in its second.
		copies := []routers.Copy{{Server: "s", Tiers: routers.CPU}}
		first := routers.Chunk{
			Model: "m", Hash: "1", Tokens: blocksFrom(0, 16000), Copies: copies,
		}
		second := routers.Chunk{
			Model: "m", Hash: "2", Parent: "1", Tokens: blocksFrom(32000), Copies: copies,
		}
		source.update(first, second)
		// The tree must load the second chunk's token IDs from the source.
		second.Tokens = routers.PackedTokens{}
		second.NumTokens = 16
		tr.Update([]routers.Chunk{second, first})

		const maxTokens = 1000
		items, position := v.Read(0, true, maxTokens, nil)
		var got []uint64
		for _, e := range new(eventBuilder).updateEvents(items, m.BlockSize) {
			if e.Kind != kvevents.Stored {
				continue
			}
			isSecondChunk := len(got) > 0
			lastOfFirstChunk := want[1]
			if e.HasParent != isSecondChunk || (isSecondChunk && e.Parent != lastOfFirstChunk) {
				t.Errorf("%s: got parent %x for blocks %x, want the preceding block", hash, e.Parent, e.Hashes)
			}
			got = append(got, e.Hashes...)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: got blocks %x, want %x", hash, got, want)
		}

		// Removing the first chunk removes all three blocks.
		first.Copies = nil
		tr.Update([]routers.Chunk{first})
		items, _ = v.Read(position, false, maxTokens, nil)
		got = nil
		for _, e := range new(eventBuilder).updateEvents(items, m.BlockSize) {
			got = append(got, e.Hashes...)
		}
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Errorf("%s: got removals %x, want %x", hash, got, want)
		}
	}
}
