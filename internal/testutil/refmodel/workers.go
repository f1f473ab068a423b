package refmodel

import (
	"cmp"
	"reflect"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

type instance struct {
	id      string
	workers []*Worker // in order of registration
}

// Worker is the expected state of a worker.
type Worker struct {
	// ProcessPort is the port of the process that the streams belong to. Unlike the worker's address, it does not
	// change when another process sends heartbeats under the same name.
	ProcessPort int64

	ref     registry.WorkerRef
	ip      string
	port    int64
	peerURL *string
	streams []*Stream // in order of first use

	registeredAt    registry.Micros
	lastHeartbeat   registry.Micros
	lastSeen        registry.Micros
	sendsHeartbeats bool
	suspect         bool
	adopted         bool // it never registered, so it may hold unreported keys

	syncReason   string // why it needs a full sync, or "" if it needs none
	syncFailures int    // syncs aborted since the last complete one
	syncFailedAt registry.Micros
}

// Worker returns a worker, or nil if it is unknown.
func (m *Model) Worker(ref registry.WorkerRef) *Worker {
	for _, w := range m.workers() {
		if w.ref == ref {
			return w
		}
	}
	return nil
}

func (m *Model) workers() (all []*Worker) {
	for _, inst := range m.instances {
		all = append(all, inst.workers...)
	}
	return all
}

// Register applies a registration or a heartbeat.
func (m *Model) Register(r registry.Registration) {
	defer delete(m.removed, r.WorkerRef)
	switch w := m.Worker(r.WorkerRef); {
	case w == nil:
		w = m.addWorker(r)
		if r.ByHeartbeat {
			m.Cases["workers adopted by a heartbeat"]++
			m.adopt(w)
		}
	case w.knownOnlyByEvents() && !r.ByHeartbeat && r.At <= w.registeredAt:
		// The events came from this same process, so its keys are kept.
		m.Cases["registrations overtaken by events"]++
		w.ip = r.IP
		w.port = r.Port
		w.peerURL = r.PeerInitURL
		w.ProcessPort = r.Port
		w.registeredAt = r.At
		w.adopted = false
	case before(r.At, w.registeredAt):
		m.Cases["ignored registrations of an earlier process"]++
	case r.ByHeartbeat:
		if w.knownOnlyByEvents() {
			w.ProcessPort = r.Port
		}
		w.ip = r.IP
		w.port = r.Port
		w.peerURL = cmp.Or(r.PeerInitURL, w.peerURL)
		w.recordHeartbeat(r.At)
	case w.isRetry(r):
		m.Cases["duplicate registrations"]++
		w.lastSeen = max(w.lastSeen, r.At)
	default:
		m.Cases["restarted workers"]++
		*w = *newWorker(r)
	}
}

// Deregister removes a worker, unless the message is from an earlier process. It reports whether the worker was known.
func (m *Model) Deregister(ref registry.WorkerRef, at registry.Micros) (known bool) {
	w := m.Worker(ref)
	if w != nil && !before(at, w.registeredAt) {
		m.removeWorker(ref)
	}
	return w != nil
}

func newWorker(r registry.Registration) *Worker {
	return &Worker{
		ProcessPort: r.Port, ref: r.WorkerRef, ip: r.IP, port: r.Port, peerURL: r.PeerInitURL,
		registeredAt: r.At, lastHeartbeat: r.At, lastSeen: r.At, sendsHeartbeats: r.ByHeartbeat,
	}
}

func (m *Model) addWorker(r registry.Registration) *Worker {
	i := slices.IndexFunc(m.instances, func(inst *instance) bool { return inst.id == r.Instance })
	if i < 0 {
		i = len(m.instances)
		m.instances = append(m.instances, &instance{id: r.Instance})
	}
	w := newWorker(r)
	m.instances[i].workers = append(m.instances[i].workers, w)
	return w
}

func (m *Model) removeWorker(ref registry.WorkerRef) {
	removed := removedWorker{at: m.now}
	for _, s := range m.Worker(ref).streams {
		if m.level >= registry.Level10 && s.location != registry.CPULocation && (len(s.keys) > 0 || s.Lossy) {
			removed.locations = append(removed.locations, s.location)
		}
	}
	slices.Sort(removed.locations)
	m.removed[ref] = removed
	for _, inst := range m.instances {
		inst.workers = slices.DeleteFunc(inst.workers, func(w *Worker) bool { return w.ref == ref })
	}
	m.instances = slices.DeleteFunc(m.instances, func(inst *instance) bool { return len(inst.workers) == 0 })
}

// isRetry reports whether r repeats the worker's recent registration, with no events in between.
func (w *Worker) isRetry(r registry.Registration) bool {
	sameAddress := w.ip == r.IP && w.port == r.Port && reflect.DeepEqual(w.peerURL, r.PeerInitURL)
	return sameAddress && !w.adopted && len(w.streams) == 0 && r.At <= w.registeredAt+registrationWindow
}

// adopt marks a worker that has appeared without registering. The disks that it had when it was removed are lossy.
func (m *Model) adopt(w *Worker) {
	w.adopted = true
	w.requireSync(registry.ReasonReRegistered)
	for _, location := range m.removed[w.ref].locations {
		m.Cases["disks of workers that returned"]++
		m.ensureStream(w, location)
	}
	delete(m.removed, w.ref)
}

// removedWorker is what the registry remembers of a worker that may still be running.
type removedWorker struct {
	locations []string // sorted; without the CPU cache
	at        registry.Micros
}

func (w *Worker) recordHeartbeat(at registry.Micros) {
	w.sendsHeartbeats = true
	w.lastHeartbeat = max(w.lastHeartbeat, at)
	w.lastSeen = max(w.lastSeen, at)
}

// requireSync records that the worker needs a full sync. The first reason is kept.
func (w *Worker) requireSync(reason string) { w.syncReason = cmp.Or(w.syncReason, reason) }

func (w *Worker) knownOnlyByEvents() bool { return w.adopted && !w.sendsHeartbeats }

func (w *Worker) syncing() bool {
	return slices.ContainsFunc(w.streams, func(s *Stream) bool { return s.sync != nil })
}

// stores reports whether the worker has ever held or announced a key.
func (w *Worker) stores() bool {
	return slices.ContainsFunc(w.streams, func(s *Stream) bool { return s.hasStored })
}

// anyLocation matches every location in Worker.holds.
const anyLocation = ""

func (w *Worker) holds(key registry.Key, location string) bool {
	return slices.ContainsFunc(w.streams, func(s *Stream) bool {
		return s.keys[key] && (location == anyLocation || s.location == location)
	})
}
