package refmodel

import (
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// Stream is the expected state of one location of a worker.
type Stream struct {
	// Lossy means that operations may have been lost.
	Lossy bool
	// Emptied means that the stream stopped being lossy because its last known key was evicted. Keys whose admits were
	// lost are still missing.
	Emptied bool
	// UncheckedStart means that the first sequence number was above 0 and arrived after a sync had started. For an
	// adopted worker, the registry cannot detect a loss between the two.
	UncheckedStart bool
	// CompletedSync is the last full sync that completed, or nil.
	CompletedSync *Sync

	worker    *Worker
	location  string
	order     int // of creation, among all streams
	keys      map[registry.Key]bool
	hasStored bool // it has held or announced a key

	seqs       []int64            // all sequence numbers applied so far
	writer     registry.SessionID // the session that delivered the last of them
	skipped    map[int64]*hole    // sequence numbers that may still arrive late
	gaps       int64
	gapCounted bool // the current message already has a gap; each message counts once

	sync     *Sync // the running sync, or nil
	lastSync *Sync // the last sync that completed or was aborted, or nil
}

// A hole is a range of sequence numbers that a stream skipped.
type hole struct {
	createdAt registry.Micros
	deadline  registry.Micros // for late arrivals
	extended  bool            // the deadline can be extended once
}

// Stream returns a stream, or nil if it is unknown.
func (m *Model) Stream(ref registry.StreamRef) *Stream {
	if w := m.Worker(ref.WorkerRef); w != nil {
		for _, s := range w.streams {
			if s.location == ref.Location {
				return s
			}
		}
	}
	return nil
}

func (m *Model) ensureStream(w *Worker, location string) *Stream {
	s := m.Stream(registry.StreamRef{WorkerRef: w.ref, Location: location})
	if s == nil {
		m.streamsCreated++
		s = &Stream{Lossy: w.adopted, worker: w, location: location, order: m.streamsCreated,
			keys: make(map[registry.Key]bool), skipped: make(map[int64]*hole)}
		w.streams = append(w.streams, s)
	}
	return s
}

// NextSeq returns the sequence number that the stream expects next.
func (s *Stream) NextSeq() int64 {
	if len(s.seqs) == 0 {
		return 0
	}
	return s.seqs[len(s.seqs)-1] + 1
}

// Numbered reports whether the stream has sequence numbers. A backend without them sends none, or always sends 0.
func (s *Stream) Numbered() bool { return len(s.seqs) == 1 || !s.onlyZeros() }

func (s *Stream) onlyZeros() bool {
	return !slices.ContainsFunc(s.seqs, func(seq int64) bool { return seq != 0 })
}

// ApplyOps applies a run of operations, and returns how many of them it dropped as late.
func (m *Model) ApplyOps(run registry.Ops) (late int) {
	if len(run.Keys) == 0 {
		return 0
	}
	w := m.Worker(run.Stream.WorkerRef)
	if w == nil {
		if m.level < registry.Level2 || run.At < m.now-maxAdoptionAge {
			return 0
		}
		m.Cases["workers adopted by their events"]++
		w = m.addWorker(registry.Registration{WorkerRef: run.Stream.WorkerRef, At: run.At})
		m.adopt(w)
	}
	s := m.ensureStream(w, run.Stream.Location)
	if !run.Continues {
		s.gapCounted = false
	}
	for i, key := range run.Keys {
		if run.Numbered && !m.acceptSeq(s, run.First+int64(i), run.Session, run.At) {
			late++
			continue
		}
		s.apply(key, run.Evict.Has(i))
	}
	m.lateOps += int64(late)
	if s.sync != nil && len(s.sync.evicted) > m.maxSyncEvicts {
		m.Cases["syncs aborted by too many evicts"]++
		s.abortSync(run.At)
	}
	return late
}

// acceptSeq checks and records the sequence number of one operation. It returns false if the operation is late.
func (m *Model) acceptSeq(s *Stream, seq int64, from registry.SessionID, at registry.Micros) bool {
	first := len(s.seqs) == 0
	otherSession := from != s.writer
	predatesProcess := otherSession && before(at, s.worker.registeredAt)
	switch {
	case !first && seq == 0 && s.onlyZeros():
		// The backend does not number its operations, so there is nothing to check.
	case !first && !s.Numbered():
		// It numbers them after all, so a loss may have gone unnoticed.
		s.markLossy()
		m.countGap(s)
	case seq == s.NextSeq(), first && s.worker.adopted:
		if predatesProcess {
			m.Cases["operations that may be from an earlier process"]++
			s.markLossy()
		}
	case predatesProcess:
		m.Cases["late operations of an earlier process"]++
		return false
	case otherSession && s.awaits(seq, at):
		m.Cases["late operations"]++
		s.fillHole(seq, at)
		return false
	default:
		s.jumpTo(seq, at)
		s.markLossy()
		if !first {
			m.countGap(s)
		}
	}
	if first && seq > 0 && (s.sync != nil || s.lastSync != nil) {
		m.Cases["streams with an unchecked start"]++
		s.UncheckedStart = true
	}
	s.seqs = append(s.seqs, seq)
	s.writer = from
	return true
}

func (m *Model) countGap(s *Stream) {
	if !s.gapCounted {
		m.Cases["gaps"]++
		s.gapCounted = true
		s.gaps++
		m.gaps++
	}
}

// jumpTo records an unexpected sequence number. A jump forward leaves a hole. A jump back means that the process has
// restarted, so the old holes will never be filled.
func (s *Stream) jumpTo(seq int64, at registry.Micros) {
	if seq < s.NextSeq() {
		clear(s.skipped)
	}
	h := &hole{createdAt: at, deadline: at + lateWait}
	for skipped := s.NextSeq(); skipped < seq; skipped++ {
		s.skipped[skipped] = h
	}
}

// awaits reports whether a sequence number was skipped and is still expected.
func (s *Stream) awaits(seq int64, at registry.Micros) bool {
	h := s.skipped[seq]
	return h != nil && (at <= h.deadline || !h.extended)
}

// fillHole records the late arrival of a skipped sequence number.
func (s *Stream) fillHole(seq int64, at registry.Micros) {
	h := s.skipped[seq]
	if deadline := h.deadline; at > deadline {
		// Holes with the same deadline share one extension.
		for _, other := range s.skipped {
			if other.deadline == deadline && !other.extended {
				other.deadline = at + lateWait
				other.extended = true
			}
		}
	}
	delete(s.skipped, seq)
	// An operation that was received after those that overtook it may be valid, in which case dropping it is a loss.
	if h.extended || at >= h.createdAt {
		s.markLossy()
	}
}

// markLossy records a possible loss. Only the CPU cache can be repaired by a full sync.
func (s *Stream) markLossy() {
	s.Lossy = true
	if s.sync != nil {
		s.sync.lossy = true
	} else if s.location == registry.CPULocation {
		s.worker.requireSync(registry.ReasonEventsLost)
	}
}

// apply admits or evicts a key.
func (s *Stream) apply(key registry.Key, evict bool) {
	if s.sync != nil {
		s.sync.apply(key, evict)
	}
	if s.CompletedSync != nil {
		s.CompletedSync.Changed[key] = true
	}
	if !evict {
		s.keys[key] = true
		s.hasStored = true
		return
	}
	wasLastKey := s.keys[key] && len(s.keys) == 1
	delete(s.keys, key)
	// A location that cannot sync stops being lossy once it is empty, because it then has no stale keys.
	if wasLastKey && s.Lossy && s.sync == nil && s.location != registry.CPULocation {
		s.Lossy = false
		s.Emptied = true
	}
}
