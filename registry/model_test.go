package registry_test

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/refmodel"
	"github.com/kvctrl/kvctrl/registry"
)

const second = registry.Micros(1_000_000)

// TestRegistry_MatchesReferenceModel tests that the registry agrees with the reference model after every random change,
// and that its state does not depend on shards, sweeps, snapshots or the way that messages are split into runs.
func TestRegistry_MatchesReferenceModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		variantOpts := registry.Options{Shards: 1 << rapid.IntRange(0, 3).Draw(t, "shards")}
		f := &modelFixture{
			model:   refmodel.New(registry.Options{}),
			reg:     registry.New(registry.Options{}),
			variant: registry.New(variantOpts),
			now:     1000 * second,
			nextSeq: make(map[registry.StreamRef]int64),
		}
		for range 5 {
			f.register(t)
		}
		// An action that is listed several times is chosen more often.
		t.Repeat(map[string]func(*rapid.T){
			"register":     f.register,
			"deregister":   f.deregister,
			"message":      f.message,
			"message 2":    f.message,
			"message 3":    f.message,
			"sync start":   f.syncStart,
			"sync batch":   f.syncBatch,
			"sync batch 2": f.syncBatch,
			"sync end":     f.syncEnd,
			"full sync":    f.fullSync,
			"accept batch": f.acceptBatch,
			"command":      f.command,
			"liveness":     f.reportLiveness,
			"raise level":  f.raiseLevel,
			"sweep":        func(t *rapid.T) { f.variant.Sweep(rapid.IntRange(0, 500).Draw(t, "slots")) },
			"reload":       func(t *rapid.T) { f.variant = registry.Reload(t, f.variant, variantOpts) },
			"lookup":       f.lookup,
			"peer lookup":  f.p2pLookup,
			"":             f.check, // runs after every action
		})
	})
}

// modelFixture applies the same changes to the reference model and two registries.
type modelFixture struct {
	model   *refmodel.Model
	reg     *registry.Registry
	variant *registry.Registry // has other shards, gets shorter runs, and is swept and restored at random

	now     registry.Micros
	nextSeq map[registry.StreamRef]int64
	syncs   int
}

var (
	anyInstance = rapid.SampledFrom([]string{"a", "b", "c"})
	anyLocation = rapid.SampledFrom([]string{registry.CPULocation, registry.CPULocation, "disk"})
	anySyncID   = rapid.SampledFrom([]string{"s", "t"})
	anyKey      = rapid.Map(rapid.IntRange(1, refmodel.MaxKey), func(k int) registry.Key { return registry.Key(k) })
	anyKeys     = rapid.SliceOfN(anyKey, 0, 8)
)

func drawWorker(t *rapid.T) registry.WorkerRef {
	return registry.WorkerRef{Instance: anyInstance.Draw(t, "instance"), Worker: rapid.Int64Range(0, 1).Draw(t, "rank")}
}

func drawStream(t *rapid.T) registry.StreamRef {
	return registry.StreamRef{WorkerRef: drawWorker(t), Location: anyLocation.Draw(t, "location")}
}

// drawTimestamp returns the current time, or sometimes that of a delayed message.
func (f *modelFixture) drawTimestamp(t *rapid.T) registry.Micros {
	if rapid.IntRange(0, 9).Draw(t, "delayed") == 0 {
		return f.now - rapid.SampledFrom([]registry.Micros{second, 2 * second, 15 * second}).Draw(t, "delay")
	}
	return f.now
}

// wantSame checks that a change has returned the same result on both registries.
func wantSame[R any](t *rapid.T, fromReg, fromVariant R) {
	t.Helper()
	if diff := cmp.Diff(fromReg, fromVariant); diff != "" {
		t.Fatalf("results differ (-registry +variant):\n%s", diff)
	}
}

func (f *modelFixture) check(t *rapid.T) {
	if f.reg.Digest() != f.variant.Digest() {
		t.Fatalf("digests differ (-registry +variant):\n%s", cmp.Diff(f.reg.State(), f.variant.State()))
	}
	testutil.Must(t, f.model.Check(f.reg))
}

func (f *modelFixture) register(t *rapid.T) {
	r := registry.Registration{
		WorkerRef: drawWorker(t), IP: "h", ByHeartbeat: rapid.Bool().Draw(t, "by heartbeat"), At: f.drawTimestamp(t),
	}
	if peer := rapid.SampledFrom([]string{"", "p", "q"}).Draw(t, "peer"); peer != "" {
		r.PeerInitURL = &peer
	}
	wantSame(t, f.reg.Register(r), f.variant.Register(r))
	f.model.Register(r)
}

func (f *modelFixture) deregister(t *rapid.T) {
	ref, at := drawWorker(t), f.drawTimestamp(t)
	got := f.reg.Deregister(ref, at)
	wantSame(t, got, f.variant.Deregister(ref, at))
	if want := f.model.Deregister(ref, at); got != want {
		t.Fatalf("Deregister(%v) = %t, want %t", ref, got, want)
	}
}

type operation struct {
	key   registry.Key
	evict bool
	seq   int64
}

func (f *modelFixture) message(t *rapid.T) { f.messageOn(t, drawStream(t)) }

// messageOn applies a message of admits and evicts. Sometimes its sequence numbers jump, or another replica's session
// delivers it.
func (f *modelFixture) messageOn(t *rapid.T, stream registry.StreamRef) {
	header := registry.Ops{
		Stream:   stream,
		Numbered: rapid.IntRange(0, 9).Draw(t, "numbered") > 0,
		Session:  registry.SessionID{rapid.SampledFrom([]byte{1, 1, 1, 2, 3}).Draw(t, "session")},
		At:       f.drawTimestamp(t),
	}
	var ops []operation
	for range rapid.IntRange(1, 12).Draw(t, "operations") {
		if rapid.IntRange(0, 19).Draw(t, "jump") == 0 {
			f.nextSeq[stream] = rapid.Int64Range(0, 5).Draw(t, "seq")
		}
		evict := rapid.IntRange(0, 2).Draw(t, "evict") == 0
		ops = append(ops, operation{key: anyKey.Draw(t, "key"), evict: evict, seq: f.nextSeq[stream]})
		f.nextSeq[stream]++
	}

	var got, gotVariant, want int
	for _, run := range splitIntoRuns(header, ops, 0) {
		got += f.reg.ApplyOps(run).Late
		want += f.model.ApplyOps(run)
	}
	for _, run := range splitIntoRuns(header, ops, rapid.Uint32().Draw(t, "extra splits")) {
		gotVariant += f.variant.ApplyOps(run).Late
	}
	if got != want || gotVariant != want {
		t.Fatalf("late operations = %d (variant: %d), want %d", got, gotVariant, want)
	}
}

// splitIntoRuns starts a new run wherever the sequence numbers jump, and at each index whose bit is set in extraSplits.
func splitIntoRuns(header registry.Ops, ops []operation, extraSplits uint32) (runs []registry.Ops) {
	for i, op := range ops {
		jumps := i > 0 && header.Numbered && op.seq != ops[i-1].seq+1
		if i == 0 || jumps || extraSplits&(1<<i) != 0 {
			header.First, header.Continues = op.seq, i > 0
			runs = append(runs, header)
		}
		run := &runs[len(runs)-1]
		if n := len(run.Keys); op.evict {
			run.Evict = append(run.Evict, make(registry.Bitmap, n/8+1-len(run.Evict))...)
			run.Evict[n/8] |= 1 << (n % 8)
		}
		run.Keys = append(run.Keys, op.key)
	}
	return runs
}

func (f *modelFixture) syncStart(t *rapid.T) {
	f.applySyncStart(t, drawStream(t), anySyncID.Draw(t, "id"), rapid.Int64Range(0, 3).Draw(t, "batches"))
}

func (f *modelFixture) syncBatch(t *rapid.T) {
	f.applySyncBatch(t, drawStream(t), anySyncID.Draw(t, "id"), rapid.Int64Range(0, 3).Draw(t, "batch"))
}

func (f *modelFixture) syncEnd(t *rapid.T) { f.applySyncEnd(t, drawStream(t), anySyncID.Draw(t, "id")) }

// fullSync applies a complete sync, with its batches in random order and events between them.
func (f *modelFixture) fullSync(t *rapid.T) {
	f.syncs++
	stream, id := drawStream(t), fmt.Sprint("full-", f.syncs)
	f.applySyncStart(t, stream, id, 3)
	for _, batch := range rapid.Permutation([]int64{0, 1, 2}).Draw(t, "order") {
		if rapid.Bool().Draw(t, "event") {
			f.messageOn(t, stream)
		}
		f.applySyncBatch(t, stream, id, batch)
		f.check(t)
	}
	f.applySyncEnd(t, stream, id)
}

func (f *modelFixture) applySyncStart(t *rapid.T, stream registry.StreamRef, id string, batches int64) {
	totalKeys := rapid.Int64Range(0, 1).Draw(t, "total keys")
	start := registry.SyncStart{Stream: stream, SyncID: id, BatchCount: batches, TotalKeys: totalKeys, At: f.now}
	wantSame(t, f.reg.SyncStart(start), f.variant.SyncStart(start))
	f.model.SyncStart(start)
}

func (f *modelFixture) applySyncBatch(t *rapid.T, stream registry.StreamRef, id string, batchID int64) {
	batch := registry.SyncBatch{Stream: stream, SyncID: id, BatchID: batchID, Keys: anyKeys.Draw(t, "keys"), At: f.now}
	wantSame(t, f.reg.SyncBatch(batch), f.variant.SyncBatch(batch))
	f.model.SyncBatch(batch)
}

func (f *modelFixture) applySyncEnd(t *rapid.T, stream registry.StreamRef, id string) {
	end := registry.SyncEnd{Stream: stream, SyncID: id, At: f.now}
	wantSame(t, f.reg.SyncEnd(end), f.variant.SyncEnd(end))
	f.model.SyncEnd(end)
}

func (f *modelFixture) acceptBatch(t *rapid.T) {
	session := registry.SessionID{rapid.ByteRange(0, 2).Draw(t, "session")}
	number := rapid.Uint64Range(0, 9).Draw(t, "number")
	wantSame(t, f.reg.AcceptBatch(session, number), f.variant.AcceptBatch(session, number))
	if f.reg.AcceptBatch(session, number) || f.variant.AcceptBatch(session, number) {
		t.Fatalf("second AcceptBatch(%d) = true, want false", number)
	}
}

// command applies a random step of an operator's move command, or a new term, which interrupts it.
func (f *modelFixture) command(t *rapid.T) {
	id := rapid.SampledFrom([]string{"e", "f", "g"}).Draw(t, "id")
	term := rapid.Uint64Range(0, 2).Draw(t, "term")
	switch rapid.IntRange(0, 3).Draw(t, "step") {
	case 0:
		dest := registry.Target{Instance: "a", Location: registry.CPULocation}
		create := registry.EventCreate{ID: id, Kind: registry.CommandMove, Dest: dest, Term: term, At: f.now}
		wantSame(t, f.reg.CreateEvent(create), f.variant.CreateEvent(create))
		f.model.CreateEvent(create)
	case 1:
		run := registry.EventRun{ID: id, Term: term, Workers: []registry.WorkerRef{drawWorker(t)}, At: f.now}
		wantSame(t, fmt.Sprint(f.reg.RunEvent(run)), fmt.Sprint(f.variant.RunEvent(run)))
		f.model.RunEvent(run)
	case 2:
		finish := registry.EventFinish{ID: id, Term: term, State: registry.EventDone, At: f.now}
		if rapid.Bool().Draw(t, "confirm") {
			finish.Confirm = &registry.Confirmation{Key: anyKey.Draw(t, "key"), Ranks: []int64{0}}
		}
		wantSame(t, fmt.Sprint(f.reg.FinishEvent(finish)), fmt.Sprint(f.variant.FinishEvent(finish)))
		f.model.FinishEvent(finish)
	case 3:
		begin := registry.TermBegin{Term: term, Node: "n", At: f.now}
		wantSame(t, f.reg.BeginTerm(begin), f.variant.BeginTerm(begin))
		f.model.BeginTerm(begin)
	}
}

// reportLiveness advances the time. It disables the timeouts, which the scenario files and ingest's TestModel cover.
func (f *modelFixture) reportLiveness(t *rapid.T) {
	f.now += rapid.SampledFrom([]registry.Micros{1, second, 6 * second, 50 * second}).Draw(t, "time")
	report := registry.LivenessReport{
		At: f.now, SuspectAfter: -1, SyncTimeout: -1,
		LastSeen: []registry.LastSeen{{WorkerRef: drawWorker(t), Any: f.now}},
	}
	f.reg.ApplyLivenessReport(report)
	f.variant.ApplyLivenessReport(report)
	f.model.ApplyLivenessReport(report)
}

func (f *modelFixture) raiseLevel(t *rapid.T) {
	level := rapid.SampledFrom([]int{registry.Level2, registry.NewestLevel}).Draw(t, "level")
	f.reg.RaiseLevel(level)
	f.variant.RaiseLevel(level)
	f.model.RaiseLevel(level)
}

func (f *modelFixture) lookup(t *rapid.T) {
	keys := anyKeys.Draw(t, "keys")
	testutil.Must(t, f.model.CheckLookup(f.reg, "", keys))
	testutil.Must(t, f.model.CheckLookup(f.variant, anyInstance.Draw(t, "instance"), keys))
}

func (f *modelFixture) p2pLookup(t *rapid.T) {
	keys := anyKeys.Draw(t, "keys")
	requester := registry.WorkerRef{
		Instance: rapid.SampledFrom([]string{"a", "x"}).Draw(t, "requester"),
		Worker:   rapid.Int64Range(0, 2).Draw(t, "rank"),
	}
	testutil.Must(t, f.model.CheckP2PLookup(f.reg, requester, keys))
	testutil.Must(t, f.model.CheckP2PLookup(f.variant, requester, keys))
}
