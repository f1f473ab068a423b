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
	// maxCandidates limits the rows that one scan of the directory returns, the most used first.
	maxCandidates = 1 << 19
	// maxLoadsPerPrefix limits how often a prefix is loaded if its copy keeps disappearing.
	maxLoadsPerPrefix = 8
	// idlePassDelay is the extra pause after a pass in which all work was deferred.
	idlePassDelay = 3 * time.Second
)

// wantedChunk is a chunk, or a block of its ranks, that a drain or warm-up has come across.
type wantedChunk struct {
	chunks.Candidate
	// firstPass and lastPass are the first and the latest pass whose scan returned the chunk.
	firstPass, lastPass int
	// skipReason says why the job has given the chunk up in this pass, if it has.
	skipReason string
	// ignored is true for the short last chunk of a prompt, which no lookup finds.
	ignored bool

	// copy is the copy on another server that the job relies on, or nil.
	copy *observedCopy
	// reported is true while the directory lists that copy.
	reported bool
	// confirmed is true if that copy was confirmed in the latest scan. Only drains set it.
	confirmed bool
	// unique is true once the job has seen that no target had the chunk.
	unique bool
	// counted is true once the chunk is included in the job's copied bytes.
	counted bool
}

// dropCopy forgets the copy that the job has relied on.
func (w *wantedChunk) dropCopy() {
	w.copy = nil
	w.reported = false
	w.confirmed = false
}

// candidateID identifies a wantedChunk across scans.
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
	progress *directory.CopyProgress
	isDrain  bool
	// summarize updates progress from the wanted chunks.
	summarize func()

	limiter  rateLimiter
	inFlight atomic.Int64 // number of running loads
	staging  stagingArea
	deletes  *deleteLog

	// State of the whole job.
	wanted       map[candidateID]*wantedChunk
	wantedByName map[chunkName][]*wantedChunk
	lastProgress time.Time // start of this run, or the last reported load
	pass         int
	evicted      l1Totals // chunks that a drained server has deleted before they had another copy
	// newBytesBefore is the size of the new chunks in the last pass that found any. convergedAt is the first
	// pass that found no less, or 0: from then on, engines store as fast as the job copies.
	newBytesBefore int64
	convergedAt    int

	// State of the current pass.
	scanned       []*wantedChunk // the most used first
	omittedBytes  int64          // size of the chunks beyond maxCandidates
	targets       []*target
	queue         []*prefix                  // prefixes that are not requested yet
	unreported    []*load                    // finished loads that no cache event has confirmed yet
	assignedTo    map[chunkRef]*target       // chunk -> target that is receiving it
	usedBytes     map[int64]map[string]int64 // window in seconds -> server ID -> L1 bytes in use
	startedLoads  int
	activeRepairs int  // number of unreported loads that have an index repair
	hasDeferred   bool // some prefixes must wait for a target to become ready
	targetFull    bool // the warmed server has no room left

	history
}

// history is what a job remembers of its failures across passes. A prefix is identified by its last chunk.
type history struct {
	firstFailedOn       map[chunkRef]string // prefix -> ID of the target that failed to load it
	failedInPass        map[chunkRef]int    // prefix -> pass of its last failure
	loadsOf             map[chunkRef]int    // prefix -> number of successful prefetches
	skipped             map[chunkRef]string // prefix -> reason why it was given up
	skippedFor          string              // the targets for which skipped is valid
	noEngineUntil       map[targetEngine]time.Time
	consecutiveFailures map[targetEngine]int // failed loads since the last success
	stalled             map[string]bool      // IDs of the targets whose last prefetch timed out
	// prefetchable says, by model, whether LMCache can prefetch it. It has no entry until a load has failed.
	prefetchable    map[string]bool
	stagingTimeouts int // prefetches from the drained server's own L2 that timed out in a row
}

// newCopier returns a copier, and the function that releases its resources.
func newCopier(run *jobRun) (c *copier, release func()) {
	c = &copier{
		jobRun:       run,
		progress:     &run.job.CopyProgress,
		isDrain:      run.job.Kind == registry.CommandDrain,
		staging:      stagingArea{chunks: map[chunkRef]*stagedChunk{}},
		deletes:      newDeleteLog(""),
		wanted:       map[candidateID]*wantedChunk{},
		lastProgress: time.Now(),
		history: history{
			firstFailedOn:       map[chunkRef]string{},
			failedInPass:        map[chunkRef]int{},
			loadsOf:             map[chunkRef]int{},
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

// scope returns the scope of the job's scans. The window is anchored at the creation of the job, so a
// chunk does not drop out of a slow job by growing old.
func (c *copier) scope() chunks.Scope {
	elapsed := max(time.Since(time.UnixMicro(int64(c.job.Created))), 0)
	return c.directory.Scope(nowMicros(), time.Duration(c.job.Copy.WindowSeconds)*time.Second+elapsed)
}

// scan begins a pass with the chunks that the directory selects.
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

// applyDeletes forgets the copies whose deletes have been reported.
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

// plan fills the queue with the prefixes that contain the chunks to load. orphanReason is the reason
// for giving up chunks without token IDs.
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

// skip gives a prefix up.
func (c *copier) skip(p *prefix, reason string) {
	c.skipped[p.last] = reason
	for _, w := range p.wanted {
		w.skipReason = reason
	}
}

// hasWork reports whether the queue justifies another pass. Chunks that appear after the job has
// converged do not: a job must end although engines keep storing. It must be called once per pass.
func (c *copier) hasWork() bool {
	var newBytes int64
	retries := false
	for _, p := range c.queue {
		for _, w := range p.wanted {
			if w.firstPass == c.pass {
				newBytes += max(w.Bytes(), 1)
			} else {
				retries = retries || c.precedesConvergence(w)
			}
		}
	}
	if c.convergedAt == 0 && c.newBytesBefore > 0 && newBytes >= c.newBytesBefore {
		c.convergedAt = c.pass
	}
	c.newBytesBefore = cmp.Or(newBytes, c.newBytesBefore)
	return retries || c.convergedAt == 0 && newBytes > 0
}

// precedesConvergence reports whether the job found a chunk before it converged.
func (c *copier) precedesConvergence(w *wantedChunk) bool {
	return c.convergedAt == 0 || w.firstPass < c.convergedAt
}

// countCopied adds a chunk to the job's copied bytes, once.
func (c *copier) countCopied(w *wantedChunk) {
	if w.unique && !w.counted {
		w.counted = true
		c.progress.CopiedBytes = addBytes(c.progress.CopiedBytes, w.Bytes())
	}
}

// saveProgress stores the job's current progress.
func (c *copier) saveProgress(ctx context.Context) error {
	c.summarize()
	_, err := c.save(ctx)
	return err
}

// unsavedTotals sums up what a job has given up, by reason.
type unsavedTotals map[string]directory.UnsavedChunks

func (t unsavedTotals) add(reason string, keys, bytes int64) {
	total := t[reason]
	t[reason] = directory.UnsavedChunks{
		Reason: reason,
		Keys:   addBytes(total.Keys, keys),
		Bytes:  addBytes(total.Bytes, bytes),
	}
}

// sorted returns the totals, the largest first.
func (t unsavedTotals) sorted() []directory.UnsavedChunks {
	return slices.SortedFunc(maps.Values(t), func(a, b directory.UnsavedChunks) int {
		return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), cmp.Compare(a.Reason, b.Reason))
	})
}

// addBytes adds a size that a server has reported to a total, within the bounds of a job's progress.
func addBytes(total, bytes int64) int64 {
	const limit = math.MaxInt64 >> 9
	return min(total+min(max(bytes, 0), limit), limit)
}

// compareBools orders false before true.
func compareBools(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}
