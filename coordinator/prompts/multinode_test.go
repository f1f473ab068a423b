package prompts

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
)

func TestMatch_EngineLoadsWhatItsServersHoldUnderTheirOwnSuffixes(t *testing.T) {
	const chunkSize, first, second = 4, "~kv00123456789abcde", "~kv01123456789abcde"
	type held struct {
		server, suffix string
		start, end     int // in chunks
	}
	tests := []struct {
		name      string
		held      []held
		gpu, want int // in chunks
	}{
		{"both parts", []held{{"a", first, 0, 4}, {"b", second, 0, 3}}, 0, 3},
		{"one part", []held{{"a", first, 0, 4}}, 0, 0},
		{"after the GPU's prefix", []held{{"a", first, 1, 3}, {"b", second, 1, 4}}, 1, 3},
		{"from before the nodes were swapped", []held{{"a", second, 0, 4}, {"b", first, 0, 4}}, 0, 0},
		{"the same part twice", []held{{"a", first, 0, 4}, {"b", first, 0, 4}}, 0, 0},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			d := &directory.Directory{}
			finder := New(d, "blake3", chunkSize)
			var s Search
			if err := finder.Hash(make([]uint32, 4*chunkSize), &s); err != nil {
				t.Fatal(err)
			}
			for i, suffix := range []string{first, second} {
				id := "ab"[i : i+1]
				d.Register(directory.Registration{ID: id, IP: "10.0.0.1", HTTPPort: int64(i + 1),
					RegistrationID: uint64(i + 1)}, chunkSize)
				d.Attached().Track(id)
				d.Attached().Set(id, []attached.Engine{{Model: "m", Suffix: suffix, World: 1}}, 0)
			}
			d.SetMultiNodeEngines([][]string{{"a", "b"}})
			for _, h := range tt.held {
				family := chunks.Family{Model: "m", Tags: chunks.Tags("").WithSuffix(h.suffix), Width: s.Width}
				ranks := chunks.SingleNodeLayout(family, 1)[0]
				run := chunks.Run{Ranks: ranks.All, Size: 1, Hashes: s.Hashes[h.start*s.Width : h.end*s.Width]}
				l1 := chunks.Holder{Instance: h.server, Tier: chunks.L1, Backend: "dram"}
				d.Chunks().Store(l1, []chunks.Family{ranks.Family}, []chunks.Run{run})
			}

			engines := make([]routers.EnginePrefix, 1)
			engines[0].Server, engines[0].OtherServers, engines[0].GPU = "a", []string{"b"}, tt.gpu*chunkSize
			finder.Match(Selector{Model: "m"}, engines, &s)
			if got := engines[0].CPU / chunkSize; got != tt.want {
				t.Errorf("got %d chunks for the engine, want %d", got, tt.want)
			}
			for _, server := range s.Servers {
				if server.Served != tt.want {
					t.Errorf("got %d chunks for %s, want %d", server.Served, server.ID, tt.want)
				}
			}
		})
	}
}
