package jobs

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// This file adds a job's copies to the index if the target's store events were lost. LMCache reports a store only for
// a key that was absent, so another prefetch cannot replace the lost events. But a prefetch reports an access for
// every key that it finds. The result of the prefetch proves that the keys are resident, and the access events show
// how far the event stream must have advanced for the index to reflect that moment.

const (
	// indexRepairDelay is how long a job waits for a target's store events before it starts an index repair. It is
	// also the interval between the prefetches of a repair.
	indexRepairDelay = directory.ReportLag + time.Second
	// maxRepairPrefetches limits the prefetches that all index repairs of one job have in flight.
	maxRepairPrefetches = 4
	// maxKeysPerRepairEntry keeps a log entry well below fsm.MaxEntry.
	maxKeysPerRepairEntry = 2048
)

// fetchFunc makes a target prefetch a whole prompt, and passes the result to done unless it is cancelled first.
type fetchFunc func(done func(plan.PrefetchResult, error)) (cancel func())

// indexRepair indexes the keys of one prompt that a target holds in L1 but whose store events were lost.
type indexRepair struct {
	*Run
	target directory.Server
	prompt chunks.Prompt
	fetch  fetchFunc

	evidence  *residency
	watch     *plan.Watch
	next      plan.Action // the pause or the proposal that is running
	stopFetch func()      // nil unless a prefetch is running
	fetchedAt time.Time
	fetches   int // the prefetches that have ended
	ended     bool
}

// repairIndex starts an index repair, which needs format level 4. prompt and request are the same prompt, as chunk
// hashes and as token IDs. The repair ends when the keys are indexed or cannot be indexed, when the target's
// registration ends, or when cancel is called.
func (r *Run) repairIndex(target directory.Server, prompt chunks.Prompt, request plan.Prompt) (cancel func()) {
	return r.repairIndexWith(target, prompt, func(done func(plan.PrefetchResult, error)) func() {
		p := r.prefetchThen(target, request, shortPrefetchTimeout, done)
		return func() { r.abandonPrefetch(p) }
	}).end
}

// repairIndexWith is like repairIndex, but leaves the prefetches to fetch.
func (r *Run) repairIndexWith(target directory.Server, prompt chunks.Prompt, fetch fetchFunc) *indexRepair {
	repair := &indexRepair{Run: r, target: target, prompt: prompt, fetch: fetch}
	repair.restart()
	return repair
}

// restart discards the evidence and begins to collect it again.
func (r *indexRepair) restart() {
	r.end()
	r.ended = false
	stream, _ := r.Directory.StreamState(r.target.ID)
	r.evidence = newResidency(r.prompt.World, stream)
	r.watch = &plan.Watch{Server: r.target.ID, Chunks: map[plan.Chunk]bool{}, Accesses: true}
	for hash := range slices.Chunk(r.prompt.Hashes, r.prompt.Width) {
		r.watch.Chunks[plan.Chunk{Space: r.prompt.Space, Hash: string(hash)}] = true
	}
	r.Watch(r.watch, r.evidence.observe)
	r.fetchedAt = time.Time{}
	r.advance()
}

// end cancels everything that the repair has running.
func (r *indexRepair) end() {
	r.ended = true
	r.Cancel(r.watch)
	r.Cancel(r.next)
	if r.stopFetch != nil {
		r.stopFetch()
		r.stopFetch = nil
		r.repairPrefetches--
	}
}

// advance commits the repair if the evidence is complete, and otherwise prefetches the prompt when that is due.
func (r *indexRepair) advance() {
	if !r.stillRegistered(r.target) {
		r.end()
		return
	}
	// The first prefetch often reveals that an idle target has lost events.
	if stream, _ := r.Directory.StreamState(r.target.ID); !stream.Continues(r.evidence.initial) {
		r.restart()
		return
	}
	if keys, proven := r.evidence.residentKeys(); proven {
		table := r.Directory.Chunks()
		r.commit(slices.DeleteFunc(keys, func(key chunks.Key) bool { return listedInL1(table, r.target.ID, key) }),
			r.evidence.stream.StreamRef)
		return
	}
	due := r.fetchedAt.IsZero() || r.Since(r.fetchedAt) >= indexRepairDelay
	if due && r.stopFetch == nil && r.repairPrefetches < maxRepairPrefetches {
		r.repairPrefetches++
		r.stopFetch = r.fetch(func(result plan.PrefetchResult, err error) {
			r.repairPrefetches--
			r.stopFetch, r.fetchedAt = nil, r.Now()
			r.fetches++
			if err == nil && result.FoundAll() {
				r.evidence.foundKeys = result.TotalKeys
			}
		})
	}
	r.next = r.After(pollInterval, r.advance)
}

// commit proposes the entries that add keys to the index. An entry applies only at the stream position for which it
// was computed, so it cannot undo a later delete event.
func (r *indexRepair) commit(keys []chunks.Key, position directory.StreamRef) {
	backend, known := r.soleL1Backend(r.target.ID)
	if !known || len(keys) == 0 {
		r.end()
		return
	}
	batch := keys[:min(len(keys), maxKeysPerRepairEntry)]
	entry := directory.L1Repair{Stream: position, Backend: backend, Change: directory.KeepGap}
	entry.Add.Families, entry.Add.Runs = coordinator.Runs(batch, slices.Repeat([]int64{chunks.SizeKept}, len(batch)))
	proposal := &plan.Propose{Entry: coordinator.EncodeL1Repair(entry)}
	r.next = proposal
	r.Do(proposal, func() {
		if proposal.Err == nil {
			if result, err := coordinator.DecodeL1Repaired(proposal.Result); err == nil && result.Applied {
				r.Logger.Debug("indexed copied chunks whose store events were lost",
					"target", r.target.ID, "keys", len(batch))
				r.commit(keys[len(batch):], position)
				return
			}
		}
		r.evidence.rejectedAt = position
		r.next = r.After(pollInterval, r.advance)
	})
}

// residency is the evidence that a server holds the keys of one prompt in L1. It is valid only as long as the server
// loses no further events.
type residency struct {
	worldSize int
	// initial is the state of the server's event stream before the first prefetch.
	initial directory.StreamState
	// foundKeys is the number of keys in the prompt, once a prefetch has found all of them.
	foundKeys int64

	accessed   []chunks.Key // in order of arrival
	isAccessed map[chunks.Name]bool
	deleted    map[string]bool // hashes of the chunks of which the server has deleted a key
	// stream is the position up to which accessed and deleted reflect the server's events.
	stream directory.StreamState
	// rejectedAt is the position for which an entry has last failed.
	rejectedAt directory.StreamRef
}

func newResidency(worldSize int, initial directory.StreamState) *residency {
	return &residency{
		worldSize: worldSize, initial: initial, isAccessed: map[chunks.Name]bool{}, deleted: map[string]bool{},
	}
}

func (e *residency) observe(events plan.Events) {
	for _, deleted := range events.Deleted {
		e.deleted[deleted.Hash] = true
	}
	for _, key := range events.Accessed {
		if worldSizeOf(key.Rank) == e.worldSize && !e.isAccessed[key.Name()] {
			e.isAccessed[key.Name()] = true
			e.accessed = append(e.accessed, key)
		}
	}
	if events.Stream != nil {
		e.stream = *events.Stream
	}
}

// residentKeys returns the keys that the server is proven to hold at the position e.stream. There is no proof until
// a prefetch has found all keys and an access event has named each, and none is needed for a stream without a gap.
func (e *residency) residentKeys() (keys []chunks.Key, proven bool) {
	allAccessed := e.foundKeys > 0 && int64(len(e.accessed)) == e.foundKeys
	if !allAccessed || !e.stream.Continues(e.initial) || !e.stream.Gap || e.stream.StreamRef == e.rejectedAt {
		return nil, false
	}
	deleted := func(key chunks.Key) bool { return e.deleted[string(key.Hash)] }
	return slices.DeleteFunc(slices.Clone(e.accessed), deleted), true
}

// worldSizeOf returns the number of ranks of the engine to which a kv_rank belongs.
func worldSizeOf(kvRank int64) int { return int(kvRank >> 24 & 0xff) }

// soleL1Backend returns the backend of a server's L1, if it has exactly one and that one is not shared. Access events
// name no backend, and a delete event would not remove a key that is indexed under the wrong one.
func (env *Env) soleL1Backend(server string) (backend string, known bool) {
	backends := map[string]bool{}
	shared := false
	add := func(holder chunks.Holder) {
		if holder.Instance == server && holder.Tier == chunks.L1 {
			shared = shared || holder.Shared
			backends[holder.Backend] = true
		}
	}
	for _, capacity := range env.Directory.Capacities() {
		add(capacity.Holder)
	}
	for _, usage := range env.Directory.Chunks().StorageUsage() {
		add(usage.Holder)
	}
	if len(backends) != 1 || shared {
		return "", false
	}
	return slices.Collect(maps.Keys(backends))[0], true
}

// listedInL1 reports whether the table lists a key in a server's L1.
func listedInL1(table *chunks.Table, server string, key chunks.Key) bool {
	family, rank := key.Family()
	return table.RanksAt(server, chunks.L1, family, key.Hash)&(1<<rank) != 0
}
