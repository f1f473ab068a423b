package ingest

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// This file contains the last phase of each scenario of TestModel.

// markerKey is admitted and evicted on every stream at the end, because only a later sequence number reveals that a
// stream's last operations were lost.
const markerKey = lmcache.Key(77)

// healTimeout is the simulated time within which all syncs must complete. It allows for the backoff after failed syncs.
const healTimeout = 3 * time.Hour

// healAndCheck ends all faults, runs until no worker needs a sync, and checks that the index then matches the engines'
// caches.
func (sim *simulation) healAndCheck() {
	sim.t.Logf("# all faults end")
	if sim.leader == nil {
		sim.elect(sim.upToDate)
	}
	for _, r := range sim.replicas {
		r.partitioned = false
	}
	for _, entry := range sim.delayed {
		sim.commit(entry)
	}
	sim.delayed = nil
	sim.runUntilIdle()
	sim.healedAt = time.Now()
	sim.sendMarkers()
	for until := time.Now().Add(healTimeout); ; {
		if !sim.syncPending() {
			sim.sendMarkers()
			if !sim.syncPending() {
				break
			}
		}
		if time.Now().After(until) {
			sim.t.Fatalf("%v after the last fault: got workers %+v, want none that needs a sync",
				healTimeout, sim.leader.Registry().Workers(""))
		}
		sim.advance(livenessInterval)
		for _, e := range sim.engines {
			if !e.stopped {
				e.heartbeat()
			}
		}
		for _, r := range sim.replicas {
			r.server.sendContacts(context.Background())
		}
		sim.leader.reportLiveness()
		sim.runUntilIdle()
	}
	sim.check()
	for _, r := range sim.replicas {
		r.catchUp(uint64(len(sim.log)))
	}
	for _, e := range sim.engines {
		if !e.stopped && e.registered {
			sim.checkConverged(e)
		}
	}
}

// sendMarkers sends an event on every stream, which exposes any gap at its end.
func (sim *simulation) sendMarkers() {
	for _, e := range sim.engines {
		for _, l := range []string{cpuLocation, diskLocation} {
			if !e.stopped && e.registered {
				e.apply(l, markerKey, lmcache.Admit)
				e.apply(l, markerKey, lmcache.Evict)
			}
		}
	}
	sim.runUntilIdle()
}

// runUntilIdle delivers and commits all messages, including those that they trigger.
func (sim *simulation) runUntilIdle() {
	for busy := true; busy; {
		busy = false
		for _, e := range sim.engines {
			if e.stopped {
				continue
			}
			e.flush()
			for _, d := range []*dealerConn{&e.replyConn, &e.heartbeatConn} {
				if d.pending == nil || d.delivered {
					continue
				}
				busy = true
				if to := sim.replicas[e.process%len(sim.replicas)]; d == &e.replyConn {
					e.deliverRequest(d, to, to.reply)
				} else {
					e.deliverRequest(d, to, to.heartbeat)
				}
			}
			if e.canStepSync() {
				busy = true
				e.stepSync()
			}
		}
		for _, p := range sim.pushConns {
			for len(p.frames) > 0 {
				busy = true
				sim.advance(stepDuration)
				p.deliver()
			}
		}
		for _, r := range sim.replicas {
			for r.hasQueuedRecords() {
				busy = true
				r.propose(faultNone)
			}
			r.catchUp(uint64(len(sim.log)))
		}
		sim.deliverResponses()
	}
}

// syncPending reports whether any engine that sends heartbeats needs a sync or is running one.
func (sim *simulation) syncPending() bool {
	for _, e := range sim.engines {
		if e.stopped || !e.registered || !e.sendsHeartbeats {
			continue
		}
		info, known := sim.leader.Registry().Worker(e.ref)
		if !known || e.sync != nil {
			return true
		}
		switch info.SyncState {
		case registry.SyncWanted, registry.SyncUnrepaired, registry.SyncSyncing:
			return true
		}
	}
	return false
}
