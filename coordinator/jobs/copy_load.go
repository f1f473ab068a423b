package jobs

import (
	"errors"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// load is one attempt to copy one prefix into one target's L1. It goes through these steps:
//
//  1. prepare resolves the prefix and chooses the target, and start reserves room there (copy_queue.go).
//  2. transfer makes the target prefetch the prefix (copy_transfer.go). In a drain, the source first stages the chunks
//     that it has only in L2 (drain_staging.go).
//  3. After a success, the job waits for the target's store events (copy_reports.go). After a failure, it retries the
//     prefix in a new load, or gives up on it (copy_failures.go).
//
// After step 1, only staging and the token IDs change.
type load struct {
	resolvedPrefix
	assignment

	source  directory.Server // in a drain, the drained server
	staging loadStaging

	// absentBefore is true for the wanted chunks that the target lacked when the load started.
	absentBefore map[*wantedChunk]bool
	// mayProbeModel is true if the drained server has the whole prefix in L1, and the model has not been tried yet.
	mayProbeModel bool
}

// runLoad copies a prefix to its target, records the outcome, and deletes what it has staged. A failed copy is retried
// or skipped, so an error means that the whole job must end.
func (c *copier) runLoad(t *plan.Task, l *load) error {
	result, err := c.transfer(t, l)
	if l.mayProbeModel && errors.Is(err, errFoundNothing) {
		c.probeModel(t, l)
	}
	l.tokens = nil
	if err != nil {
		c.handleFailure(l, err)
		return c.unstage(t, l, false)
	}
	c.handleLoaded(&finishedLoad{load: l, complete: result.FoundAll(), finishedAt: c.Now()})
	return c.unstage(t, l, result.FoundAll())
}

// probeModel finds out whether a load has failed because of its model. LMCache finds nothing for a model that it
// cannot prefetch, not even on the server that has the prompt.
func (c *copier) probeModel(t *plan.Task, l *load) {
	result, err := c.prefetch(t, l.source, l.request(len(l.hashes)), shortPrefetchTimeout)
	if err == nil && !result.Forgotten {
		c.prefetchable[l.last.Model] = result.FoundKeys > 0 || result.TotalKeys == 0
	}
}

// resolvedPrefix is a prefix with its hashes and token IDs from the prefix store.
type resolvedPrefix struct {
	*prefix
	hashes []string // of all chunks of the prefix, in prompt order
	tokens []int64  // of the entire prefix; nil while they are not needed
}

// prompt returns the prefix as chunk hashes, for lookups in the directory.
func (p *resolvedPrefix) prompt() chunks.Prompt {
	return chunks.Prompt{
		Namespace: p.last.Namespace,
		World:     p.last.worldSize,
		Width:     len(p.hashes[0]),
		Hashes:    []byte(strings.Join(p.hashes, "")),
	}
}

// request returns a prefetch request for the first chunkCount chunks of the prefix.
func (p *resolvedPrefix) request(chunkCount int) plan.Prompt {
	return plan.Prompt{
		Model:     p.last.Model,
		WorldSize: int64(p.last.worldSize),
		Tokens:    p.tokens[:chunkCount*(len(p.tokens)/len(p.hashes))],
		Salt:      p.last.Salt,
		Tags:      p.last.Tags,
	}
}
