package servers

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file adds a job's copies to the index if the target's store events were lost. LMCache reports a store only for
// a key that was absent, so another prefetch cannot replace the lost events. But a prefetch reports an access for
// every key that it finds. The result of the prefetch proves that the keys are resident, and the access events show
// how far the event stream must have advanced for the index to reflect that moment.

const (
	// indexRepairDelay is how long a job waits for a target's store events before it starts an index repair. It is
	// also the interval between the prefetches of a repair.
	indexRepairDelay = directory.ReportLag + time.Second
	// maxIndexRepairs limits the index repairs that one job runs at a time.
	maxIndexRepairs = 64
	// maxRepairPrefetches limits the prefetch requests that all index repairs of one job have in flight.
	maxRepairPrefetches = 4
	// maxKeysPerRepairEntry keeps a log entry well below fsm.MaxEntry.
	maxKeysPerRepairEntry = 2048
)

// repairIndex adds to the directory the keys of a prompt that a target holds in L1 but whose store events were lost.
// prompt and request are the same prompt, as chunk hashes and as token IDs. It starts over whenever the target loses
// more events. It returns when the keys are indexed or cannot be indexed, the target's registration ends, or ctx
// ends. It may be called from any goroutine, and only at format level 4.
func (r *jobRun) repairIndex(ctx context.Context, target directory.Server, prompt chunks.Prompt, request Prompt) {
	for done := false; !done && ctx.Err() == nil; {
		if current, registered := r.directory.Server(target.ID); !registered || current.Lease != target.Lease {
			return // The target has left or registered again.
		}
		repair := r.startIndexRepair(target.ID, prompt)
		done = r.runIndexRepair(ctx, repair, target, request)
		repair.stop()
	}
}

// runIndexRepair prefetches the prompt on the target every indexRepairDelay and tries to commit the repair after
// each poll. It returns true when commit reports that the repair is over, and false if ctx ends or the target loses
// more events. The first prefetch often reveals an idle target's lost events, so the caller must then start a new
// repair.
func (r *jobRun) runIndexRepair(ctx context.Context, repair *indexRepair, target directory.Server,
	request Prompt) (done bool) {
	var prefetchedAt time.Time
	for !repair.interrupted() {
		if time.Since(prefetchedAt) >= indexRepairDelay {
			if r.repairPrefetches.Acquire(ctx, 1) != nil {
				return false
			}
			result, err := r.awaitPrefetch(ctx, target, request, shortPrefetchTimeout, func() int64 {
				return maxRepairPrefetches
			})
			r.repairPrefetches.Release(1)
			if err == nil {
				repair.recordPrefetch(result)
			}
			prefetchedAt = time.Now()
		}
		if !backoff.Sleep(ctx, jobPollInterval) {
			return false
		}
		if repair.commit(ctx) {
			return true
		}
	}
	return false
}

// indexRepair is the evidence that a server holds the keys of one prompt in L1. The evidence is valid only as long as
// the server loses no further events.
//
// Concurrency: all methods may be called from any goroutine.
type indexRepair struct {
	// deps provides the directory and the log.
	deps *jobDeps
	// server is the ID of the server whose index is repaired.
	server string
	// prompt is the prompt whose keys are repaired.
	prompt chunks.Prompt
	hashes map[string]bool // the chunks of the prompt
	// initial is the state of the server's event stream before the first prefetch.
	initial directory.StreamState
	// stop ends the observation of the stream.
	stop func()

	// mu guards the fields below.
	mu sync.Mutex
	// foundKeys is the number of keys in the prompt, once a prefetch has found all of them. Until then it is 0.
	foundKeys int64
	// accessed holds the prompt's keys for which the server has sent an L1 access event since the repair began.
	accessed map[chunks.Name]chunks.Key
	deleted  map[string]bool // hashes of the chunks of which the server has deleted a key
	// stream is the position up to which accessed and deleted reflect the server's events.
	stream directory.StreamState
	// rejectedAt is the position for which the state machine has last rejected an entry.
	rejectedAt directory.StreamRef
}

var _ directory.StreamObserver = (*indexRepair)(nil)

// startIndexRepair begins to observe a server's events about a prompt. The caller must call stop.
func (deps *jobDeps) startIndexRepair(server string, prompt chunks.Prompt) *indexRepair {
	r := &indexRepair{
		deps:     deps,
		server:   server,
		prompt:   prompt,
		hashes:   map[string]bool{},
		accessed: map[chunks.Name]chunks.Key{},
		deleted:  map[string]bool{},
	}
	for hash := range slices.Chunk(prompt.Hashes, prompt.Width) {
		r.hashes[string(hash)] = true
	}
	r.initial, _ = deps.directory.StreamState(server)
	r.stop = deps.directory.ObserveDeletes(r)
	return r
}

// Observes reports whether server is the one being repaired, whose events the directory should deliver. It
// implements directory.DeleteObserver.
func (r *indexRepair) Observes(server string) bool { return server == r.server }

// Deleted records that the server deleted a key of one of the prompt's chunks, which excludes that chunk from the
// repair. It implements directory.DeleteObserver.
func (r *indexRepair) Deleted(_ string, space chunks.Space, hash []byte) {
	if r.hashes[string(hash)] && space == r.prompt.Space {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.deleted[string(hash)] = true
	}
}

// BatchApplied records the new position of the server's event stream, and the prompt's keys that an L1 access batch
// names. It implements directory.StreamObserver.
func (r *indexRepair) BatchApplied(b *directory.Batch, stream directory.StreamState) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stream = stream
	if b.Type != directory.Access || b.Tier != chunks.L1 {
		return
	}
	for _, run := range b.Runs {
		family := &b.Families[run.Family]
		if engineKindOf(family) != (engineKind{Space: r.prompt.Space, worldSize: r.prompt.World}) {
			continue
		}
		for hash := range slices.Chunk(run.Hashes, family.Width) {
			if !r.hashes[string(hash)] {
				continue
			}
			for _, key := range appendKeys(nil, *family, bytes.Clone(hash), run.Ranks) {
				r.accessed[key.Name()] = key
			}
		}
	}
}

// recordPrefetch stores the prompt's number of keys if a prefetch found all of them, and ignores other results. The
// prefetch must have been sent after startIndexRepair.
func (r *indexRepair) recordPrefetch(result prefetchResult) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if result.foundAll() {
		r.foundKeys = result.totalKeys
	}
}

// interrupted reports whether the server has lost events, restarted or registered again since startIndexRepair.
func (r *indexRepair) interrupted() bool {
	current, _ := r.deps.directory.StreamState(r.server)
	return !current.Continues(r.initial)
}

// residentKeys returns the prompt's keys that the server is proven to hold in L1 at a position of its event stream:
// the accessed keys, except those of deleted chunks. proven is false until a prefetch has found all keys and an
// access event has arrived for each. It is also false if the stream has no gap, was interrupted, or is at the
// position that was last rejected.
func (r *indexRepair) residentKeys() (keys []chunks.Key, position directory.StreamRef, proven bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	allAccessed := r.foundKeys > 0 && int64(len(r.accessed)) == r.foundKeys
	if !allAccessed || !r.stream.Continues(r.initial) || !r.stream.Gap || r.stream.StreamRef == r.rejectedAt {
		return nil, position, false
	}
	for name, key := range r.accessed {
		if !r.deleted[name.Hash] {
			keys = append(keys, key)
		}
	}
	return keys, r.stream.StreamRef, true
}

// commit proposes log entries that add the server's proven resident keys to the index. done is true if all of them
// are indexed, or if a repair is impossible because the server's L1 backend is ambiguous. An entry applies only at
// the stream position for which it was computed, so it cannot undo a later delete event.
func (r *indexRepair) commit(ctx context.Context) (done bool) {
	keys, position, proven := r.residentKeys()
	if !proven {
		return false
	}
	backend, known := r.deps.soleL1Backend(r.server)
	if !known {
		return true // Further attempts cannot succeed either.
	}
	table := r.deps.directory.Chunks()
	missing := slices.DeleteFunc(keys, func(key chunks.Key) bool { return listedInL1(table, r.server, key) })
	for batch := range slices.Chunk(missing, maxKeysPerRepairEntry) {
		entry := directory.L1Repair{Stream: position, Backend: backend, Change: directory.KeepGap}
		sizes := slices.Repeat([]int64{chunks.SizeKept}, len(batch))
		entry.Add.Families, entry.Add.Runs = coordinator.Runs(batch, sizes)
		if !r.deps.proposeL1Repair(ctx, entry) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.rejectedAt = position
			return false
		}
		r.deps.logger.Debug("indexed copied chunks whose store events were lost",
			"target", r.server, "keys", len(batch))
	}
	return true
}

// proposeL1Repair commits an entry with one attempt, and reports whether the entry is known to have been applied.
func (deps *jobDeps) proposeL1Repair(ctx context.Context, entry directory.L1Repair) bool {
	ctx, cancel := context.WithTimeout(ctx, commitTimeout)
	defer cancel()
	applied, err := deps.log.Propose(ctx, coordinator.EncodeL1Repair(entry))
	if err != nil {
		return false
	}
	result, err := coordinator.DecodeL1Repaired(applied.Result)
	return err == nil && result.Applied
}

// soleL1Backend returns the backend of a server's L1. known is false unless the server has exactly one and that L1
// is not shared. Access events name no backend, and a delete event would not remove a key that is indexed under the
// wrong backend.
func (deps *jobDeps) soleL1Backend(server string) (backend string, known bool) {
	backends := map[string]bool{}
	shared := false
	add := func(holder chunks.Holder) {
		if holder.Instance == server && holder.Tier == chunks.L1 {
			shared = shared || holder.Shared
			backend = holder.Backend
			backends[backend] = true
		}
	}
	for _, capacity := range deps.directory.Capacities() {
		add(capacity.Holder)
	}
	for _, usage := range deps.directory.Chunks().Usage() {
		add(usage.Holder)
	}
	return backend, len(backends) == 1 && !shared
}

// listedInL1 reports whether the table lists a key in a server's L1.
func listedInL1(table *chunks.Table, server string, key chunks.Key) bool {
	family, rank := key.Family()
	return table.RanksAt(server, chunks.L1, family, key.Hash)&(1<<rank) != 0
}
