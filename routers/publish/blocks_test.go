package publish

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/kvevents"
	"github.com/kvctrl/kvctrl/routers/podmap"
	"github.com/kvctrl/kvctrl/routers/publish/tree"
)

// TestEngineNames checks that blocks have the names that vLLM gives them, also when a chunk is
// known before its parent, and when it is gone. The numbers are those of vLLM 0.21, which hashes
// (before, tokens, None) with pickle and SHA-256.
func TestEngineNames(t *testing.T) {
	for hash, want := range map[string][]uint64{
		"sha256@seed=0": {0x6ec84ae048faaaa6, 0x8c71cecd769ffbbc, 0x45e8c8dadd640144},
		"sha256":        {0x2d45fcb51d434798, 0x435fe329df9b8302, 0xad2fc86c1128adf0},
	} {
		m, err := podmap.Parse([]byte("vllm_hash: " + hash))
		if err != nil {
			t.Fatal(err)
		}
		text := func(firsts ...int) routers.Text {
			var packed []byte
			for _, first := range firsts {
				for i := range 16 {
					packed = append(packed, byte(first+i), byte((first+i)>>8))
				}
			}
			return routers.Text{Packed: packed, Width: 2}
		}
		tr, v := tree.New(m.BlockSize, engineNames(m)), tree.NewView("s", routers.CPU, false)
		tr.Open(v)
		here := []routers.Copy{{Server: "s", Tiers: routers.CPU}}
		first := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "1"}, Text: text(0, 16000), Copies: here}
		second := routers.Chunk{ChunkID: routers.ChunkID{Model: "m", Hash: "2"}, Parent: "1",
			Text: text(32000), Copies: here}
		tr.Tell([]routers.Chunk{second, first})
		items, at := v.Read(0, true, 1000, nil)
		var names []uint64
		for _, e := range eventsOf(items, m.BlockSize, false) {
			if e.Kind != kvevents.Stored {
				continue
			}
			if e.HasParent != (len(names) > 0) || e.HasParent && e.Parent != want[1] {
				t.Errorf("%s: parent %x of %x", hash, e.Parent, e.Hashes)
			}
			names = append(names, e.Hashes...)
		}
		if !slices.Equal(names, want) {
			t.Errorf("%s: blocks %x, want %x", hash, names, want)
		}
		first.Copies = nil
		tr.Tell([]routers.Chunk{first})
		items, _ = v.Read(at, false, 1000, nil)
		names = nil
		for _, e := range eventsOf(items, m.BlockSize, false) {
			names = append(names, e.Hashes...)
		}
		slices.Sort(names)
		slices.Sort(want)
		if !slices.Equal(names, want) {
			t.Errorf("%s: removed %x, want %x", hash, names, want)
		}
	}
}
