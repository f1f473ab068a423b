package registry

import (
	"fmt"
	"slices"
	"sync/atomic"
)

// CPULocation is the backend that LMCache's full sync announces, and from which
// its peers are served.
const CPULocation = "LocalCPUBackend"

// Reasons why a worker needs a full sync, as sent in the response to its heartbeat.
const (
	ReasonReRegistered = "worker_re_registered" // registered by a heartbeat, so its keys are unknown
	ReasonEventsLost   = "events_lost"          // a gap in the events of its CPU cache
	ReasonSyncFailed   = "sync_failed_retry"    // the worker's last full sync was aborted
)

// instance is an engine with one or more workers (ranks). The fields that lock-free readers use are immutable or
// atomic.
type instance struct {
	InstanceState
	slot uint32 // index into a search's slotTable

	workers []*worker // in registration order; guarded by Registry.mu

	// storing lists the workers that have stored chunks, in registration order. The slice is copy-on-write.
	storing atomic.Pointer[[]*worker]
}

// worker is one rank of an instance. Its atomic fields and Streams shadow the WorkerState fields of the same names.
type worker struct {
	instance *instance
	slot     uint32
	refuses  atomic.Bool // local hint, not replicated; see SetPeerRefuses
	restored atomic.Bool // WorkerState.Unverified for readers without the lock; also set below Level4
	scoped   atomic.Bool // WorkerState.SeparatesScopes for readers without the lock

	// Published by the writer.
	Suspect     atomic.Bool
	LastSeen    atomicMicros
	PeerInitURL atomic.Pointer[string]

	// Guarded by Registry.mu, except for the name and the number, which never change.
	WorkerState
	Streams []*stream

	// Local hints, not replicated; see hints.go.
	syncsStarted uint64
	lastEvent    Micros      // of the latest cache event, which LastSeen shows only seconds later
	lastEvicting *EventEntry // the latest command that can evict its chunks, or nil
	activity     storeActivity
	duplicates   duplicateDetector
	asksForPeers atomic.Bool
	cacheFailure atomic.Pointer[string] // the worker's reason, which can be empty, or nil
	addressHints addressHints
}

// resetForRegistration resets a worker's state when a new process registers.
func (w *worker) resetForRegistration(at Micros) {
	w.Registered = at
	w.LastHeartbeat = at
	w.LastSeen.store(at)
	w.Beats = false
	w.Adopted = false
	w.Wanted = ""
	w.SyncFailures = 0
	w.SyncFailed = 0
	w.lastEvicting = nil
	w.activity = storeActivity{}
	w.Suspect.Store(false)
	w.asksForPeers.Store(false)
	w.cacheFailure.Store(nil)
	w.addressHints.Store(nil)
}

// registeredAfter reports whether the worker registered after the given time, by more than the clock skew allowed
// between replicas.
func (w *worker) registeredAfter(at Micros) bool { return at+lateGrace < w.Registered }

// registrationWait is how long a worker waits for the response to its registration
// (LMCache's own 30 s). A repeated registration arrives within that time.
const registrationWait = 30 * second

// isRepeatedRegistration reports whether g is another attempt of the known registration. An ID proves that, however
// late the attempt is. Without one, it must come from the same address soon afterwards, and the worker must have sent
// no events in between. If g is from a new process after all, the old process left no keys to drop.
func (w *worker) isRepeatedRegistration(g Registration) bool {
	if g.ID != 0 {
		return g.ID == w.RegistrationID && w.IP == g.IP && w.Port == g.Port
	}
	isRecentAndUnused := !w.Adopted && len(w.Streams) == 0 && g.At-w.Registered <= registrationWait
	return !g.ByHeartbeat && isRecentAndUnused && w.hasAddressesOf(g) && w.hasPluginOf(g)
}

// hasAddressesOf reports whether a registration has the worker's command address and P2P address.
func (w *worker) hasAddressesOf(g Registration) bool {
	if w.IP != g.IP || w.Port != g.Port {
		return false
	}
	url := w.PeerInitURL.Load()
	if url == nil || g.PeerInitURL == nil {
		return url == nil && g.PeerInitURL == nil
	}
	return *url == *g.PeerInitURL
}

// hasPluginOf reports whether a registration announces the same plugin features as the worker has.
func (w *worker) hasPluginOf(g Registration) bool {
	return w.Plugin == g.Plugin && w.ReleasesPins == g.ReleasesPins && w.SeparatesScopes == g.SeparatesScopes &&
		w.PluginProtocol == g.PluginProtocol
}

// recordContact updates the worker's last-seen times. heartbeat is 0 if none of the messages was a heartbeat.
func (w *worker) recordContact(any, heartbeat Micros) {
	if heartbeat > 0 {
		w.Beats = true
		w.LastHeartbeat = max(w.LastHeartbeat, heartbeat)
	}
	w.LastSeen.store(max(w.LastSeen.load(), any, heartbeat))
}

// quietSince returns the worker's last-seen time if it is long before now, and otherwise 0.
func (w *worker) quietSince(now Micros) Micros {
	if heard := w.LastSeen.load(); now-heard > DefaultSuspectAfter {
		return heard
	}
	return 0
}

// atomicMicros is a time that the writer changes while others read it.
type atomicMicros struct{ v atomic.Int64 }

func (a *atomicMicros) load() Micros   { return Micros(a.v.Load()) }
func (a *atomicMicros) store(t Micros) { a.v.Store(int64(t)) }

// setPeerURL stores a copy of the worker's P2P address, and clears the result of the last port probe.
func (w *worker) setPeerURL(url *string) {
	w.refuses.Store(false)
	w.PeerInitURL.Store(cloneString(url))
}

// stream returns the worker's stream for a location, or nil.
func (w *worker) stream(location string) *stream {
	for _, st := range w.Streams {
		if st.Location == location {
			return st
		}
	}
	return nil
}

// syncing reports whether any of the worker's streams is in a full sync.
func (w *worker) syncing() bool {
	return slices.ContainsFunc(w.Streams, func(st *stream) bool { return st.Sync != nil })
}

// stores reports whether the worker holds, or has held, chunks of its own. A rank that
// never stored anything (all but rank 0 of an MLA model) does not affect what its
// instance holds.
func (w *worker) stores() bool {
	return slices.ContainsFunc(w.Streams, func(st *stream) bool { return st.Stores })
}

// publishStoring publishes the current set of storing workers to readers.
func (inst *instance) publishStoring() {
	storing := make([]*worker, 0, len(inst.workers))
	for _, w := range inst.workers {
		if w.stores() {
			storing = append(storing, w)
		}
	}
	if !slices.Equal(storing, *inst.storing.Load()) {
		inst.storing.Store(&storing)
	}
}

// Register adds a worker, or updates a known one.
//
// A RegisterMsg means that the worker's process is new: the keys, streams and syncs of an earlier process with this
// name are dropped, in O(1) for any number of keys. If the new process's events were applied first, they are kept. A
// heartbeat means that the process is still running: an unknown worker needs a full sync, and a known worker keeps its
// keys. A registration that is older than the known one arrived late through another replica, and is ignored. A retry
// of the known registration only updates the last-seen time.
func (r *Registry) Register(g Registration) RegisterResult {
	r.mu.Lock()
	defer r.mu.Unlock()

	g = g.limitedTo(r.state.Level)
	w, known := r.workers[g.WorkerRef]
	overtaken := known && w.eventsOvertook(g)
	switch {
	case !known:
		if refused := r.exceededLimit(g.Instance); refused != "" {
			return RegisterResult{Rejected: refused}
		}
		w = r.addWorker(g.WorkerRef)
	case w.registeredAfter(g.At) && !overtaken: // a late registration of an earlier process
		return RegisterResult{Known: true}
	case w.isRepeatedRegistration(g):
		w.recordContact(g.At, 0)
		w.markVerified()
		return RegisterResult{Known: true}
	}

	w.markVerified()
	r.copyRegistration(w, g, known)
	switch {
	case g.ByHeartbeat && known: // The process is the known one.
		w.recordContact(g.At, g.At)
	case overtaken: // The process is new, and the worker's keys are already its own.
		w.Registered = g.At
		w.Adopted = false
		r.marks.drop(w.WorkerRef)
	case g.ByHeartbeat: // The process has been running, and holds unknown keys.
		w.resetForRegistration(g.At)
		w.Beats = true
		w.Adopted = true
		w.Wanted = ReasonReRegistered
		r.reopenUnindexedLocations(w)
	default: // The process is new, and holds no keys.
		r.dropStreams(w)
		r.marks.drop(w.WorkerRef)
		w.resetForRegistration(g.At)
	}
	return RegisterResult{Known: known}
}

// limitedTo returns the registration without the fields that a format level does not support. It also clears the ID of
// a heartbeat.
func (g Registration) limitedTo(level int) Registration {
	g.Plugin = g.Plugin && level >= Level9
	g.ReleasesPins = g.ReleasesPins && level >= Level10
	g.SeparatesScopes = g.SeparatesScopes && level >= Level11
	if level < Level12 {
		g.PluginProtocol = 0
	}
	if level < Level13 || g.ByHeartbeat {
		g.ID = 0
	}
	return g
}

// copyRegistration stores the addresses, plugin features and ID of a registration in its worker. known is false if the
// worker has just been added. The caller holds mu.
func (r *Registry) copyRegistration(w *worker, g Registration, known bool) {
	from := addressOf(w.IP, w.Port)
	to := addressOf(g.IP, g.Port)
	if known && from != to {
		w.duplicates.recordAddressChange(from, to, g.ByHeartbeat, g.At)
	}
	r.byAddress.remove(w)
	w.IP = g.IP
	w.Port = g.Port
	w.Plugin = g.Plugin
	w.ReleasesPins = g.ReleasesPins
	w.PluginProtocol = g.PluginProtocol
	r.setSeparatesScopes(w, g.SeparatesScopes)
	if !g.ByHeartbeat {
		w.RegistrationID = g.ID
	}
	// A heartbeat repeats the worker's registration. A heartbeat without a peer address does not clear the known one.
	if g.PeerInitURL != nil || !known || !g.ByHeartbeat {
		w.setPeerURL(g.PeerInitURL)
	}
	r.byAddress.add(w)
}

// Deregister removes a worker and everything it holds, in O(1) for any number of keys. It
// reports whether the worker was known. A deregistration from before the worker's
// registration came late from another replica; it is about an earlier process and changes
// nothing. That of an unknown worker only updates the hint Departed.
func (r *Registry) Deregister(ref WorkerRef, at Micros) (known bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	w, known := r.workers[ref]
	if !known {
		r.dismissExpiries(ref.Instance)
	} else if !w.registeredAfter(at) {
		r.deregister(w, at, DepartedDeregistered)
	}
	return known
}

// deregister removes a worker and its streams, and also its instance if no other worker remains. The caller holds
// mu.
func (r *Registry) deregister(w *worker, at Micros, why string) {
	r.recordDeparture(w, at, why)
	r.markUnindexedLocations(w)
	r.dropStreams(w)
	delete(r.workers, w.WorkerRef)
	r.countUnscoped(w, -1)
	r.byAddress.remove(w)
	inst := w.instance
	i := slices.Index(inst.workers, w)
	inst.workers = slices.Delete(inst.workers, i, i+1)
	r.workerSlots.free(w.slot)
	if len(inst.workers) == 0 {
		delete(r.byID, inst.ID)
		r.names.Delete(inst.ID)
		i := slices.Index(r.instances, inst)
		r.instances = slices.Delete(r.instances, i, i+1)
		r.instanceSlots.free(inst.slot)
	}
}

// exceededLimit describes the limit that prevents an instance from getting another worker, or returns "".
func (r *Registry) exceededLimit(instance string) (refused string) {
	if n := len(r.workers); n >= r.opts.MaxWorkers {
		return fmt.Sprintf("%d workers are registered, which is the limit: deregister some, or lower the worker "+
			"timeout", n)
	}
	if inst := r.byID[instance]; inst != nil && len(inst.workers) >= r.opts.MaxRanks {
		return fmt.Sprintf("instance %q has %d workers, which is the limit: give each engine an instance id of its own",
			instance, len(inst.workers))
	}
	return ""
}

// addWorker creates a worker with a new number, and also its instance if necessary.
func (r *Registry) addWorker(ref WorkerRef) *worker {
	inst := r.byID[ref.Instance]
	if inst == nil {
		inst = r.newInstance(InstanceState{ID: ref.Instance, Number: r.nextNumber()})
	}
	return r.newWorker(inst, WorkerState{WorkerRef: ref, Number: r.nextNumber()})
}

// newInstance adds an instance with the given state to the registry.
func (r *Registry) newInstance(s InstanceState) *instance {
	inst := &instance{InstanceState: s, slot: r.instanceSlots.allocate()}
	inst.storing.Store(new([]*worker))
	r.byID[s.ID] = inst
	r.names.Store(s.ID, nil)
	r.instances = append(r.instances, inst)
	return inst
}

// newWorker adds a worker with the given state to inst and to the registry.
func (r *Registry) newWorker(inst *instance, s WorkerState) *worker {
	w := &worker{instance: inst, slot: r.workerSlots.allocate(), WorkerState: s}
	inst.workers = append(inst.workers, w)
	r.workers[w.WorkerRef] = w
	w.scoped.Store(s.SeparatesScopes)
	r.countUnscoped(w, 1)
	return w
}

// An engine whose cache events arrive is alive even if it is not registered, for example because the controller was
// replaced or the engine expired by mistake. LMCache's workers register only at startup, and most send no heartbeats.
// From Level2 on, cache events therefore register their worker implicitly. Lookups then find what the worker stores
// afterwards, but not what it stored before. The worker has no address for commands or peers until it registers again.

// adopt implicitly registers the sender of cache events. It returns nil below Level2, if a worker limit is reached,
// or if the events are stale. Stale events come from a partitioned replica, and their worker may have left since.
func (r *Registry) adopt(ref WorkerRef, at Micros) *worker {
	if r.state.Level < Level2 || r.state.Time-at > lateWait || r.exceededLimit(ref.Instance) != "" {
		return nil
	}
	w := r.addWorker(ref)
	r.byAddress.add(w)
	w.resetForRegistration(at)
	w.Adopted = true
	w.Wanted = ReasonReRegistered
	r.reopenUnindexedLocations(w)
	return w
}

// unregistered reports whether a worker is known by its events alone.
func (w *worker) unregistered() bool { return w.Adopted && !w.Beats }

// eventsOvertook reports whether a worker's cache events were applied before its registration g. The known worker is
// then the same process, so its keys are kept.
func (w *worker) eventsOvertook(g Registration) bool {
	return w.unregistered() && !g.ByHeartbeat && g.At <= w.Registered
}
