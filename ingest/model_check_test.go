package ingest

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil/refmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// This file contains the invariants of TestModel.

// check compares an up-to-date replica with the reference model, and with the engines' real caches.
func (sim *simulation) check() {
	sim.t.Helper()
	last := uint64(len(sim.log))
	if i := slices.IndexFunc(sim.replicas, func(r *simReplica) bool { return r.fsm.Applied() == last }); i >= 0 {
		sim.upToDate = sim.replicas[i]
	}
	sim.upToDate.catchUp(last)
	reg := sim.upToDate.Registry()
	if err := sim.model.Check(reg); err != nil {
		sim.t.Fatal(err)
	}
	for _, e := range sim.engines {
		if !e.stopped && e.registered {
			sim.checkStream(reg, e, cpuLocation)
			sim.checkStream(reg, e, diskLocation)
		}
	}
}

// checkConverged checks an engine after all faults have ended. If it sends heartbeats, it must be registered, and its
// CPU cache must have been repaired.
func (sim *simulation) checkConverged(e *simEngine) {
	reg := sim.leader.Registry()
	info, known := reg.Worker(e.ref)
	if !known {
		// Without heartbeats, a worker may stay unknown after it has expired or its registration was lost.
		if e.sendsHeartbeats {
			sim.t.Fatalf("%v is unknown, want it registered by its heartbeats", e.ref)
		}
		return
	}
	for _, l := range info.Locations {
		if l.Location == cpuLocation && l.Lossy && e.sendsHeartbeats && sim.isRegisteredProcess(e) {
			sim.t.Fatalf("%v: got a lossy CPU cache in sync state %s, want it repaired", e.ref, info.SyncState)
		}
	}
	sim.checkStream(reg, e, cpuLocation)
	sim.checkStream(reg, e, diskLocation)
}

// isRegisteredProcess reports whether the registered worker is this process. It may still be an earlier one with the
// same name, if a replica crashed before it committed the new registration.
func (sim *simulation) isRegisteredProcess(e *simEngine) bool {
	w := sim.model.Worker(e.ref)
	return w != nil && w.ProcessPort == e.port
}

// checkStream checks that the index matches one of an engine's caches, provided that the stream is not marked lossy and
// its latest operation is in the log.
func (sim *simulation) checkStream(reg *registry.Registry, e *simEngine, location string) {
	ref := registry.StreamRef{WorkerRef: e.ref, Location: location}
	stream := sim.model.Stream(ref)
	if !sim.isRegisteredProcess(e) || stream == nil || stream.Lossy || !stream.Numbered() {
		return
	}
	if len(e.queue[location]) > 0 || stream.NextSeq() != e.nextSeq[location] {
		return // The latest operation is not in the log.
	}
	// LMCache's protocol cannot reveal these losses; see registry/DESIGN.md.
	lossMayBeMasked := e.overlapsPredecessor && (e.lost[location] || sim.healedAt.IsZero())
	if lossMayBeMasked || stream.UncheckedStart {
		sim.model.Cases["streams skipped"]++
		return
	}

	sim.model.Cases["streams compared"]++
	for _, key := range append(slices.Clone(modelKeys), markerKey) {
		if sim.racedWithSync(stream.CompletedSync, key) {
			sim.model.Cases["keys skipped"]++
			continue
		}
		got := slices.Contains(reg.Holders(registry.Key(key)), ref)
		if !got && stream.Emptied {
			continue // A lossy stream that was emptied has no stale keys, but may lack some.
		}
		if want := e.cache[location][key]; got != want {
			sim.t.Fatalf("%v, process %d: key %d indexed = %t, want %t", ref, e.process, key, got, want)
		}
	}
}

// racedWithSync reports whether a key last changed after the engine listed its keys for a sync, but before the sync's
// start reached the log. The sync undoes such a change, because the registry cannot tell that the list is older.
func (sim *simulation) racedWithSync(completed *refmodel.Sync, key lmcache.Key) bool {
	if completed == nil || completed.Changed[registry.Key(key)] {
		return false
	}
	return slices.ContainsFunc(sim.syncs[completed.ID].racingOps, func(op lmcache.KVOp) bool {
		return op.Key == key && op.Seq < completed.StartSeq
	})
}
