package directory

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file holds what a replica observes while it applies events. None of it is replicated state.

// DeleteObserver is notified of chunks that servers delete from L1.
//
// Concurrency: the methods are called while an entry is applied, so they must return quickly.
type DeleteObserver interface {
	// Observes reports whether deletes at a server are of interest.
	Observes(server string) bool
	// Deleted is called for each chunk of which an observed server has deleted a key. The hash is valid
	// only during the call.
	Deleted(server string, space chunks.Namespace, hash []byte)
}

// ObserveDeletes adds an observer of L1 deletes, and returns the function that removes the observer.
func (d *Directory) ObserveDeletes(observer DeleteObserver) (stop func()) {
	d.updateDeleteObservers(func(observers []DeleteObserver) []DeleteObserver { return append(observers, observer) })
	return func() {
		d.updateDeleteObservers(func(observers []DeleteObserver) []DeleteObserver {
			return slices.DeleteFunc(observers, func(other DeleteObserver) bool { return other == observer })
		})
	}
}

// updateDeleteObservers atomically replaces the list of delete observers with the result of edit, which receives a
// copy of the list and may be called more than once.
func (d *Directory) updateDeleteObservers(edit func([]DeleteObserver) []DeleteObserver) {
	for {
		current := d.deleteObservers.Load()
		var next []DeleteObserver
		if current != nil {
			next = slices.Clone(*current)
		}
		next = edit(next)
		if d.deleteObservers.CompareAndSwap(current, &next) {
			return
		}
	}
}

// notifyDeletes passes the L1 deletes of an applied batch to the observers.
func (d *Directory) notifyDeletes(b *Batch) {
	observers := d.deleteObservers.Load()
	if observers == nil || b.Type != Delete || b.Tier != chunks.L1 {
		return
	}
	for _, observer := range *observers {
		if !observer.Observes(b.Instance) {
			continue
		}
		for _, run := range b.Runs {
			family := &b.Families[run.Family]
			for hash := range slices.Chunk(run.Hashes, family.Width) {
				observer.Deleted(b.Instance, family.Namespace(), hash)
			}
		}
	}
}

// BatchObserver is called after a batch was applied or rejected as stale. stream is the state of the
// server's event stream after the batch. The batch is valid only during the call.
//
// Concurrency: the function is called while an entry is applied, so it must return quickly.
type BatchObserver func(b *Batch, verdict Verdict, stream StreamState)

// ObserveBatches replaces the batch observer, and returns the function that removes the new one.
func (d *Directory) ObserveBatches(observer BatchObserver) (stop func()) {
	d.batchObserver.Store(&observer)
	return func() { d.batchObserver.CompareAndSwap(&observer, nil) }
}

// notifyBatch passes a batch to the batch observer.
func (d *Directory) notifyBatch(b *Batch, verdict Verdict) {
	observer := d.batchObserver.Load()
	if observer == nil || verdict != Applied && verdict != Stale {
		return
	}
	if stream, found := d.StreamState(b.Instance); found {
		(*observer)(b, verdict, stream)
	}
}

// recordAnnouncement records that the process behind a server's current registration has reported. b is a batch that a
// server sends right after registering: its capacities, or the first batch of a new process. The record is needed below
// format level 4, where such a batch leaves Cursor.Renewed set if the server's clock is behind. The caller holds d.mu.
func (d *Directory) recordAnnouncement(b *Batch) {
	server, registered := d.servers.get(b.Instance)
	if !registered {
		return
	}
	if d.announcements == nil || len(d.announcements) >= MaxStreams {
		d.announcements = map[string]uint64{}
	}
	d.announcements[b.Instance] = server.RegistrationID
}

// streamMayBeOutdated reports whether a server has registered and sent nothing since, so that its stream may describe
// an earlier process. The result depends on local observations, so code that applies an entry must not use it. The
// caller holds d.mu.
func (d *Directory) streamMayBeOutdated(stream *Cursor) bool {
	if !stream.Renewed {
		return false
	}
	server, registered := d.servers.get(stream.Instance)
	announcedID, announced := d.announcements[stream.Instance]
	return !registered || !announced || announcedID != server.RegistrationID
}

// lastBatch identifies the newest applied batch of a server.
type lastBatch struct {
	incarnation, seq int64
	proposedAt       int64 // time of the batch's entry in Unix seconds; 0 if unknown
}

// recordLastBatch records when an applied batch was proposed. The caller holds d.mu.
func (d *Directory) recordLastBatch(b *Batch, proposedAt int64) {
	if d.lastBatches == nil || len(d.lastBatches) > MaxStreams {
		d.lastBatches = map[string]lastBatch{}
	}
	d.lastBatches[b.Instance] = lastBatch{incarnation: b.Incarnation, seq: b.Seq, proposedAt: proposedAt}
}

// LastBatchTime returns when a replica proposed the newest batch of a stream, rounded up to a second. It returns
// false if the entry has no time, or if this replica knows the batch only from a snapshot.
func (d *Directory) LastBatchTime(s Stream) (time.Time, bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	last := d.lastBatches[s.Instance]
	known := last.proposedAt != 0 && last.incarnation == s.Incarnation && last.seq == s.Seq
	return time.Unix(last.proposedAt, 0), known
}

// recordTokenSender records that a server has reported token IDs. The caller holds d.mu.
func (d *Directory) recordTokenSender(b *Batch) {
	if len(b.Contents) == 0 || d.tokenSenders[b.Instance] {
		return
	}
	if d.tokenSenders == nil || len(d.tokenSenders) >= MaxStreams {
		d.tokenSenders = map[string]bool{}
	}
	d.tokenSenders[b.Instance] = true
}

// SentTokenIDs reports whether this replica has applied token IDs from a server since it started.
func (d *Directory) SentTokenIDs(server string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.tokenSenders[server]
}

// recordTokenlessChunk records that a server which has never sent token IDs has stored a chunk without them. The log
// omits the token IDs that are already known, so the chunk counts only if the prefix store lacks them. That must be
// checked now, because the store may learn them from a query later. The caller holds d.mu.
func (d *Directory) recordTokenlessChunk(b *Batch) {
	if b.Type != Store || b.Tier != chunks.L1 || len(b.Runs) == 0 || d.tokenSenders[b.Instance] {
		return
	}
	d.Prefixes().ExpectGaps()
	run := b.Runs[0]
	width := b.Families[run.Family].Width
	if len(run.Hashes) < width || d.tokenOmitters[b.Instance] {
		return
	}
	if _, known := d.Prefixes().Lookup(run.Hashes[:width]); known {
		return
	}
	if d.tokenOmitters == nil || len(d.tokenOmitters) >= MaxStreams {
		d.tokenOmitters = map[string]bool{}
	}
	d.tokenOmitters[b.Instance] = true
}

// OmitsTokenIDs reports whether a server has stored chunks whose token IDs were unknown, and has sent no token IDs
// since this replica started.
func (d *Directory) OmitsTokenIDs(server string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.tokenOmitters[server] && !d.tokenSenders[server]
}
