package tree

import (
	"maps"
	"math/rand/v2"
	"strconv"
	"testing"

	"github.com/kvctrl/kvctrl/routers"
)

// TestBridges_AgreeWithReferenceModel changes copies and GPU contents at random. A router must then know exactly the
// held chunks whose ancestors are all held or on the GPU, and those ancestors.
func TestBridges_AgreeWithReferenceModel(t *testing.T) {
	const numChunks, blockSize = 25, 4
	servers := []string{"a", "b"}
	for seed := range uint64(60) {
		rnd := rand.New(rand.NewPCG(seed, 2))
		f, tree := newFleetModel(rnd, numChunks), New(blockSize, nil)
		tree.TrackGaps()
		onGPU := map[string]map[string]bool{"a": {}, "b": {}}
		resolve := func(v *View, id routers.ChunkID, _ routers.Tiers) Bridge {
			if !onGPU[v.servers[0]][id.Hash] {
				return Bridge{}
			}
			return Bridge{Parent: f.parents[id.Hash], NumTokens: blockSize, Tiers: allTiers}
		}
		views, readers := map[string]*View{}, map[string]*fakeRouter{}
		open := func(server string) {
			views[server], readers[server] = NewView(server, allTiers, server == "b"), newFakeRouter(t)
			readers[server].countsReferences = server == "b"
			tree.Open(views[server])
		}
		setCopy := func(hash, server string, tiers routers.Tiers) {
			f.copies[hash][server] = tiers
			c := routers.Chunk{ChunkID: routers.ChunkID{Hash: hash}, Parent: f.parents[hash], NumTokens: blockSize}
			for id, tiers := range f.copies[hash] {
				c.Copies = append(c.Copies, routers.Copy{Server: id, Tiers: tiers})
			}
			tree.Update([]routers.Chunk{c})
		}
		settle := func() {
			for range numChunks {
				tree.RecheckGaps(resolve, 1<<20)
				for tree.BridgeNewGaps(resolve, 1) {
				}
			}
		}
		open("a")
		open("b")
		for step := range 300 {
			hash, server := "c"+strconv.Itoa(rnd.IntN(numChunks)), servers[rnd.IntN(2)]
			switch n := rnd.IntN(40); {
			case n == 0:
				tree.Close(views[server])
				open(server)
			case n < 15:
				onGPU[server][hash] = rnd.IntN(4) > 0
			default:
				setCopy(hash, server, []routers.Tiers{0, 0, routers.CPU, routers.Disk}[rnd.IntN(4)])
			}
			if rnd.IntN(5) > 0 {
				continue
			}
			settle()
			for _, server := range servers {
				for !readers[server].read(views[server], 1+rnd.IntN(40)) {
				}
				got, want := readers[server].contents(), f.bridgedContents(server, onGPU[server])
				if !maps.Equal(got, want) {
					t.Fatalf("seed %d, step %d, server %s: got %v, want %v", seed, step, server, got, want)
				}
			}
		}
		for hash := range f.parents {
			setCopy(hash, "a", 0)
			setCopy(hash, "b", 0)
		}
		settle()
		for range retainedEpochs + 1 {
			tree.AdvanceEpoch()
		}
		if numObjects(tree) > 0 || tree.HasGaps() || tree.Stats() != (Stats{}) {
			t.Fatalf("seed %d: got %d objects and stats %+v without any copies, want an empty tree",
				seed, numObjects(tree), tree.Stats())
		}
	}
}

// bridgedContents returns what a router should know of a server. Each copy must be in a single tier.
func (f *fleetModel) bridgedContents(server string, onGPU map[string]bool) map[string]routers.Tiers {
	want := map[string]routers.Tiers{}
	for last := range f.parents {
		prefix, isUsable := map[string]routers.Tiers{}, f.copies[last][server] != 0
		for hash := last; hash != "" && isUsable; hash = f.parents[hash] {
			prefix[hash] = f.copies[hash][server]
			if prefix[hash] == 0 {
				prefix[hash], isUsable = routers.CPU, onGPU[hash]
			}
		}
		if isUsable {
			maps.Copy(want, prefix)
		}
	}
	return want
}
