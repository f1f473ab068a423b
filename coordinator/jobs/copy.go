package jobs

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobview"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// Reasons why a drain or warm-up skips chunks. Clients see them in the field unsaved.
const (
	reasonTokensForgotten     = "tokens_forgotten"     // no replica has the chunk's token IDs
	reasonParentUnknown       = "parent_unknown"       // the chunk cannot be traced to the start of its prompt
	reasonNoTokens            = "no_tokens"            // the server never reports token IDs
	reasonNoOtherServer       = "no_other_server"      // no eligible target has an engine for the model
	reasonTargetUnreachable   = "target_unreachable"   // the eligible targets do not respond or miss heartbeats
	reasonNoRoom              = "no_room"              // the targets are full of more valuable chunks
	reasonNotLoaded           = "not_loaded"           // the target's prefetches failed or found nothing
	reasonNoSourceEngine      = "no_source_engine"     // the drained server needs an engine to read its L2
	reasonNotStaged           = "not_staged"           // the drained server failed to read its L2
	reasonPrefetchUnsupported = "prefetch_unsupported" // LMCache cannot prefetch the model
	reasonNotIndexed          = "not_indexed"          // the drained server holds chunks that the directory lacks
	reasonEvicted             = "evicted"              // the drained server deleted the chunk before it was saved
	reasonUnconfirmed         = jobview.ReasonUnconfirmed
	reasonReportsDelayed      = jobview.ReasonReportsDelayed

	// reasonDeferred means that a later pass may be able to load the prefix. Clients never see it.
	reasonDeferred = "deferred"
)

// copier is what drains and warm-ups share. Both work in passes. A pass scans the directory (copy_scan.go), groups the
// chunks to copy into prompt prefixes (copy_prefixes.go), chooses a target for each prefix (copy_targets.go), and has
// the target load it from its peers' L1 or from shared storage (copy_load.go).
type copier struct {
	*Run
	progress *directory.CopyProgress // in the working copy of the job
	isDrain  bool
	order    chunkOrder // in which chunks are copied
	// updateProgress recomputes progress from the wanted chunks.
	updateProgress func()

	// supervisor is the parent of the job's tasks. It waits for outcome, to which each of them can send an error.
	supervisor *plan.Task
	outcome    plan.Mailbox[error]

	startedAt time.Time // when this leader began to work on the job
	// lastProgress is when a target last reported a load, or else startedAt.
	lastProgress time.Time
	limiter      *rateLimiter
	sizer        requestSizer
	staging      stagingArea

	wantedSet
	// pass is the number of the current pass, starting at 1 with the first scan.
	pass    int
	scope   chunks.Scope // of the current pass
	targets []*target    // of the current pass
	queue   loadQueue

	// What the job has learned in all passes.

	prefixes map[chunkRef]*prefixHistory // by last chunk
	servers  map[uint64]*serverHistory   // by registration ID
	engines  map[targetEngine]*engineHistory
	// touched holds the chunks that the job has prefetched to reorder their targets.
	touched map[chunkRef]touchedChunk
	// prefetchable records, by model, whether LMCache can prefetch it, once that is known.
	prefetchable map[string]bool
	// availableTargets holds the registration IDs of the targets that were available in the latest pass.
	availableTargets []uint64
	// tokensFetched is true if the other replicas have been asked for token IDs since the last ones went missing.
	tokensFetched bool
}

// prefixHistory is a job's experience with one prefix.
type prefixHistory struct {
	failedOn     string // the target of the first failure that counts against the prefix
	failedInPass int
	loads        int    // successful loads
	unreadable   int    // attempts at which its token IDs could not be read
	skipReason   string // set if the job has given up on the prefix
}

// newCopier returns the copier of a job. The caller must set updateProgress.
func newCopier(run *Run) *copier {
	c := &copier{
		Run:          run,
		progress:     &run.job.CopyProgress,
		isDrain:      run.job.Kind == registry.CommandDrain,
		order:        byValue,
		startedAt:    run.Now(),
		lastProgress: run.Now(),
		staging:      stagingArea{chunks: map[chunkRef]*stagedChunk{}, noEngineAt: map[engineModel]time.Time{}},
		byID:         map[candidateID]*wantedChunk{}, repaired: map[plan.Copy]bool{},
		prefixes:     map[chunkRef]*prefixHistory{},
		servers:      map[uint64]*serverHistory{},
		engines:      map[targetEngine]*engineHistory{},
		touched:      map[chunkRef]touchedChunk{},
		prefetchable: map[string]bool{},
	}
	c.limiter = &rateLimiter{agenda: run.Agenda, bytesPerSecond: func() int64 { return run.job.Copy.BytesPerSecond }}
	return c
}

// supervise runs work until it returns or a background task fails. After an error, it abandons the running loads, and
// deletes what they have staged.
func (c *copier) supervise(t *plan.Task, work func(*plan.Task) error) error {
	c.supervisor = t
	t.Go(func(t *plan.Task) { c.outcome.Send(work(t)) })
	err := c.outcome.Receive(t)
	if err != nil {
		c.stopBackground(t)
		c.updateProgress()
		c.unstageAbandoned(t)
	}
	return err
}

// background starts a task whose error ends the job.
func (c *copier) background(work func(*plan.Task) error) *plan.Task {
	return c.supervisor.Go(func(t *plan.Task) {
		if err := work(t); err != nil {
			c.outcome.Send(err)
		}
	})
}

// historyOf returns the job's record of a prefix.
func (c *copier) historyOf(p *prefix) *prefixHistory { return entryOf(c.prefixes, p.last) }

// entryOf returns the value for a key, which it creates if necessary.
func entryOf[K comparable, V any](m map[K]*V, key K) *V {
	if m[key] == nil {
		m[key] = new(V)
	}
	return m[key]
}

// saveProgress recomputes the job's progress and stores it.
func (c *copier) saveProgress(t *plan.Task) error {
	c.updateProgress()
	return c.saveStatus(t)
}

// totals is a number of keys and their size.
type totals struct{ keys, bytes int64 }

func (t *totals) add(keys, bytes int64) {
	t.keys, t.bytes = addBytes(t.keys, keys), addBytes(t.bytes, bytes)
}

// unsavedTotals holds the amounts that a job could not copy, by reason.
type unsavedTotals map[string]*totals

func (u unsavedTotals) add(reason string, keys, bytes int64) {
	if keys > 0 {
		entryOf(u, reason).add(keys, bytes)
	}
}

// sorted returns the totals, the largest first.
func (u unsavedTotals) sorted() (list []directory.UnsavedChunks) {
	for _, reason := range slices.Sorted(maps.Keys(u)) {
		list = append(list, directory.UnsavedChunks{Reason: reason, Keys: u[reason].keys, Bytes: u[reason].bytes})
	}
	slices.SortStableFunc(list, func(a, b directory.UnsavedChunks) int { return cmp.Compare(b.Bytes, a.Bytes) })
	return list
}

// addBytes returns total + bytes. It treats a negative bytes as 0 and saturates at 2^54-1, so that sizes reported by
// a server cannot overflow a job's progress.
func addBytes(total, bytes int64) int64 {
	const limit = math.MaxInt64 >> 9
	return min(total+min(max(bytes, 0), limit), limit)
}
