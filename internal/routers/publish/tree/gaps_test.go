package tree

import (
	"maps"
	"math/rand/v2"
	"strconv"
	"testing"

	"github.com/kvctrl/kvctrl/internal/routers"
)

// TestBridges_AgreeWithReferenceModel changes copies and GPU contents at random. A router must then know exactly the
// held chunks whose ancestors are all held or on the GPU, and those ancestors.
func TestBridges_AgreeWithReferenceModel(t *testing.T) {
	for seed := range uint64(60) {
		run := newBridgeRun(t, seed)
		for step := range 300 {
			run.changeSomething()
			if run.random.IntN(5) == 0 {
				run.settleGaps()
				run.checkReadersConverge(step)
			}
		}
		run.checkRemovingAllCopiesEmptiesTree()
	}
}

// The size of a bridgeRun's fleet. Each chunk is one block.
const (
	bridgeRunChunks    = 25
	bridgeRunBlockSize = 4
)

var bridgeRunServers = []string{"a", "b"}

// bridgeRun is a tree that tracks gaps and receives random updates. The maps are keyed by server.
type bridgeRun struct {
	t       *testing.T
	seed    uint64
	random  *rand.Rand
	model   *fleetModel
	tree    *Tree
	onGPU   map[string]map[string]bool // the hashes of the chunks that the server's engine has on its GPU
	views   map[string]*View
	readers map[string]*fakeRouter
}

func newBridgeRun(t *testing.T, seed uint64) *bridgeRun {
	random := rand.New(rand.NewPCG(seed, 2))
	r := &bridgeRun{
		t:       t,
		seed:    seed,
		random:  random,
		model:   newFleetModel(random, bridgeRunChunks),
		tree:    New(bridgeRunBlockSize, nil),
		onGPU:   map[string]map[string]bool{},
		views:   map[string]*View{},
		readers: map[string]*fakeRouter{},
	}
	r.tree.TrackGaps()
	for _, server := range bridgeRunServers {
		r.onGPU[server] = map[string]bool{}
		r.openView(server)
	}
	return r
}

// openView opens a view of a server, with a new reader. The reader of server b behaves like llm-d.
func (r *bridgeRun) openView(server string) {
	likeLLMD := server == "b"
	r.views[server] = NewView(server, allTiers, likeLLMD)
	r.readers[server] = newFakeRouter(r.t)
	r.readers[server].countsReferences = likeLLMD
	r.tree.Open(r.views[server])
}

// changeSomething changes a copy or a GPU's contents. Occasionally, it reopens a view instead.
func (r *bridgeRun) changeSomething() {
	hash := "c" + strconv.Itoa(r.random.IntN(bridgeRunChunks))
	server := bridgeRunServers[r.random.IntN(len(bridgeRunServers))]
	switch n := r.random.IntN(40); {
	case n == 0:
		r.tree.Close(r.views[server])
		r.openView(server)
	case n < 15:
		r.onGPU[server][hash] = r.random.IntN(4) > 0
	default:
		choices := []routers.Tiers{0, 0, routers.CPU, routers.Disk} // Half of the changes remove the copy.
		r.setCopy(hash, server, choices[r.random.IntN(len(choices))])
	}
}

// setCopy sets the tiers in which a server holds a chunk, in the model and in the tree.
func (r *bridgeRun) setCopy(hash, server string, tiers routers.Tiers) {
	r.model.copies[hash][server] = tiers
	c := routers.Chunk{Hash: hash, Parent: r.model.parents[hash]}
	c.NumTokens = bridgeRunBlockSize
	for id, tiers := range r.model.copies[hash] {
		c.Copies = append(c.Copies, routers.Copy{Server: id, Tiers: tiers})
	}
	r.tree.Update([]routers.Chunk{c})
}

// resolve is a GapResolver that bridges the chunks on the GPU.
func (r *bridgeRun) resolve(v *View, id routers.ChunkID, _ routers.Tiers) Bridge {
	if !r.onGPU[v.servers[0]][id.Hash] {
		return Bridge{}
	}
	return Bridge{Parent: r.model.parents[id.Hash], NumTokens: bridgeRunBlockSize, Tiers: allTiers}
}

// settleGaps lets the tree check its gaps once for each chunk, which is enough for the longest possible prompt.
func (r *bridgeRun) settleGaps() {
	const unlimitedBudget = 1 << 20
	for range bridgeRunChunks {
		r.tree.RecheckGaps(r.resolve, unlimitedBudget)
		for more := true; more; {
			more = r.tree.BridgeNewGaps(r.resolve, 1)
		}
	}
}

// checkReadersConverge lets each reader catch up in batches of random sizes, and compares it with the model.
func (r *bridgeRun) checkReadersConverge(step int) {
	r.t.Helper()
	for _, server := range bridgeRunServers {
		reader := r.readers[server]
		for atEnd := false; !atEnd; {
			atEnd = reader.read(r.views[server], 1+r.random.IntN(40))
		}
		got := reader.contents()
		want := r.model.bridgedContents(server, r.onGPU[server])
		if !maps.Equal(got, want) {
			r.t.Fatalf("seed %d, step %d, server %s: got %v, want %v", r.seed, step, server, got, want)
		}
	}
}

func (r *bridgeRun) checkRemovingAllCopiesEmptiesTree() {
	r.t.Helper()
	for hash := range r.model.parents {
		for _, server := range bridgeRunServers {
			r.setCopy(hash, server, 0)
		}
	}
	r.settleGaps()
	for range retainedEpochs + 1 {
		r.tree.AdvanceEpoch()
	}
	if numObjects(r.tree) > 0 || r.tree.HasGaps() || r.tree.Stats() != (Stats{}) {
		r.t.Fatalf("seed %d: got %d objects and stats %+v without any copies, want an empty tree",
			r.seed, numObjects(r.tree), r.tree.Stats())
	}
}

// bridgedContents returns what a router should know of a server. Each copy must be in a single tier.
func (f *fleetModel) bridgedContents(server string, onGPU map[string]bool) map[string]routers.Tiers {
	want := map[string]routers.Tiers{}
	for last := range f.parents {
		prefix := map[string]routers.Tiers{}
		isUsable := f.copies[last][server] != 0
		for hash := last; hash != "" && isUsable; hash = f.parents[hash] {
			prefix[hash] = f.copies[hash][server]
			if prefix[hash] == 0 { // A gap needs a bridge, which is published in the CPU tier.
				prefix[hash] = routers.CPU
				isUsable = onGPU[hash]
			}
		}
		if isUsable {
			maps.Copy(want, prefix)
		}
	}
	return want
}
