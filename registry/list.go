package registry

import (
	"iter"
	"slices"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

// This file describes the fleet, in copies that callers may keep.

// Liveness is a worker's state according to the last liveness report.
type Liveness string

const (
	Alive   Liveness = "alive"
	Suspect Liveness = "suspect"
)

// WorkerInfo describes a worker to users.
type WorkerInfo struct {
	WorkerRef
	IP            string
	Port          int64
	PeerInitURL   *string
	Registered    Micros
	LastHeartbeat Micros // starts as Registered
	LastSeen      Micros
	Beats         bool // the worker has sent heartbeats since it registered
	// Unregistered is true if the worker is known only from its cache events. Lookups find its chunks, but it gets no
	// commands and serves no peers until its engine restarts.
	Unregistered bool
	// Unverified is true if the worker was restored from a backup and has not contacted this cluster
	// since. Nothing may be sent to its addresses.
	Unverified bool
	// Plugin is true if the worker runs any version of the engine plugin. Commands depend on HasSupportedPlugin.
	Plugin bool
	// ReleasesPins is true if its plugin can end a pin, after a TTL or on request.
	ReleasesPins bool
	// SeparatesScopes is true if its plugin gives each tenant, adapter and set of tags its own keys.
	SeparatesScopes bool
	// PluginProtocol is the protocol version of its plugin. It is 0 without a plugin, and until the worker has
	// registered or sent a heartbeat at Level12.
	PluginProtocol int64
	// Rival is the address of another engine that uses the same instance ID, or "". Both engines overwrite this
	// worker's keys, so the keys are unreliable until one engine is renamed.
	Rival        string
	Liveness     Liveness
	Keys         int64  // (chunk, location) pairs held
	Stores       bool   // the worker has held chunks since it registered, so a hit requires this rank too
	SyncState    string // "none", "wanted", "unrepaired", "syncing", "completed"
	SyncFailures int    // full syncs aborted since the last completed sync
	SyncFailed   Micros // time of the last aborted sync; 0 for never
	Locations    []LocationInfo

	// AsksForPeers and CacheFailed are local hints; see RecordP2PLookup and SetCacheFailed.
	AsksForPeers, CacheFailed bool
}

// HasSupportedPlugin reports whether commands may rely on the worker's plugin. Any other worker counts as unmodified.
func (w WorkerInfo) HasSupportedPlugin() bool { return w.PluginProtocol >= pluginwire.OldestSupported }

// Address returns host:port of the worker's command socket.
func (w WorkerInfo) Address() string { return addressOf(w.IP, w.Port) }

// addressOf returns host:port, or "" if neither is known.
func addressOf(ip string, port int64) string {
	if ip == "" && port == 0 {
		return ""
	}
	ip = bareIP(ip)
	if strings.Contains(ip, ":") {
		ip = "[" + ip + "]"
	}
	return ip + ":" + strconv.FormatInt(port, 10)
}

// bareIP removes the brackets with which an engine may have registered an IPv6 address.
func bareIP(ip string) string { return strings.Trim(ip, "[]") }

// LocationInfo is one stream of a worker, with the names that users see.
type LocationInfo struct {
	Location string `json:"location"`
	Keys     int64  `json:"key_count"`
	Gaps     int64  `json:"gaps"`  // messages whose numbers did not follow the last one
	Lossy    bool   `json:"lossy"` // events were lost, and not repaired since
	Numbered bool   `json:"numbered"`
	NextSeq  int64  `json:"-"`
}

// InstanceInfo is an instance with its workers in order of registration.
type InstanceInfo struct {
	Instance string
	Keys     int64
	Workers  []WorkerInfo
}

// Totals are the registry's counts.
type Totals struct {
	Time           Micros // the registry's clock, which drives the retention of operations and sessions
	Instances      int
	Workers        int
	Keys           int64 // per (chunk, holder), exact
	Chunks         int64 // distinct keys; an estimate that includes entries not yet swept
	DeadSlots      int64 // entries that wait for the sweep
	IndexBytes     int64
	Gaps           int64 // cumulative count over all streams, including removed ones
	Late           int64 // operations that came too late and were not applied, ever
	SuspectWorkers int
	// UnregisteredWorkers and RivalWorkers are those with WorkerInfo.Unregistered and Rival.
	UnregisteredWorkers, RivalWorkers int
	LossyStreams                      int
	WantedWorkers                     int // workers that need a full sync
	// UnrepairedWorkers counts the WantedWorkers that have sent no heartbeat since they registered. A full sync can be
	// requested only in the response to a heartbeat.
	UnrepairedWorkers int
	SyncingWorkers    int
	SyncedWorkers     int
	// SyncProgress is the share of workers that have completed a full sync, among those
	// in one now and those that have completed one since the oldest of these began. As in
	// LMCache, it is 1 when no worker is syncing, and 0 without workers.
	SyncProgress   float64
	MissingBatches int64
	OpenEvents     int
	AwaitedMoves   int // finished moves whose destination has not reported yet
	Events         int
	Sessions       int
}

// Values of WorkerInfo.SyncState.
const (
	SyncNone       = "none"
	SyncWanted     = "wanted"
	SyncUnrepaired = "unrepaired" // needs a sync, which cannot be requested without a heartbeat
	SyncSyncing    = "syncing"
	SyncCompleted  = "completed"
)

// Worker returns one worker.
func (r *Registry) Worker(ref WorkerRef) (WorkerInfo, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if w := r.workers[ref]; w != nil {
		return w.info(r.state.Time), true
	}
	return WorkerInfo{}, false
}

// Workers returns the workers of an instance, or of all when instance is "": by
// instance, then in order of registration.
func (r *Registry) Workers(instance string) []WorkerInfo {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.list(instance, anyWorker)
}

// TryWorkers does the same as Workers, but returns false instead of waiting for the writer.
func (r *Registry) TryWorkers(instance string) ([]WorkerInfo, bool) {
	if !r.mu.TryRLock() {
		return nil, false
	}
	defer r.mu.RUnlock()
	return r.list(instance, anyWorker), true
}

// WorkersAt returns the workers that registered with an address, in order of registration.
func (r *Registry) WorkersAt(ip string, port int64) (out []WorkerInfo) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, w := range inFleetOrder(r.byAddress.appendAt(nil, Endpoint{bareIP(ip), strconv.FormatInt(port, 10)})) {
		if w.Port == port && bareIP(w.IP) == bareIP(ip) { // not its P2P address
			out = append(out, w.info(r.state.Time))
		}
	}
	return out
}

// Attention returns the workers that need an operator, in order of registration: workers that are Unregistered or have
// a Rival.
func (r *Registry) Attention() []WorkerInfo {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.list("", func(w *worker) bool { return w.unregistered() || w.duplicates.active(r.state.Time) })
}

// list describes the workers that match the filter, in one instance or, if instance is "", in all. The caller holds
// mu.
func (r *Registry) list(instance string, filter func(*worker) bool) (out []WorkerInfo) {
	for w := range r.workersOf(instance) {
		if filter(w) {
			out = append(out, w.info(r.state.Time))
		}
	}
	return out
}

func anyWorker(*worker) bool { return true }

// workersOf iterates over the workers of the instance named only, or of all instances if only is "". The order is by
// instance, then by registration. The caller holds mu.
func (r *Registry) workersOf(only string) iter.Seq[*worker] {
	instances := r.instances
	if only != "" {
		instances = nil
		if inst := r.byID[only]; inst != nil {
			instances = append(instances, inst)
		}
	}
	return func(yield func(*worker) bool) {
		for _, inst := range instances {
			for _, w := range inst.workers {
				if !yield(w) {
					return
				}
			}
		}
	}
}

// Instances returns all instances in order of registration.
func (r *Registry) Instances() []InstanceInfo {
	r.mu.RLock()
	defer r.mu.RUnlock()
	out := make([]InstanceInfo, len(r.instances))
	for i, inst := range r.instances {
		out[i].Instance = inst.ID
		for _, w := range inst.workers {
			info := w.info(r.state.Time)
			out[i].Workers = append(out[i].Workers, info)
			out[i].Keys += info.Keys
		}
	}
	return out
}

// InstanceByIP returns the instance that has a worker at an address, the first registered
// if there are several.
func (r *Registry) InstanceByIP(ip string) (string, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for w := range r.workersOf("") {
		if bareIP(w.IP) == bareIP(ip) {
			return w.Instance, true
		}
	}
	return "", false
}

// info returns a description of the worker that shares no memory with it.
func (w *worker) info(now Micros) WorkerInfo {
	info := WorkerInfo{
		WorkerRef:       w.WorkerRef,
		IP:              w.IP,
		Port:            w.Port,
		PeerInitURL:     cloneString(w.PeerInitURL.Load()),
		Registered:      w.Registered,
		LastHeartbeat:   w.LastHeartbeat,
		LastSeen:        w.LastSeen.load(),
		Beats:           w.Beats,
		Unregistered:    w.unregistered(),
		Unverified:      w.restored.Load(),
		Plugin:          w.Plugin,
		ReleasesPins:    w.ReleasesPins,
		SeparatesScopes: w.SeparatesScopes,
		PluginProtocol:  w.PluginProtocol,
		Rival:           w.duplicateAddress(now),
		Liveness:        Alive,
		Stores:          w.stores(),
		SyncState:       w.syncState(),
		SyncFailures:    w.SyncFailures,
		SyncFailed:      w.SyncFailed,
		AsksForPeers:    w.asksForPeers.Load(),
		CacheFailed:     w.cacheFailure.Load() != nil,
	}
	if w.isSuspect() {
		info.Liveness = Suspect
	}
	for _, st := range w.Streams {
		info.Keys += st.Holder.Count()
		info.Locations = append(info.Locations, LocationInfo{
			Location: st.Location,
			Keys:     st.Holder.Count(),
			Gaps:     st.Gaps,
			Lossy:    st.Lossy.Load(),
			Numbered: st.Sequence.Begun && !st.Sequence.Unnumbered,
			NextSeq:  st.Sequence.Next,
		})
	}
	return info
}

func cloneString(s *string) *string {
	if s == nil {
		return nil
	}
	return new(*s)
}

// syncState returns the value for WorkerInfo.SyncState.
func (w *worker) syncState() string {
	switch {
	case w.syncing():
		return SyncSyncing
	case w.Wanted != "" && !w.Beats:
		return SyncUnrepaired
	case w.Wanted != "":
		return SyncWanted
	case slices.ContainsFunc(w.Streams, func(st *stream) bool { return st.Synced }):
		return SyncCompleted
	}
	return SyncNone
}

// Totals returns the registry's counts. The keys of a full sync count only once it is
// complete.
func (r *Registry) Totals() Totals {
	r.mu.RLock()
	defer r.mu.RUnlock()
	t := Totals{
		Time:         r.state.Time,
		Instances:    len(r.instances),
		Workers:      len(r.workers),
		DeadSlots:    r.idx.DeadEntries(),
		IndexBytes:   r.idx.Bytes(),
		Chunks:       r.idx.Len(),
		Gaps:         r.state.Gaps,
		Late:         r.state.Late,
		SyncProgress: r.syncProgress(),
		OpenEvents:   r.events.openCount(),
		AwaitedMoves: len(r.events.awaited),
		Events:       len(r.events.byID),
		Sessions:     len(r.sessions),
	}
	for _, w := range r.workers {
		switch w.syncState() {
		case SyncSyncing:
			t.SyncingWorkers++
		case SyncUnrepaired:
			t.UnrepairedWorkers++
			t.WantedWorkers++
		case SyncWanted:
			t.WantedWorkers++
		case SyncCompleted:
			t.SyncedWorkers++
		}
		if w.isSuspect() {
			t.SuspectWorkers++
		}
		if w.unregistered() {
			t.UnregisteredWorkers++
		}
		if w.duplicates.active(r.state.Time) {
			t.RivalWorkers++
		}
		for _, st := range w.Streams {
			t.Keys += st.Holder.Count()
			if st.Lossy.Load() {
				t.LossyStreams++
			}
			if st.Sync != nil {
				t.MissingBatches += st.Sync.missing()
			}
		}
	}
	return t
}

// Plugins reports for each instance whether all its workers run the engine plugin.
func (r *Registry) Plugins() map[string]bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	plugins := make(map[string]bool, len(r.byID))
	for ref, w := range r.workers {
		others, seen := plugins[ref.Instance]
		noOtherLacksIt := others || !seen
		plugins[ref.Instance] = w.Plugin && noOtherLacksIt
	}
	return plugins
}
