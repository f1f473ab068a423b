package publish

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
	"github.com/kvctrl/kvctrl/routers/podmap"
	"github.com/kvctrl/kvctrl/routers/publish/tree"
)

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
		text := func(firsts ...int) routers.PackedTokens {
			var packed []byte
			for _, first := range firsts {
				for i := range 16 {
					packed = append(packed, byte(first+i), byte((first+i)>>8))
				}
			}
			return routers.PackedTokens{Packed: packed, Width: 2}
		}
		source := newFakeSource()
		tr, v := tree.NewLazy(m.BlockSize, engineBlockHasher(m), source.TokenIDs), tree.NewView("s", routers.CPU, false)
		tr.Open(v)
		copies := []routers.Copy{{Server: "s", Tiers: routers.CPU}}
		first := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "1"}, Text: text(0, 16000), Copies: copies}
		second := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "2"}, Parent: "1",
			Text: text(32000), Copies: copies}
		source.update(first, second)
		second.Text, second.NumTokens = routers.PackedTokens{}, 16 // these token IDs must be loaded
		tr.Update([]routers.Chunk{second, first})
		items, position := v.Read(0, true, 1000, nil)
		var got []uint64
		for _, e := range new(eventBuilder).updateEvents(items, m.BlockSize) {
			if e.Kind != kvevents.Stored {
				continue
			}
			if e.HasParent != (len(got) > 0) || e.HasParent && e.Parent != want[1] {
				t.Errorf("%s: got parent %x for blocks %x, want the preceding block", hash, e.Parent, e.Hashes)
			}
			got = append(got, e.Hashes...)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: got blocks %x, want %x", hash, got, want)
		}
		first.Copies = nil
		tr.Update([]routers.Chunk{first})
		items, _ = v.Read(position, false, 1000, nil)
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
