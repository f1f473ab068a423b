package servers

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// maxCandidates is the maximum number of chunks that one scan of the directory returns. The scan keeps the most
	// used ones.
	maxCandidates = 1 << 19
	// maxLoadsPerPrefix limits how often a prefix is loaded if its copy keeps disappearing.
	maxLoadsPerPrefix = 8
	// idlePassDelay is the extra pause after a pass in which all work was deferred.
	idlePassDelay = 3 * time.Second
)

// wantedChunk is a job's state for one chunk that a scan has selected for copying. A chunk with several object
// groups or blocks of ranks has one wantedChunk for each.
type wantedChunk struct {
	chunks.Candidate
	// firstPass and lastPass are the first and the latest pass whose scan returned the chunk.
	firstPass, lastPass int
	// skipReason is the reason code if the job has skipped the chunk in this pass, and otherwise empty.
	skipReason string
	// ignored is true for the short last chunk of a prompt, which no lookup finds.
	ignored bool

	// copy is the L1 copy on a target or peer that the job is observing for this chunk. It is nil if there is none.
	copy *observedCopy
	// reported is true while the directory lists the copy in the field copy.
	reported bool
	// confirmed is true if the latest pass found that the observed copy is not temporary. Only drains set it.
	confirmed bool
	// unique is true once the job has seen the chunk without a copy on a peer, or missing on its target. Only such
	// chunks count as copied by the job.
	unique bool
	// counted is true once the chunk is included in the job's copied bytes.
	counted bool
}

// dropCopy stops observing the chunk's copy, and clears the reported and confirmed flags. It deletes nothing on any
// server.
func (w *wantedChunk) dropCopy() {
	w.copy = nil
	w.reported = false
	w.confirmed = false
}

// candidateID identifies a wantedChunk across scans, by key family and chunk hash.
type candidateID struct {
	family chunks.Family
	hash   string
}

// copier is the machinery that drains and warm-ups share. A job works in passes. Each pass scans the
// directory, groups the chunks to copy into prompt prefixes, and sends one prefetch request per prefix
// to a target. The target loads the chunks from its peers' L1 or from shared storage.
//
// Concurrency: the goroutine that runs the job owns all fields. Load goroutines use only limiter,
// inFlight, staging and the job's dependencies.
type copier struct {
	*jobRun
	// progress points to the progress in the working copy of the job. saveProgress stores it.
	progress *directory.CopyProgress
	// isDrain is true for a drain and false for a warm-up.
	isDrain bool
	// updateProgress recomputes progress from the wanted chunks. runDrain and runWarm each set their own function.
	updateProgress func()

	// limiter enforces the job's limit on bytes per second across all loads.
	limiter  rateLimiter
	inFlight atomic.Int64 // number of running loads
	// staging tracks the chunks that a drain has loaded from the drained server's L2 into its L1.
	staging stagingArea
	// deletes records L1 delete events for the wanted chunks, which invalidate observed copies.
	deletes *deleteLog

	// State of the whole job.

	// wanted holds the chunks of the latest scan, and earlier chunks whose copies the job still observes.
	wanted map[candidateID]*wantedChunk
	// wantedByName indexes wanted by namespace and hash, which is how delete events identify a chunk.
	wantedByName map[chunkName][]*wantedChunk
	// lastProgress is when a target last reported a load, or else when this leader started the job.
	lastProgress time.Time
	// pass is the number of the current pass, starting at 1. It is 0 before the first scan.
	pass int
	// evicted totals the chunks that the drained server deleted before they had a copy elsewhere.
	evicted l1Totals
	// previousNewBytes is the size of the newly found chunks in the latest pass that found any.
	previousNewBytes int64
	// convergedInPass is the first pass that found at least as many new bytes as previousNewBytes, or 0 if there is
	// none yet. From that pass on, engines store as fast as the job copies, so new chunks do not prolong the job.
	convergedInPass int

	// State of the current pass.

	// scanned holds the chunks that this pass's scan returned, the most used first.
	scanned []*wantedChunk
	// omittedBytes is the size of the chunks that the scan left out because of maxCandidates.
	omittedBytes int64
	// targets are the servers that may receive chunks in this pass.
	targets []*target
	// queue holds the prefixes that have not been requested yet, in the order of loading.
	queue []*prefix
	// unreported holds the successful loads whose store events have not arrived yet, oldest first.
	unreported []*load
	// assignedTo maps each chunk of a load in this pass to the target that receives it.
	assignedTo map[chunkRef]*target
	// usedBytes caches the results of usedWithin, by window in seconds and then by server ID.
	usedBytes map[int64]map[string]int64
	// startedLoads is the number of loads that this pass has started.
	startedLoads int
	// activeRepairs is the number of loads in unreported for which an index repair was started.
	activeRepairs int
	// hasDeferred is true if a prefix was left to a later pass because no target was ready for it.
	hasDeferred bool
	// targetFull is true once a warm-up's server has no room left in L1, which ends the warm-up.
	targetFull bool

	failureHistory
}

// failureHistory is a job's record of failed and repeated loads, kept across passes in the leader's memory. A prefix
// is identified by its last chunk.
type failureHistory struct {
	// firstFailedOn maps a prefix to the ID of the target on which its first counted failure occurred.
	firstFailedOn map[chunkRef]string
	// failedInPass maps a prefix to the pass of that failure. The same target retries only in a later pass.
	failedInPass map[chunkRef]int
	// successfulLoads counts the successful loads of each prefix, to enforce maxLoadsPerPrefix.
	successfulLoads map[chunkRef]int
	// skipped maps each prefix that the job no longer tries to load to the reason code.
	skipped map[chunkRef]string
	// skippedForTargets lists the registration IDs of the targets that were available in the latest pass. When the
	// list changes, prefixes that were skipped for lack of a server or of room are retried.
	skippedForTargets string
	// noEngineUntil holds the earliest retry time for each target that had no engine for a model and world size.
	noEngineUntil map[targetEngine]time.Time
	// consecutiveFailures counts, per target and model, the failed loads since the last successful one.
	consecutiveFailures map[targetEngine]int
	// stalled holds the IDs of the targets on which a prefetch has timed out since their last successful load.
	stalled map[string]bool
	// prefetchable records, by model name, whether LMCache can prefetch the model. A model has no entry until a load
	// or a test prefetch has shown the answer.
	prefetchable map[string]bool
	// stagingTimeouts counts the consecutive timeouts of prefetches from the drained server's own L2.
	stagingTimeouts int
}

// newCopier returns the copier for a drain or warm-up. It subscribes to the directory's delete events and acquires
// the shared token reader. The caller must set updateProgress, and must call release when the job ends.
func newCopier(run *jobRun) (c *copier, release func()) {
	c = &copier{
		jobRun:       run,
		progress:     &run.job.CopyProgress,
		isDrain:      run.job.Kind == registry.CommandDrain,
		staging:      stagingArea{chunks: map[chunkRef]*stagedChunk{}},
		deletes:      newDeleteLog(""),
		wanted:       map[candidateID]*wantedChunk{},
		lastProgress: time.Now(),
		failureHistory: failureHistory{
			firstFailedOn:       map[chunkRef]string{},
			failedInPass:        map[chunkRef]int{},
			successfulLoads:     map[chunkRef]int{},
			skipped:             map[chunkRef]string{},
			noEngineUntil:       map[targetEngine]time.Time{},
			consecutiveFailures: map[targetEngine]int{},
			stalled:             map[string]bool{},
			prefetchable:        map[string]bool{},
		},
	}
	if !c.isDrain {
		c.deletes.onlyServer = run.job.Server.ID
	}
	stopObserving := run.directory.ObserveDeletes(c.deletes)
	releaseTokens := run.tokens.acquire()
	return c, func() {
		stopObserving()
		releaseTokens()
	}
}

// scope returns the time window and the servers that the job's directory scans consider. The window starts
// WindowSeconds before the job's creation, so a chunk does not drop out of a slow job by growing old.
func (c *copier) scope() chunks.Scope {
	elapsed := max(time.Since(time.UnixMicro(int64(c.job.Created))), 0)
	return c.directory.Scope(nowMicros(), time.Duration(c.job.Copy.WindowSeconds)*time.Second+elapsed)
}

// scan increments the pass number and sets c.scanned to the chunks that match selection and scope for the job's
// server. It merges them into c.wanted, and removes earlier chunks unless the job is observing a copy that it made.
// A drain counts a removed chunk as evicted if the chunk was unique and no server holds it any more.
func (c *copier) scan(selection chunks.Selection, scope chunks.Scope) {
	c.pass++
	c.applyDeletes()
	var found []chunks.Candidate
	found, c.omittedBytes = c.directory.Chunks().Candidates(c.job.Server.ID, selection, scope, maxCandidates)

	c.scanned = make([]*wantedChunk, len(found))
	for i, candidate := range found {
		id := candidateID{family: candidate.Family, hash: candidate.Hash}
		w := c.wanted[id]
		if w == nil {
			w = &wantedChunk{firstPass: c.pass}
			c.wanted[id] = w
		}
		w.Candidate = candidate
		w.lastPass = c.pass
		w.skipReason = ""
		c.scanned[i] = w
	}

	// A chunk that the scan no longer returns matters only if the job has saved it, or if it is lost.
	maps.DeleteFunc(c.wanted, func(_ candidateID, w *wantedChunk) bool {
		if w.lastPass == c.pass || w.unique && w.copy != nil {
			return false
		}
		if c.isDrain && w.unique && !w.ignored && !c.heldAnywhere(w) {
			c.evicted.keys = addBytes(c.evicted.keys, w.Keys())
			c.evicted.bytes = addBytes(c.evicted.bytes, w.Bytes())
		}
		return true
	})
	c.wantedByName = make(map[chunkName][]*wantedChunk, len(c.wanted))
	watched := make(map[chunkName]bool, len(c.wanted))
	for id, w := range c.wanted {
		name := chunkName{space: id.family.Space(), hash: id.hash}
		c.wantedByName[name] = append(c.wantedByName[name], w)
		watched[name] = true
	}
	c.deletes.watch(watched)
}

// applyDeletes consumes the delete events recorded since the previous call. It drops the observed copy of each
// wanted chunk that was deleted on the server that held that copy.
func (c *copier) applyDeletes() {
	for deleted := range c.deletes.take() {
		for _, w := range c.wantedByName[deleted.chunkName] {
			if w.copy != nil && w.copy.server == deleted.server {
				w.dropCopy()
			}
		}
	}
}

// heldAnywhere reports whether the directory lists all ranks of a wanted chunk, in any tier of any server.
func (c *copier) heldAnywhere(w *wantedChunk) bool {
	var entry chunks.Entry
	return !slices.ContainsFunc(appendKeys(nil, w.Family, []byte(w.Hash), w.Ranks), func(key chunks.Key) bool {
		return !c.directory.Chunks().Find(key, &entry)
	})
}

// inL1At reports whether the directory lists a wanted chunk in a server's L1.
func (c *copier) inL1At(server string, w *wantedChunk) bool {
	return w.Ranks&^c.directory.Chunks().RanksAt(server, chunks.L1, w.Family, []byte(w.Hash)) == 0
}

// plan replaces the queue with prompt prefixes that cover the chunks in toLoad. Prefixes that need staging come
// last, and prefixes that were skipped earlier stay skipped. A chunk without token IDs is skipped with orphanReason,
// and one without a known chain of parents with reasonParentUnknown.
func (c *copier) plan(ctx context.Context, toLoad []*wantedChunk, orphanReason string) error {
	c.queue = nil
	if len(toLoad) == 0 {
		return nil
	}
	prefixes, orphans, err := c.tokens.prefixes(ctx, toLoad)
	if err != nil {
		return err
	}
	for _, w := range orphans {
		info, known := c.directory.Prefixes().Lookup([]byte(w.Hash))
		w.ignored = known && int64(info.NumTokens) < c.directory.ChunkSize()
		w.skipReason = orphanReason
		if known {
			w.skipReason = reasonParentUnknown
		}
	}
	for _, p := range prefixes {
		p.needsStaging = p.needsStaging && c.isDrain
		if reason := c.skipped[p.last]; reason != "" {
			c.skip(p, reason)
		} else {
			c.queue = append(c.queue, p)
		}
	}
	// Chunks that are only in memory come first. A restart destroys them, and a slow disk cannot delay them.
	slices.SortStableFunc(c.queue, func(a, b *prefix) int { return compareBools(a.needsStaging, b.needsStaging) })
	return nil
}

// skip records that the job will not load a prefix, in this or later passes. The prefix's wanted chunks are reported
// as unsaved with the given reason. setTargets can reverse this when the available targets change.
func (c *copier) skip(p *prefix, reason string) {
	c.skipped[p.last] = reason
	for _, w := range p.wanted {
		w.skipReason = reason
	}
}

// hasWork reports whether the queue contains a chunk that was found before the job converged. A job converges in the
// first pass that finds no fewer new bytes than the pass before. Ignoring later chunks lets the job end although
// engines keep storing. Call it exactly once per pass, because it updates the convergence state.
func (c *copier) hasWork() bool {
	var newBytes int64
	retries := false
	for _, p := range c.queue {
		for _, w := range p.wanted {
			if w.firstPass == c.pass {
				newBytes += max(w.Bytes(), 1)
			} else {
				retries = retries || c.foundBeforeConvergence(w)
			}
		}
	}
	if c.convergedInPass == 0 && c.previousNewBytes > 0 && newBytes >= c.previousNewBytes {
		c.convergedInPass = c.pass
	}
	c.previousNewBytes = cmp.Or(newBytes, c.previousNewBytes)
	return retries || c.convergedInPass == 0 && newBytes > 0
}

// foundBeforeConvergence reports whether a chunk was first scanned before the pass convergedInPass. It is always
// true while the job has not converged. The job keeps running only for such chunks.
func (c *copier) foundBeforeConvergence(w *wantedChunk) bool {
	return c.convergedInPass == 0 || w.firstPass < c.convergedInPass
}

// countCopied adds a chunk's size to the job's copied bytes, unless the chunk is already counted or already had a
// copy before the job (w.unique is false).
func (c *copier) countCopied(w *wantedChunk) {
	if w.unique && !w.counted {
		w.counted = true
		c.progress.CopiedBytes = addBytes(c.progress.CopiedBytes, w.Bytes())
	}
}

// saveProgress recomputes the job's progress and stores it in the job's record if it has changed.
func (c *copier) saveProgress(ctx context.Context) error {
	c.updateProgress()
	_, err := c.save(ctx)
	return err
}

// unsavedTotals maps a reason code to the total keys and bytes that a job could not copy for that reason.
type unsavedTotals map[string]directory.UnsavedChunks

// add adds keys and bytes to the total for a reason code.
func (t unsavedTotals) add(reason string, keys, bytes int64) {
	total := t[reason]
	t[reason] = directory.UnsavedChunks{
		Reason: reason,
		Keys:   addBytes(total.Keys, keys),
		Bytes:  addBytes(total.Bytes, bytes),
	}
}

// sorted returns the totals in descending order of bytes. Ties are ordered by reason.
func (t unsavedTotals) sorted() []directory.UnsavedChunks {
	return slices.SortedFunc(maps.Values(t), func(a, b directory.UnsavedChunks) int {
		return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), cmp.Compare(a.Reason, b.Reason))
	})
}

// addBytes returns total + bytes. It treats a negative bytes as 0 and saturates at 2^54-1, so that sizes reported by
// a server cannot overflow a job's progress.
func addBytes(total, bytes int64) int64 {
	const limit = math.MaxInt64 >> 9
	return min(total+min(max(bytes, 0), limit), limit)
}

// compareBools returns -1, 0 or 1, like cmp.Compare, with false ordered before true.
func compareBools(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}
