package fsm

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/registry"
)

// generateLogWithMarks returns the log of generateLog, mixed with commands that change marks and with workers that
// announce the plugin. Both have an effect only once the format level has been raised.
func generateLogWithMarks(seed uint64, entries int) []*raft.Log {
	g := &logGenerator{rng: rand.New(rand.NewPCG(seed, 8)), now: sampleAt}
	for _, entry := range generateLog(seed, entries) {
		if entry.Type != raft.LogCommand {
			continue
		}
		g.term = entry.Term
		g.add(entry.Data)
		switch g.rng.IntN(16) {
		case 0, 1:
			g.markChunks()
		case 2:
			g.announcePlugin(entry.Index)
		}
	}
	return g.log
}

// announcePlugin adds a heartbeat in which a worker announces the plugin, with features that vary with the index.
func (g *logGenerator) announcePlugin(index uint64) {
	// generateLog advances by at most 3 s per entry, so this time is not before the worker's registration.
	g.now = sampleAt + registry.Micros(index)*3_000_000
	b := NewBatch(registry.SessionID{0xff})
	b.Register(registry.Registration{
		WorkerRef: g.worker(), At: g.now, ByHeartbeat: true, Plugin: true,
		ReleasesPins: index%2 == 0, SeparatesScopes: index%4 == 0, PluginProtocol: int64(index % 5),
	})
	g.add(b.Encode(index, sampleAt))
}

// markChunks adds a command that creates, shortens or removes marks.
func (g *logGenerator) markChunks() {
	id := fmt.Sprintf("Compress-%d", len(g.log))
	g.add(EncodeCreateEvent(registry.EventCreate{ID: id, Kind: registry.CommandCompress, Term: g.term, At: g.now}))
	effects := registry.EventEffects{ID: id, Term: g.term, Warnings: []string{id}}
	for _, kind := range []registry.MarkKind{
		registry.MarkCompressed, registry.MarkCompressedPrompt, registry.MarkMoved, registry.MarkPinned,
	} {
		stream := g.stream()
		ranks := []int64{0, 1}
		evictions := []int64{2, 2, 1, 0, -2}
		effects.Marks = append(effects.Marks, registry.MarkChange{
			Target:    registry.Target{Instance: stream.Instance, Location: stream.Location},
			Ranks:     ranks[stream.Worker:], // both ranks, or only the second
			Kind:      kind,
			Keys:      g.keys(20),
			Head:      g.rng.Uint64(),
			Evictions: evictions[g.rng.IntN(len(evictions))],
		})
	}
	g.add(EncodeEventEffects(effects))
}

// Marks are kept in maps, so replicas agree on them only if snapshots and digests sort them.
func TestSnapshot_Marks(t *testing.T) {
	log := generateLogWithMarks(2, 400)
	f, _ := newFSM(t)
	f.ApplyBatch(log)
	if got := len(f.Registry().State().MarkSets); got < 10 {
		t.Fatalf("got %d sets of marks, want at least 10", got)
	}
	replayed, _ := newFSM(t)
	replayed.ApplyBatch(log)
	checkSameState(t, replayed, f)
	restored, _ := newFSM(t)
	if err := restore(restored, persist(t, f)); err != nil {
		t.Fatal(err)
	}
	checkSameState(t, restored, f)
}
