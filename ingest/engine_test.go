package ingest

import (
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// The retry limits of a full sync in LMCache's full_sync_sender.py.
const (
	maxSyncStarts  = 3
	maxSyncPolls   = 60
	maxSyncResends = 3
)

// fakeEngine is a scripted worker with real sockets, which tracks the keys in its CPU cache. It is not safe for
// concurrent use.
type fakeEngine struct {
	ts     *testServer
	name   string
	dealer *client
	push   *client
	sent   *atomic.Uint64 // messages that all engines together have sent to the PULL socket

	held       map[lmcache.Key]bool
	nextSeq    int64
	syncNumber int // identifies the latest sync

	batchKeys int // keys per sync batch
	// drop, if not nil, selects the sync messages that are lost. part is "start", "accepted" (the response to the
	// start), "batch" or "end"; number is the batch's ID; and round is 0 for the first attempt.
	drop func(part string, number, round int) bool
	// afterBatch, if not nil, is called after each batch of a sync's first round.
	afterBatch func()
}

// newEngines returns unregistered engines. Call it once per server, because the engines share a message counter.
func (ts *testServer) newEngines(names ...string) []*fakeEngine {
	sent := new(atomic.Uint64)
	var out []*fakeEngine
	for _, name := range names {
		out = append(out, &fakeEngine{ts: ts, name: name, dealer: ts.dialReply(), push: ts.dialPull(), sent: sent,
			held: make(map[lmcache.Key]bool), batchKeys: 2})
	}
	return out
}

func (e *fakeEngine) register() {
	e.ts.t.Helper()
	wantType(e.ts.t, e.dealer.call(registerMsg(e.name)), "RegisterRetMsg")
}

// apply changes the engine's cache, and returns the message that reports the change.
func (e *fakeEngine) apply(kind lmcache.OpKind, keys ...lmcache.Key) lmcache.Message {
	m := admitMsg(e.name, registry.CPULocation, e.nextSeq, keys...)
	for i := range m.Operations {
		m.Operations[i].Kind = kind
		if kind == lmcache.Admit {
			e.held[keys[i]] = true
		} else {
			delete(e.held, keys[i])
		}
	}
	e.nextSeq += int64(len(keys))
	return m
}

func (e *fakeEngine) admit(keys ...lmcache.Key) { e.send(e.apply(lmcache.Admit, keys...)) }
func (e *fakeEngine) evict(keys ...lmcache.Key) { e.send(e.apply(lmcache.Evict, keys...)) }

// loseEvents changes the cache without sending the events. The engine's next message reveals the gap.
func (e *fakeEngine) loseEvents(kind lmcache.OpKind, keys ...lmcache.Key) { e.apply(kind, keys...) }

func (e *fakeEngine) send(ms ...lmcache.Message) {
	e.push.send(ms...)
	e.sent.Add(uint64(len(ms)))
}

func (e *fakeEngine) keys() []lmcache.Key { return slices.Sorted(maps.Keys(e.held)) }

// waitApplied waits until the messages of all engines are applied.
func (e *fakeEngine) waitApplied() {
	e.ts.t.Helper()
	eventually(e.ts.t, "all messages are received", func() bool {
		return e.ts.server.Stats().Pull.Messages >= e.sent.Load()
	})
	e.ts.waitApplied()
}

// heartbeatRequestsSync sends a heartbeat, and reports whether the response requests a full sync.
func (e *fakeEngine) heartbeatRequestsSync() bool {
	e.ts.t.Helper()
	resp := e.dealer.call(heartbeatMsg(e.name))
	wantType(e.ts.t, resp, "HeartbeatRetMsg")
	commands := resp.(*lmcache.HeartbeatRetMsg).Commands
	return len(commands) == 1 && commands[0].CommandType == "full_sync"
}

func (e *fakeEngine) drops(part string, number, round int) bool {
	return e.drop != nil && e.drop(part, number, round)
}

func (e *fakeEngine) startMsg(keys, batches int) *lmcache.FullSyncStartMsg {
	return &lmcache.FullSyncStartMsg{InstanceID: e.name, WorkerID: 1, Location: registry.CPULocation,
		SyncID: e.syncID(), TotalKeys: int64(keys), BatchCount: int64(batches)}
}

func (e *fakeEngine) batchMsg(number int, keys []lmcache.Key) *lmcache.FullSyncBatchMsg {
	return &lmcache.FullSyncBatchMsg{InstanceID: e.name, WorkerID: 1, Location: registry.CPULocation,
		SyncID: e.syncID(), BatchID: int64(number), Keys: keys}
}

func (e *fakeEngine) endMsg(keys int) *lmcache.FullSyncEndMsg {
	return &lmcache.FullSyncEndMsg{InstanceID: e.name, WorkerID: 1, Location: registry.CPULocation, SyncID: e.syncID(),
		ActualTotalKeys: int64(keys)}
}

func (e *fakeEngine) statusMsg() *lmcache.FullSyncStatusMsg {
	return &lmcache.FullSyncStatusMsg{InstanceID: e.name, WorkerID: 1, SyncID: e.syncID()}
}

func (e *fakeEngine) syncID() string { return fmt.Sprintf("%s_1_%08x", e.name, e.syncNumber) }

func (e *fakeEngine) syncStatus() *lmcache.FullSyncStatusRetMsg {
	e.ts.t.Helper()
	resp := e.dealer.call(e.statusMsg())
	wantType(e.ts.t, resp, "FullSyncStatusRetMsg")
	return resp.(*lmcache.FullSyncStatusRetMsg)
}

// startSync splits the engine's keys into batches, and sends the start message of a new sync.
func (e *fakeEngine) startSync() (batches [][]lmcache.Key, accepted bool) {
	e.ts.t.Helper()
	e.syncNumber++
	batches = slices.Collect(slices.Chunk(e.keys(), e.batchKeys))
	if len(batches) == 0 {
		batches = [][]lmcache.Key{nil}
	}
	for attempt := range maxSyncStarts {
		if e.drops("start", 0, attempt) {
			continue
		}
		resp, ok := e.dealer.call(e.startMsg(len(e.held), len(batches))).(*lmcache.FullSyncStartRetMsg)
		if ok && resp.Accepted && !e.drops("accepted", 0, attempt) {
			return batches, true
		}
	}
	return batches, false
}

// fullSync runs a full sync as LMCache's worker does, and returns how many status requests the
// engine sent until it was allowed to unfreeze, or -1 if it gave up.
func (e *fakeEngine) fullSync() (polls int) {
	e.ts.t.Helper()
	batches, accepted := e.startSync()
	if !accepted {
		return -1
	}
	count := len(e.held)
	for i, keys := range batches {
		if !e.drops("batch", i, 0) {
			e.send(e.batchMsg(i, keys))
		}
		if e.afterBatch != nil {
			e.afterBatch()
		}
	}
	if !e.drops("end", 0, 0) {
		e.send(e.endMsg(count))
	}
	for poll, round := 1, 0; poll <= maxSyncPolls; poll++ {
		e.waitApplied() // LMCache sleeps for 5 s here.
		st := e.syncStatus()
		if st.CanExitFreeze {
			return poll
		}
		if len(st.MissingBatches) == 0 || round == maxSyncResends {
			continue
		}
		round++
		for _, i := range st.MissingBatches {
			if !e.drops("batch", int(i), round) {
				e.send(e.batchMsg(int(i), batches[i]))
			}
		}
		if !e.drops("end", 0, round) {
			e.send(e.endMsg(count))
		}
	}
	return -1
}

// mustSync runs a full sync, which must be complete at the first status request.
func (e *fakeEngine) mustSync() {
	e.ts.t.Helper()
	if polls := e.fullSync(); polls != 1 {
		e.ts.t.Fatalf("%s: fullSync() = %d status requests, want 1", e.name, polls)
	}
}

// wantSyncRequest sends a heartbeat, whose response must request a full sync.
func (e *fakeEngine) wantSyncRequest() {
	e.ts.t.Helper()
	if !e.heartbeatRequestsSync() {
		e.ts.t.Fatalf("%s: got no command in the heartbeat response, want full_sync", e.name)
	}
}

// checkIndex waits until all messages are applied, and checks that the registry has exactly the engine's keys.
func (e *fakeEngine) checkIndex(when string) {
	e.ts.t.Helper()
	e.waitApplied()
	reg := e.ts.log.Registry()
	info, _ := reg.Worker(workerRef(e.name))
	if info.Keys != int64(len(e.held)) {
		e.ts.t.Errorf("%s: got %d keys for %s, want %d", when, info.Keys, e.name, len(e.held))
	}
	for k := range e.held {
		if !slices.Contains(reg.Holders(registry.Key(k)), e.stream()) {
			e.ts.t.Errorf("%s: key %d of %s is missing from the index", when, k, e.name)
			return
		}
	}
}

func (e *fakeEngine) stream() registry.StreamRef {
	return registry.StreamRef{WorkerRef: workerRef(e.name), Location: registry.CPULocation}
}
