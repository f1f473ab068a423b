package refmodel

import "github.com/kvctrl/kvctrl/registry"

// Sync is the expected state of a full sync.
type Sync struct {
	ID       string
	StartSeq int64                 // the stream's next sequence number when the sync started
	Changed  map[registry.Key]bool // the keys that were admitted or evicted since it started

	startedAt   registry.Micros
	endedAt     registry.Micros
	batchCount  int64
	received    map[int64]bool // by batch ID
	endReceived bool
	keys        map[registry.Key]bool // these replace the stream's keys on completion
	evicted     map[registry.Key]bool // keys evicted during the sync, which a batch must not restore
	lossy       bool                  // operations were lost during the sync
}

// SyncStart starts a full sync, unless the message is invalid, a duplicate or stale.
func (m *Model) SyncStart(r registry.SyncStart) {
	w := m.Worker(r.Stream.WorkerRef)
	if w == nil || r.BatchCount < 0 || r.BatchCount > registry.MaxSyncBatches || before(r.At, w.registeredAt) {
		return
	}
	s := m.ensureStream(w, r.Stream.Location)
	running := s.sync
	last := s.lastSync
	switch {
	case running != nil && running.ID == r.SyncID:
		m.Cases["duplicate sync starts"]++
		if running.batchCount != r.BatchCount {
			// The worker has listed its keys again, so the batches received so far may be outdated.
			running.batchCount = r.BatchCount
			running.endReceived = false
			running.lossy = true
			clear(running.received)
		}
		return
	case running != nil && before(r.At, running.startedAt):
		m.Cases["stale sync starts"]++
		return
	case running != nil:
		m.Cases["syncs replaced"]++
	case last != nil && (last.ID == r.SyncID || before(r.At, last.endedAt)):
		m.Cases["sync starts after the end"]++
		return
	}
	m.Cases["syncs started"]++
	s.sync = &Sync{
		ID: r.SyncID, StartSeq: s.NextSeq(), Changed: make(map[registry.Key]bool),
		startedAt: r.At, batchCount: r.BatchCount, received: make(map[int64]bool),
		keys: make(map[registry.Key]bool), evicted: make(map[registry.Key]bool),
	}
	s.UncheckedStart = false
	s.hasStored = s.hasStored || r.TotalKeys > 0
	w.syncReason = ""
}

// SyncBatch adds keys to a running sync.
func (m *Model) SyncBatch(r registry.SyncBatch) {
	s := m.syncingStream(r.Stream, r.SyncID)
	if s == nil {
		return
	}
	for _, key := range r.Keys {
		s.hasStored = true
		if !s.sync.evicted[key] {
			s.sync.keys[key] = true
		}
	}
	if r.BatchID >= 0 && r.BatchID < s.sync.batchCount {
		s.sync.received[r.BatchID] = true
	}
	m.maybeCompleteSync(s, r.At)
}

// SyncEnd records the end message of a running sync.
func (m *Model) SyncEnd(r registry.SyncEnd) {
	if s := m.syncingStream(r.Stream, r.SyncID); s != nil {
		s.sync.endReceived = true
		m.maybeCompleteSync(s, r.At)
	}
}

// syncingStream returns a stream if it is running the given sync, and nil otherwise.
func (m *Model) syncingStream(ref registry.StreamRef, syncID string) *Stream {
	if s := m.Stream(ref); s != nil && s.sync != nil && s.sync.ID == syncID {
		return s
	}
	return nil
}

// maybeCompleteSync replaces the stream's keys once all batches and the end message have arrived.
func (m *Model) maybeCompleteSync(s *Stream, at registry.Micros) {
	sync := s.sync
	if !sync.endReceived || int64(len(sync.received)) < sync.batchCount {
		return
	}
	m.Cases["syncs completed"]++
	if len(sync.Changed) > 0 {
		m.Cases["syncs completed with concurrent operations"]++
	}
	s.endSync(at)
	s.keys = sync.keys
	s.CompletedSync = sync
	s.worker.syncFailures = 0
	s.worker.syncFailedAt = 0
	if !sync.lossy {
		s.Lossy = false
	} else if s.location == registry.CPULocation {
		m.Cases["syncs completed with lost operations"]++
		s.worker.requireSync(registry.ReasonEventsLost)
	}
}

// abortSync discards the running sync. The stream keeps its keys, and the worker needs another sync.
func (s *Stream) abortSync(at registry.Micros) {
	s.endSync(at)
	s.worker.syncFailures++
	s.worker.syncFailedAt = at
	s.worker.requireSync(registry.ReasonSyncFailed)
}

func (s *Stream) endSync(at registry.Micros) {
	s.sync.endedAt = at
	s.lastSync = s.sync
	s.sync = nil
}

func (s *Stream) lastSyncCompleted() bool { return s.lastSync != nil && s.lastSync == s.CompletedSync }

// apply records an operation that arrives during the sync.
func (s *Sync) apply(key registry.Key, evict bool) {
	s.Changed[key] = true
	if evict {
		s.evicted[key] = true
		delete(s.keys, key)
	} else {
		s.keys[key] = true
		delete(s.evicted, key)
	}
}
