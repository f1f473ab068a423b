package jobs

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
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

// fetchFunc makes a target prefetch a whole prompt.
type fetchFunc func(*plan.Task) (plan.PrefetchResult, error)

// indexRepair indexes the keys of one prompt that a target holds in L1 but whose store events were lost.
type indexRepair struct {
	*Run
	target directory.Server
	prompt chunks.Prompt
	fetch  fetchFunc
	task   *plan.Task

	fetches   int       // the prefetches that have ended
	fetchedAt time.Time // when the latest one of the current attempt ended, or zero
}

// startIndexRepair runs an index repair as a child of t. The repair ends when the keys are indexed or cannot be
// indexed, or when the target's registration ends.
func (r *Run) startIndexRepair(t *plan.Task, target directory.Server, prompt chunks.Prompt,
	fetch fetchFunc) *indexRepair {
	repair := &indexRepair{Run: r, target: target, prompt: prompt, fetch: fetch}
	repair.task = t.Go(func(t *plan.Task) {
		for done := false; !done; {
			done = repair.attempt(t)
		}
	})
	return repair
}

// attempt prefetches the prompt at intervals until its keys are proven to be resident, and then indexes them. It
// returns false if another loss of events invalidates the evidence. The first prefetch often reveals one, if the target
// was idle.
func (r *indexRepair) attempt(t *plan.Task) (done bool) {
	initial, _ := r.Directory.StreamState(r.target.ID)
	evidence := newResidency(r.prompt.World, initial)
	watch := r.watchPrompt(evidence.observe)
	defer r.Cancel(watch)
	defer t.StopChildren()

	r.fetchedAt = time.Time{}
	var fetching *plan.Task
	for r.stillRegistered(r.target) {
		if stream, _ := r.Directory.StreamState(r.target.ID); !stream.Continues(initial) {
			return false
		}
		switch keys, proven := evidence.residentKeys(); {
		case proven:
			position := evidence.stream.StreamRef
			if r.commit(t, keys, position) {
				return true
			}
			evidence.rejectedAt = position
		case !fetching.Running() && r.mayFetch():
			fetching = t.Go(func(t *plan.Task) { r.fetchEvidence(t, evidence) })
		}
		t.Sleep(pollInterval)
	}
	return true
}

// stop ends the repair. It does nothing if r is nil.
func (r *indexRepair) stop() {
	if r != nil {
		r.task.Stop()
	}
}

// watchPrompt passes the target's events about the prompt to observe, including accesses.
func (r *indexRepair) watchPrompt(observe func(plan.Events)) *plan.Watch {
	watch := &plan.Watch{Server: r.target.ID, Chunks: map[plan.Chunk]bool{}, Accesses: true}
	for hash := range slices.Chunk(r.prompt.Hashes, r.prompt.Width) {
		watch.Chunks[plan.Chunk{Namespace: r.prompt.Namespace, Hash: string(hash)}] = true
	}
	r.Watch(watch, observe)
	return watch
}

// mayFetch reports whether another prefetch is due and within the job's limit.
func (r *indexRepair) mayFetch() bool {
	due := r.fetchedAt.IsZero() || r.Since(r.fetchedAt) >= indexRepairDelay
	return due && r.repairPrefetches < maxRepairPrefetches
}

// fetchEvidence prefetches the prompt, and records whether the target has all of it.
func (r *indexRepair) fetchEvidence(t *plan.Task, evidence *residency) {
	r.repairPrefetches++
	defer func() { r.repairPrefetches-- }()
	if result, err := r.fetch(t); err == nil && result.FoundAll() {
		evidence.foundKeys = result.TotalKeys
	}
	r.fetches++
	r.fetchedAt = r.Now()
}

// commit adds the resident keys that the index lacks, and returns false if that should be tried again. An entry applies
// only at the stream position for which it was computed, so it cannot undo a later delete event.
func (r *indexRepair) commit(t *plan.Task, resident []chunks.Key, position directory.StreamRef) (done bool) {
	table := r.Directory.Chunks()
	missing := slices.DeleteFunc(resident, func(key chunks.Key) bool { return listedInL1(table, r.target.ID, key) })
	for keys := range slices.Chunk(missing, maxKeysPerRepairEntry) {
		backend, known := r.soleL1Backend(r.target.ID)
		if !known {
			return true
		}
		entry := directory.L1Repair{Stream: position, Backend: backend, Change: directory.KeepGap}
		entry.Add.Families, entry.Add.Runs = mpfsm.Runs(keys, slices.Repeat([]int64{chunks.SizeKept}, len(keys)))
		proposal := &plan.Propose{Entry: mpfsm.EncodeL1Repair(entry)}
		t.Do(proposal)
		if proposal.Err != nil {
			return false
		}
		if result, err := mpfsm.DecodeL1Repaired(proposal.Result); err != nil || !result.Applied {
			return false
		}
		r.Logger.Debug("indexed copied chunks whose store events were lost", "target", r.target.ID, "keys", len(keys))
	}
	return true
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
