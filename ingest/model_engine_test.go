package ingest

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	cpuLocation  = registry.CPULocation
	diskLocation = "LocalDiskBackend"
)

// simEngine is one worker process in TestModel. It tracks the real contents of its caches and implements LMCache's side
// of the protocol. Each of its three connections may lead to a different replica.
type simEngine struct {
	sim             *simulation
	ref             registry.WorkerRef
	peerURL         *string
	port            int64 // unique to this process
	process         int   // counts all processes of the scenario
	stopped         bool  // it has exited, or its registration timed out
	registered      bool  // it has received the response to its registration
	sendsHeartbeats bool

	// overlapsPredecessor means that messages of the worker's previous process may be applied after this one has
	// registered. Their sequence numbers can then mask the loss of this process's own messages.
	overlapsPredecessor bool
	lost                map[string]bool // whether operations were lost, by location

	cache   map[string]map[lmcache.Key]bool // by location
	queue   map[string][]queuedOp           // unsent operations, by location
	nextSeq map[string]int64                // by location

	push                     *pushConn
	replyConn, heartbeatConn dealerConn
	sync                     *engineSync // the running sync, or nil
	syncs                    int         // how many it has started
}

// queuedOp is an operation that has not been sent yet.
type queuedOp struct {
	op        lmcache.KVOp
	racesWith *engineSync // the sync that had listed its keys but was not yet accepted, if any
}

// pushConn is a connection to a PULL socket. Its frames can still be delivered after the engine has reconnected.
type pushConn struct {
	to     *simReplica
	owner  *simEngine
	frames [][]byte
}

// dealerConn is a connection to a ROUTER, with one request at a time.
type dealerConn struct {
	identity  string
	pending   lmcache.Message // the request that awaits a response, or nil
	delivered bool            // a replica has received it
	sentAt    time.Time
}

type syncStage uint8

const (
	syncRequested syncStage = iota // a heartbeat response has requested a sync
	syncListed                     // the engine is frozen and has listed its keys
	syncSending                    // the start was accepted
	syncPolling                    // all batches and the end message are sent
)

// engineSync is the engine's side of a full sync, which follows LMCache's full_sync_sender.py.
type engineSync struct {
	id          string
	stage       syncStage
	frozenAt    time.Time
	batches     [][]lmcache.Key
	rejections  int
	batchesSent int
	polls       int
	resends     int
	polledAt    time.Time
	racingOps   []lmcache.KVOp // operations between the listing of the keys and the acceptance of the start
}

// startEngine starts a new process for a worker, and sends its registration.
func (sim *simulation) startEngine(ref registry.WorkerRef, sendsHeartbeats bool, peer *string) *simEngine {
	sim.processes++
	e := &simEngine{
		sim:             sim,
		ref:             ref,
		peerURL:         peer,
		port:            int64(8000 + sim.processes),
		process:         sim.processes,
		sendsHeartbeats: sendsHeartbeats,
		lost:            make(map[string]bool),
		cache:           make(map[string]map[lmcache.Key]bool),
		queue:           make(map[string][]queuedOp),
		nextSeq:         make(map[string]int64),
	}
	sim.engines = append(sim.engines, e)
	if i := slices.IndexFunc(sim.newest, func(old *simEngine) bool { return old.ref == ref }); i >= 0 {
		sim.newest[i] = e
		e.overlapsPredecessor = len(sim.delayed) > 0 ||
			slices.ContainsFunc(sim.replicas, (*simReplica).hasQueuedRecords)
	} else {
		sim.newest = append(sim.newest, e)
	}
	e.connect(sim.replicas[sim.processes%len(sim.replicas)])
	e.dial(&e.replyConn)
	e.dial(&e.heartbeatConn)
	e.request(&e.replyConn, &lmcache.RegisterMsg{InstanceID: ref.Instance, WorkerID: ref.Worker, IP: "10.0.0.1",
		Port: e.port, PeerInitURL: peer})
	return e
}

// connect opens a new connection for events.
func (e *simEngine) connect(to *simReplica) {
	e.push = &pushConn{to: to, owner: e}
	e.sim.pushConns = append(e.sim.pushConns, e.push)
}

// dial opens a new connection to a ROUTER socket. A pending request is lost.
func (e *simEngine) dial(d *dealerConn) {
	delete(e.sim.dealers, d.identity)
	e.sim.identities++
	*d = dealerConn{identity: fmt.Sprint(e.sim.identities)}
	e.sim.dealers[d.identity] = e
}

func (e *simEngine) request(d *dealerConn, req lmcache.Message) {
	d.pending, d.delivered, d.sentAt = req, false, time.Now()
}

// apply admits or evicts a key and queues the event. It returns false if the cache did not change.
func (e *simEngine) apply(location string, key lmcache.Key, kind lmcache.OpKind) bool {
	if e.cache[location] == nil {
		e.cache[location] = make(map[lmcache.Key]bool)
	}
	if e.cache[location][key] == (kind == lmcache.Admit) {
		return false
	}
	if kind == lmcache.Admit {
		e.cache[location][key] = true
	} else {
		delete(e.cache[location], key)
	}
	q := queuedOp{op: lmcache.KVOp{Kind: kind, Key: key}}
	if location == cpuLocation && e.sync != nil && e.sync.stage == syncListed {
		q.racesWith = e.sync
	}
	e.queue[location] = append(e.queue[location], q)
	return true
}

// flush sends the queued operations, in one message per location.
func (e *simEngine) flush() {
	for _, location := range []string{cpuLocation, diskLocation} {
		if len(e.queue[location]) == 0 {
			continue
		}
		msg := &lmcache.BatchedKVOperationMsg{InstanceID: e.ref.Instance, WorkerID: e.ref.Worker, Location: location}
		for _, q := range e.queue[location] {
			q.op.Seq = e.nextSeq[location]
			e.nextSeq[location]++
			msg.Operations = append(msg.Operations, q.op)
			if q.racesWith != nil {
				q.racesWith.racingOps = append(q.racesWith.racingOps, q.op)
			}
		}
		e.queue[location] = nil
		e.send(msg)
	}
}

func (e *simEngine) send(msg lmcache.Message) {
	e.push.frames = append(e.push.frames, lmcache.Append(nil, msg))
}

// keys returns the keys of a location, ascending.
func (e *simEngine) keys(location string) []lmcache.Key {
	return slices.Sorted(maps.Keys(e.cache[location]))
}

// heartbeat sends a heartbeat, unless the previous one is still pending.
func (e *simEngine) heartbeat() {
	if e.sendsHeartbeats && e.registered && e.heartbeatConn.pending == nil {
		e.request(&e.heartbeatConn, &lmcache.HeartbeatMsg{InstanceID: e.ref.Instance, WorkerID: e.ref.Worker,
			IP: "10.0.0.1", Port: e.port, PeerInitURL: e.peerURL})
	}
}

// responseTimeout is how long LMCache's worker waits for a response.
const responseTimeout = 30 * time.Second

// syncPollInterval is how often a worker requests the status of its sync.
const syncPollInterval = 5 * time.Second

// maxFreeze is how long a full sync without faults may freeze an engine: until its first
// status request, 5 s after the end message.
const maxFreeze = 8 * time.Second

// expireRequests abandons the requests that have timed out.
func (e *simEngine) expireRequests() {
	for _, d := range []*dealerConn{&e.replyConn, &e.heartbeatConn} {
		if req := d.pending; req != nil && time.Since(d.sentAt) > responseTimeout {
			e.dial(d)
			switch req.(type) {
			case *lmcache.RegisterMsg:
				e.stop() // LMCache never retries a registration.
			case *lmcache.FullSyncStartMsg:
				e.handleSyncRejected()
			}
		}
	}
}

// stop ends the process.
func (e *simEngine) stop() {
	e.stopped = true
	delete(e.sim.dealers, e.replyConn.identity)
	delete(e.sim.dealers, e.heartbeatConn.identity)
}

// handleResponse handles the response to a connection's pending request.
func (e *simEngine) handleResponse(d *dealerConn, frame []byte) {
	msg, err := lmcache.Decode(frame)
	if err != nil || d.pending == nil {
		e.sim.t.Fatalf("%v: got frame %x (error %v), want a valid response to a pending request", e.ref, frame, err)
	}
	d.pending = nil
	switch resp := msg.(type) {
	case *lmcache.RegisterRetMsg:
		e.registered = true
	case *lmcache.HeartbeatRetMsg:
		if len(resp.Commands) > 0 && e.sync == nil {
			e.sync = &engineSync{}
		}
	case *lmcache.FullSyncStartRetMsg:
		if resp.Accepted {
			e.sync.stage = syncSending
		} else {
			e.handleSyncRejected()
		}
	case *lmcache.FullSyncStatusRetMsg:
		e.handleSyncStatus(resp)
	default:
		e.sim.t.Fatalf("%v: unexpected response %s", e.ref, msg.Type())
	}
}

// handleSyncRejected handles a start that was not accepted.
func (e *simEngine) handleSyncRejected() {
	e.sync.rejections++
	if e.sync.rejections == maxSyncStarts {
		e.sync = nil
	}
}

// handleSyncStatus unfreezes the engine or resends missing batches. It also checks that a sync without faults is quick.
func (e *simEngine) handleSyncStatus(resp *lmcache.FullSyncStatusRetMsg) {
	s := e.sync
	s.polls++
	switch {
	case resp.CanExitFreeze || s.polls >= maxSyncPolls:
		faultFree := !e.sim.healedAt.IsZero() && s.frozenAt.After(e.sim.healedAt)
		if frozen := time.Since(s.frozenAt); faultFree && frozen > maxFreeze {
			e.sim.t.Fatalf("%v was frozen for %v, want at most %v without faults", e.ref, frozen, maxFreeze)
		}
		e.sync = nil
	case len(resp.MissingBatches) > 0 && s.resends < maxSyncResends:
		s.resends++
		for _, i := range resp.MissingBatches {
			e.sendBatch(i)
		}
		e.sendEnd()
	}
}

func (e *simEngine) sendBatch(i int64) {
	b := &lmcache.FullSyncBatchMsg{InstanceID: e.ref.Instance, WorkerID: e.ref.Worker, Location: cpuLocation,
		SyncID: e.sync.id, BatchID: i}
	if i >= 0 && i < int64(len(e.sync.batches)) {
		b.Keys = e.sync.batches[i]
	}
	e.send(b)
}

func (e *simEngine) sendEnd() {
	e.send(&lmcache.FullSyncEndMsg{InstanceID: e.ref.Instance, WorkerID: e.ref.Worker, Location: cpuLocation,
		SyncID: e.sync.id, ActualTotalKeys: int64(len(e.keys(cpuLocation)))})
}

// canStepSync reports whether a sync is running, and waits neither for a response nor for its next status request.
func (e *simEngine) canStepSync() bool {
	if e.sync == nil || e.replyConn.pending != nil {
		return false
	}
	return e.sync.stage != syncPolling || time.Since(e.sync.polledAt) >= syncPollInterval
}

// stepSync takes the next step of the running sync, if it can.
func (e *simEngine) stepSync() {
	if !e.canStepSync() {
		return
	}
	s := e.sync
	switch s.stage {
	case syncRequested:
		e.syncs++
		s.stage, s.frozenAt = syncListed, time.Now()
		s.id = fmt.Sprintf("%s_%d_%d.%d", e.ref.Instance, e.ref.Worker, e.process, e.syncs)
		e.sim.syncs[s.id] = s
		s.batches = slices.Collect(slices.Chunk(e.keys(cpuLocation), 2))
		if len(s.batches) == 0 {
			s.batches = [][]lmcache.Key{nil}
		}
	case syncListed:
		total := 0
		for _, b := range s.batches {
			total += len(b)
		}
		e.request(&e.replyConn, &lmcache.FullSyncStartMsg{InstanceID: e.ref.Instance, WorkerID: e.ref.Worker,
			Location: cpuLocation, SyncID: s.id, TotalKeys: int64(total), BatchCount: int64(len(s.batches))})
	case syncSending:
		if s.batchesSent < len(s.batches) {
			e.sendBatch(int64(s.batchesSent))
			s.batchesSent++
			return
		}
		e.sendEnd()
		s.stage, s.polledAt = syncPolling, time.Now()
	case syncPolling:
		s.polledAt = time.Now()
		status := &lmcache.FullSyncStatusMsg{InstanceID: e.ref.Instance, WorkerID: e.ref.Worker, SyncID: s.id}
		e.request(&e.replyConn, status)
	}
}
