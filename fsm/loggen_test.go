package fsm

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/registry"
)

// logGenerator holds the state of generateLog.
type logGenerator struct {
	rng          *rand.Rand
	log          []*raft.Log
	now          registry.Micros
	term         uint64
	sessions     [3]registry.SessionID // one per replica
	batchNumbers [3]uint64
	delayed      [3][]byte // a batch that reaches the log only on its replica's next turn
	nextSeq      map[registry.StreamRef]int64
	events       int
	raised       bool // the format level has been raised
}

// generateLog returns a pseudorandom log in which a few workers register, admit and evict keys, lose operations, switch
// replicas, sync and leave, mixed with commands, liveness reports and new terms. With an even seed, the format level is
// raised halfway through.
//
// Golden files depend on its exact output, so write another generator instead of changing this one.
func generateLog(seed uint64, entries int) []*raft.Log {
	g := &logGenerator{rng: rand.New(rand.NewPCG(seed, 7)), now: sampleAt, nextSeq: map[registry.StreamRef]int64{}}
	for i := range g.sessions {
		g.sessions[i][0] = byte(i + 1)
	}
	g.add(g.beginTerm())
	for len(g.log) < entries {
		if seed%2 == 0 && len(g.log) >= entries/2 && !g.raised {
			g.raised = true
			g.add(EncodeRaiseLevel(registry.NewestLevel))
		}
		g.now += registry.Micros(g.rng.IntN(3_000_000))
		g.add(g.entry())
	}
	return g.log
}

// add appends an entry, and sometimes one of Raft's configuration entries, which the FSM must skip.
func (g *logGenerator) add(entry []byte) {
	g.log = append(g.log, &raft.Log{Index: uint64(len(g.log)) + 1, Term: g.term, Type: raft.LogCommand, Data: entry})
	if g.rng.IntN(20) == 0 {
		g.log = append(g.log, &raft.Log{Index: uint64(len(g.log)) + 1, Term: g.term, Type: raft.LogConfiguration,
			Data: []byte{0x81, 0xa7}})
	}
}

func (g *logGenerator) beginTerm() []byte {
	g.term++
	return EncodeTermBegin(registry.TermBegin{Term: g.term, Node: fmt.Sprintf("node-%d", g.rng.IntN(3)), At: g.now})
}

func (g *logGenerator) worker() registry.WorkerRef {
	return registry.WorkerRef{Instance: fmt.Sprintf("vllm-%d", g.rng.IntN(3)), Worker: int64(g.rng.IntN(2))}
}

func (g *logGenerator) stream() registry.StreamRef {
	return registry.StreamRef{WorkerRef: g.worker(),
		Location: []string{"LocalCPUBackend", "LocalDiskBackend"}[g.rng.IntN(2)]}
}

// generatedKeys is the number of different keys in a generated log.
const generatedKeys = 400

// scatteredKey returns the key with the given number. The odd multiplier spreads the numbers over all shards.
func scatteredKey(number uint64) registry.Key { return registry.Key(number * 0x9e3779b97f4a7c15) }

func (g *logGenerator) keys(n int) []registry.Key {
	keys := make([]registry.Key, n)
	for i := range keys {
		keys[i] = scatteredKey(g.rng.Uint64N(generatedKeys))
	}
	return keys
}

// entry returns a random entry. Half of them are worker batches.
func (g *logGenerator) entry() []byte {
	id := func() string { return fmt.Sprintf("Event-%d", g.rng.IntN(g.events+1)) }
	switch g.rng.IntN(16) {
	case 0:
		return g.beginTerm()
	case 1:
		l := registry.LivenessReport{At: g.now, SyncTimeout: 40_000_000}
		for range g.rng.IntN(5) {
			heard := registry.LastSeen{WorkerRef: g.worker(), Any: g.now}
			if g.rng.IntN(2) == 1 {
				heard.Heartbeat = g.now
			}
			l.LastSeen = append(l.LastSeen, heard)
		}
		if g.rng.IntN(4) == 0 {
			l.Expired = append(l.Expired, g.worker())
		}
		return EncodeLivenessReport(l)
	case 2:
		g.events++
		return EncodeCreateEvent(registry.EventCreate{ID: id(), Kind: registry.CommandPin,
			Source: registry.Target{Instance: "vllm-0"},
			Dest:   registry.Target{Instance: "vllm-0"},
			Tokens: 7, Term: g.term, At: g.now})
	case 3:
		return EncodeRunEvent(registry.EventRun{ID: id(), Term: g.term, Workers: []registry.WorkerRef{g.worker()},
			At: g.now})
	case 4:
		return EncodeFinishEvent(registry.EventFinish{ID: id(), Term: g.term, State: registry.EventDone,
			NumTokens: 7, At: g.now,
			Workers: []registry.WorkerOutcome{{WorkerRef: g.worker(), State: registry.EventDone, NumTokens: 7}},
			Confirm: g.confirmation()})
	case 5:
		n := fmt.Sprintf("node-%d", g.rng.IntN(3))
		return EncodeSetMember(registry.Member{NodeID: n, PeerAddr: n + ":1",
			URL: fmt.Sprintf("http://%s:%d", n, g.rng.IntN(2)), Voter: g.rng.IntN(2) == 0})
	case 6:
		return EncodeRemoveMember(fmt.Sprintf("node-%d", g.rng.IntN(3)))
	case 7:
		return seal([]byte{200, 1, 0, 8, 'x'}) // an unknown type that may be ignored
	}
	return g.batch()
}

// confirmation makes every other command wait for a key, which may or may not arrive.
func (g *logGenerator) confirmation() *registry.Confirmation {
	if g.events%2 == 0 {
		return nil
	}
	return &registry.Confirmation{Key: scatteredKey(uint64(g.events)), Ranks: []int64{0}}
}

// batch returns a random replica's next batch. Some batches are delayed, so that others overtake them.
func (g *logGenerator) batch() []byte {
	replica := g.rng.IntN(len(g.sessions))
	if entry := g.delayed[replica]; entry != nil {
		g.delayed[replica] = nil
		return entry
	}
	b := NewBatch(g.sessions[replica])
	for range 1 + g.rng.IntN(6) {
		g.record(b)
	}
	if g.rng.IntN(8) != 0 { // Otherwise the number repeats, as in a retry.
		g.batchNumbers[replica]++
	}
	entry := b.Encode(g.batchNumbers[replica], g.now)
	if g.rng.IntN(8) != 0 {
		return entry
	}
	g.delayed[replica] = entry
	return g.batch()
}

// record adds a random record to b.
func (g *logGenerator) record(b *Batch) {
	stream := g.stream()
	syncID := fmt.Sprintf("sync-%d", g.rng.IntN(2))
	switch g.rng.IntN(12) {
	case 0, 1:
		r := registry.Registration{WorkerRef: stream.WorkerRef, IP: "10.0.0.1", Port: int64(g.rng.IntN(2)), At: g.now,
			ByHeartbeat: g.rng.IntN(3) > 0}
		if g.rng.IntN(2) == 0 {
			r.PeerInitURL = &sampleURL
		}
		b.Register(r)
	case 2:
		if g.rng.IntN(4) == 0 {
			b.Deregister(stream.WorkerRef, g.now)
		}
	case 3:
		b.SyncStart(registry.SyncStart{Stream: stream, SyncID: syncID, TotalKeys: 20, BatchCount: 2, At: g.now})
	case 4, 5:
		b.SyncBatch(registry.SyncBatch{Stream: stream, SyncID: syncID, BatchID: int64(g.rng.IntN(2)),
			Keys: g.keys(10), At: g.now})
	case 6:
		b.SyncEnd(registry.SyncEnd{Stream: stream, SyncID: syncID, TotalKeys: 20, At: g.now})
	default:
		o := registry.Ops{Stream: stream, Keys: g.keys(1 + g.rng.IntN(30)), Numbered: true,
			First: g.nextSeq[stream], At: g.now}
		o.Evict = make(registry.Bitmap, 4)
		for i := range o.Keys {
			if g.rng.IntN(3) == 0 {
				o.Evict[i/8] |= 1 << (i % 8)
			}
		}
		if g.rng.IntN(20) == 0 {
			o.First++ // a lost operation
		}
		g.nextSeq[stream] = o.First + int64(len(o.Keys))
		b.Ops(o)
	}
}

// TestGenerateLog_CoversEdgeCases tests that a generated log contains the cases that the other tests rely on.
func TestGenerateLog_CoversEdgeCases(t *testing.T) {
	f := newPopulatedFSM(t, 3, 2000)
	totals, stats := f.Registry().Totals(), f.Stats()
	if totals.Late == 0 || totals.Gaps == 0 || totals.LossyStreams == 0 || stats.Duplicates == 0 ||
		totals.Sessions < 3 {
		t.Errorf("got %+v and %+v, want late operations, gaps, lossy streams, duplicates and 3 sessions", totals, stats)
	}
}
