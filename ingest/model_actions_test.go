package ingest

import (
	"context"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// This file defines the random actions of TestModel.

// pickEngine returns a random running engine, or nil if there is none.
func (sim *simulation) pickEngine() *simEngine {
	var alive []*simEngine
	for _, e := range sim.engines {
		if !e.stopped {
			alive = append(alive, e)
		}
	}
	if len(alive) == 0 {
		return nil
	}
	return pick(sim.t, "worker", alive)
}

// onEngine returns an action that calls act on a random running engine, if that engine has registered.
func (sim *simulation) onEngine(act func(e *simEngine)) func() {
	return func() {
		if e := sim.pickEngine(); e != nil && e.registered {
			act(e)
		}
	}
}

// modelKeys are the keys that engines store. There are few, so that operations often collide.
var modelKeys = []lmcache.Key{1, 2, 3, 4, 5, 6}

func (sim *simulation) pickLocation() string {
	return pick(sim.t, "location", []string{cpuLocation, cpuLocation, cpuLocation, diskLocation})
}

// actions returns the possible steps of a scenario. Each appears as many times as its weight.
func (sim *simulation) actions() (all []func()) {
	for _, action := range []struct {
		weight int
		run    func()
	}{
		{1, func() {}}, // rapid shrinks every step toward this one
		{18, sim.healthyStep},

		// Normal activity, in small steps.
		{6, sim.onEngine(sim.store)},
		{3, sim.onEngine(sim.evict)},
		{1, sim.onEngine(sim.clearCache)},
		{1, sim.onEngine(sim.compress)},
		{6, sim.onEngine((*simEngine).flush)},
		{5, sim.deliverMessage},
		{3, sim.deliverRequests},
		{2, sim.onEngine((*simEngine).heartbeat)},
		{3, sim.onEngine((*simEngine).stepSync)},
		{3, func() { sim.pickReplica().propose(faultNone) }},
		{1, func() { sim.pickReplica().catchUp(uint64(len(sim.log))) }},
		{2, sim.skipTime},
		{2, sim.reportLiveness},
		{1, sim.onEngine(sim.removeByMistake)},
		{1, sim.idleUntilWorkersExpire},
		{1, func() { sim.pickReplica().server.sendContacts(context.Background()) }},
		{1, sim.commitCommand},
		{4, sim.check},

		// Faults.
		{2, sim.dropMessages},
		{1, sim.duplicateMessage},
		{1, sim.onEngine(sim.switchReplica)},
		{2, sim.onEngine(func(e *simEngine) { e.dial(&e.replyConn) })},
		{2, sim.restartEngine},
		{3, sim.failProposal},
		{1, sim.commitDelayedBatch},
		{1, func() { sim.pickReplica().installSnapshot(sim.upToDate) }},
		{1, func() { sim.pickReplica().Registry().Sweep(1 << 12) }},
		{1, sim.crashReplica},
		{1, sim.togglePartition},
		{1, sim.changeLeader},
		{1, sim.loseLeader},
	} {
		for range action.weight {
			all = append(all, action.run)
		}
	}
	return all
}

func (sim *simulation) pickReplica() *simReplica { return pick(sim.t, "replica", sim.replicas) }

func (sim *simulation) evict(e *simEngine) {
	e.apply(sim.pickLocation(), pick(sim.t, "key", modelKeys), lmcache.Evict)
}

func (sim *simulation) clearCache(e *simEngine) {
	for _, key := range e.keys(cpuLocation) {
		e.apply(cpuLocation, key, lmcache.Evict)
	}
}

// compress evicts and readmits up to two keys, as LMCache does when it compresses chunks.
func (sim *simulation) compress(e *simEngine) {
	location := sim.pickLocation()
	keys := e.keys(location)
	for _, key := range keys[:min(2, len(keys))] {
		e.apply(location, key, lmcache.Evict)
		e.apply(location, key, lmcache.Admit)
	}
}

func (sim *simulation) skipTime() {
	if oneIn(sim.t, "expire sessions", 20) {
		sim.advance(2 * time.Hour)
	}
	sim.advance(pick(sim.t, "time", []time.Duration{time.Second, 6 * time.Second, 31 * time.Second, 130 * time.Second}))
}

func (sim *simulation) reportLiveness() {
	if sim.leader != nil {
		sim.leader.reportLiveness()
	}
}

// removeByMistake may deregister a running engine, as an operator could.
func (sim *simulation) removeByMistake(e *simEngine) {
	if r := sim.pickReplica(); oneIn(sim.t, "remove", 4) {
		sim.t.Logf("# %v is removed", e.ref)
		record := func(b *fsm.Batch) int { return b.Deregister(e.ref, micros(r.clock())) }
		_ = r.server.queue.add(priorityRequest, 0, record, nil) // With a full queue, the step has no effect.
	}
}

func (sim *simulation) idleUntilWorkersExpire() {
	if sim.leader != nil && sim.workerTimeout > 0 && oneIn(sim.t, "idle", 3) {
		for idle := time.Duration(0); idle <= sim.workerTimeout; idle += livenessInterval {
			sim.advance(livenessInterval)
			sim.leader.reportLiveness()
		}
	}
}

// store admits a random key, or evicts it if it is cached already. An engine that is frozen for a sync only completes
// the stores that were in progress.
func (sim *simulation) store(e *simEngine) {
	if !e.registered {
		return
	}
	frozen := e.sync != nil && e.sync.stage != syncRequested
	if frozen && !oneIn(sim.t, "in progress", 3) {
		return
	}
	const cacheCapacity = 3
	location := sim.pickLocation()
	key := pick(sim.t, "key", modelKeys)
	if held := e.keys(location); len(held) >= cacheCapacity && !e.cache[location][key] {
		e.apply(location, pick(sim.t, "evicted", held), lmcache.Evict)
	}
	if !e.apply(location, key, lmcache.Admit) {
		e.apply(location, key, lmcache.Evict)
	}
}

// restartEngine replaces a random engine with a new process: always if it has stopped, and sometimes if it is running.
func (sim *simulation) restartEngine() {
	e := pick(sim.t, "worker", sim.newest)
	if !e.stopped && !oneIn(sim.t, "restart", 8) {
		return
	}
	if !e.stopped && e.registered && oneIn(sim.t, "deregister", 4) {
		e.send(&lmcache.DeRegisterMsg{InstanceID: e.ref.Instance, WorkerID: e.ref.Worker, IP: "10.0.0.1", Port: e.port})
	}
	e.stop()
	sim.t.Logf("# %v restarts", e.ref)
	sim.startEngine(e.ref, e.sendsHeartbeats, e.peerURL)
}

// healthyStep lets one engine make progress without faults: its messages are delivered, committed and applied.
func (sim *simulation) healthyStep() {
	e := sim.pickEngine()
	if e == nil {
		return
	}
	if sim.leader == nil {
		sim.elect(sim.upToDate)
	}
	sim.store(e)
	e.heartbeat()
	if to := pick(sim.t, "replica", sim.replicas); !to.partitioned {
		e.deliverRequest(&e.replyConn, to, to.reply)
		e.deliverRequest(&e.heartbeatConn, to, to.heartbeat)
	}
	e.stepSync()
	if draw(sim.t, "flush", 2) == 0 {
		e.flush()
	}
	for len(e.push.frames) > 0 {
		e.push.deliver()
		sim.advance(stepDuration)
	}
	for _, r := range sim.replicas {
		for r.propose(faultNone) {
		}
		r.catchUp(uint64(len(sim.log)))
	}
	sim.deliverResponses()
	e.stepSync()
	if oneIn(sim.t, "advance time", 4) {
		sim.advance(5 * time.Second)
	}
}

// commitCommand commits a random step of an operator's move command: its creation, its start or its outcome.
func (sim *simulation) commitCommand() {
	if sim.leader == nil {
		return
	}
	id := fmt.Sprintf("e%d", draw(sim.t, "event", sim.commands+1))
	term, at := sim.term, micros(sim.leader.clock())
	if oneIn(sim.t, "stale term", 8) {
		term--
	}
	const tokens = 7
	source := registry.WorkerRef{Instance: "a"}
	switch draw(sim.t, "step", 3) {
	case 0:
		sim.commands++
		dest := registry.Target{
			Instance: pick(sim.t, "to", []string{"a", "b"}),
			Location: pick(sim.t, "location", []string{cpuLocation, diskLocation, ""}),
		}
		sim.commit(fsm.EncodeCreateEvent(registry.EventCreate{
			ID:     id,
			Kind:   registry.CommandMove,
			Source: registry.Target{Instance: source.Instance, Location: cpuLocation},
			Dest:   dest,
			Tokens: tokens,
			Term:   term,
			At:     at,
		}))
	case 1:
		run := registry.EventRun{ID: id, Term: term, Workers: []registry.WorkerRef{source}, At: at}
		sim.commit(fsm.EncodeRunEvent(run))
	case 2:
		var confirm *registry.Confirmation
		if draw(sim.t, "confirm", 4) > 0 {
			confirm = &registry.Confirmation{
				Key:   registry.Key(pick(sim.t, "key", modelKeys)),
				Ranks: pick(sim.t, "ranks", [][]int64{{0}, {0, 1}}),
			}
		}
		sim.commit(fsm.EncodeFinishEvent(registry.EventFinish{
			ID:        id,
			Term:      term,
			State:     registry.EventDone,
			NumTokens: tokens,
			Confirm:   confirm,
			Workers:   []registry.WorkerOutcome{{WorkerRef: source, State: registry.EventDone, NumTokens: tokens}},
			At:        at,
		}))
	}
}
