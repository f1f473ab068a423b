// Package refmodel is a reference model of package registry. The randomized tests of registry and ingest apply the same
// changes to a Model and to the real registry, and then call Model.Check.
//
// The model favors simplicity over speed: it keeps a plain set of keys per stream, applies operations one at a time,
// and answers every query by scanning all streams. It uses the registry's types and glossary, and its methods have the
// names of those that they model. Of the registry's limits, it models only MaxSyncEvicts.
package refmodel

import (
	"cmp"

	"github.com/kvctrl/kvctrl/registry"
)

// The model repeats the registry's constants, so that an accidental change to one fails the tests.
const (
	second = registry.Micros(1_000_000)

	maxClockSkew       = second             // timestamps that are closer than this do not order two messages
	maxTimeStep        = 60 * second        // how far one entry may advance the registry's time
	maxAdoptionAge     = 10 * second        // older operations do not adopt an unknown worker
	registrationWindow = 30 * second        // how long an identical registration counts as a retry
	lateWait           = 10 * second        // how long skipped sequence numbers are still expected
	quietAfter         = 60 * second        // lookups rank a worker lower once it has been silent for this long
	confirmTimeout     = 30 * second        // how long a move waits for its destination to report the chunks
	removedTTL         = 24 * 3600 * second // how long the disks of a removed worker are remembered
	sessionTTL         = 3600 * second      // how long an idle session is retained

	defaultMaxSyncEvicts = 1 << 18
)

// Model is the expected state of a registry. It is not safe for concurrent use.
type Model struct {
	// Cases counts how often each notable case has occurred, to show what a random test has covered.
	Cases map[string]int

	maxSyncEvicts int

	level     int
	term      uint64
	now       registry.Micros
	instances []*instance // in order of registration
	removed   map[registry.WorkerRef]removedWorker
	sessions  map[registry.SessionID]session
	events    []*registry.Event

	gaps           int64
	lateOps        int64
	streamsCreated int
}

type session struct {
	lastBatch uint64
	lastSeen  registry.Micros
}

// New returns the model of an empty registry with the given options.
func New(opts registry.Options) *Model {
	return &Model{
		Cases:         make(map[string]int),
		maxSyncEvicts: cmp.Or(opts.MaxSyncEvicts, defaultMaxSyncEvicts),
		level:         registry.Level1,
		removed:       make(map[registry.WorkerRef]removedWorker),
		sessions:      make(map[registry.SessionID]session),
	}
}

// RaiseLevel raises the format level. It never lowers it.
func (m *Model) RaiseLevel(level int) { m.level = max(m.level, level) }

// AcceptBatch records a session's batch, and returns false if it is a duplicate.
func (m *Model) AcceptBatch(id registry.SessionID, number uint64) bool {
	if s, known := m.sessions[id]; known && number <= s.lastBatch {
		m.Cases["duplicate batches"]++
		return false
	}
	m.sessions[id] = session{lastBatch: number, lastSeen: m.now}
	return true
}

// ApplyLivenessReport records when workers were last seen, advances the time, and applies all timeouts.
func (m *Model) ApplyLivenessReport(report registry.LivenessReport) {
	m.advanceTime(report.At)
	for _, contact := range report.LastSeen {
		if w := m.Worker(contact.WorkerRef); w != nil {
			w.lastSeen = max(w.lastSeen, contact.Any)
			w.suspect = false
			if contact.Heartbeat > 0 {
				w.recordHeartbeat(contact.Heartbeat)
			}
		}
	}

	// A negative timeout is disabled.
	suspectAfter := cmp.Or(report.SuspectAfter, registry.DefaultSuspectAfter)
	syncTimeout := cmp.Or(report.SyncTimeout, registry.DefaultSyncTimeout)
	for _, w := range m.workers() {
		isSilent := suspectAfter > 0 && w.sendsHeartbeats && report.At-w.lastSeen > suspectAfter
		staysSuspect := w.suspect && m.level >= registry.Level11 // until it is heard from again
		w.suspect = isSilent || staysSuspect
		for _, s := range w.streams {
			if s.sync != nil && syncTimeout > 0 && report.At-s.sync.startedAt > syncTimeout {
				m.Cases["syncs aborted by a timeout"]++
				s.abortSync(report.At)
			}
		}
	}
	for _, ref := range report.Expired {
		// A worker that was seen in the last second has registered again since the leader decided.
		if w := m.Worker(ref); w != nil && report.At-w.lastSeen > second {
			m.Cases["expired workers"]++
			m.removeWorker(ref)
		}
	}
	for _, e := range m.events {
		if e.Confirmed == registry.MoveAwaited {
			m.confirmMove(e, report.At)
		}
	}
	for ref, w := range m.removed {
		if w.at == 0 { // It was removed before the registry had a time, so its TTL starts now.
			m.removed[ref] = removedWorker{locations: w.locations, at: m.now}
		} else if m.now-w.at > removedTTL {
			delete(m.removed, ref)
		}
	}
	for id, s := range m.sessions {
		if m.now-s.lastSeen > sessionTTL {
			delete(m.sessions, id)
		}
	}
}

func (m *Model) advanceTime(to registry.Micros) {
	if m.now != 0 {
		to = min(to, m.now+maxTimeStep)
	}
	m.now = to
}

// before reports whether a precedes b by more than clock skew can explain.
func before(a, b registry.Micros) bool { return a < b-maxClockSkew }
