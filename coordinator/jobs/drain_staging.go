package jobs

import (
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// Peers read only each other's L1, so a drained server must first load the chunks that it has only in L2. This is
// called staging. Staged chunks are deleted from L1 again as soon as the target has them: otherwise they would displace
// chunks that are not copied yet, or fill a buffer-only server permanently.

// maxStagingFailures is the number of consecutive passes with a failed staging request after which a drain gives up on
// the server's L2. A timeout counts twice.
const maxStagingFailures = 4

// stagingArea tracks the chunks that a drain has staged, and the failures of staging.
type stagingArea struct {
	// chunks keeps an entry after its chunk is unstaged, because the directory may list it in L1 for another second.
	chunks map[chunkRef]*stagedChunk

	// originals tells whether the server's L2 still has what was staged from it. It is nil in a warm-up.
	originals originalChecker

	failures     int
	failedInPass int
	// noEngineAt holds when the drained server last said that it has no engine for a model.
	noEngineAt map[engineModel]time.Time
}

// originalChecker decides whether staged chunks may be deleted although no target has them.
type originalChecker interface {
	// awaitSourceReport has the server report a prefix, and waits until the report has arrived or is overdue.
	awaitSourceReport(t *plan.Task, p *prefix) error
	// trustsOriginals reports whether the keys that the directory lists in the server's L2 can be taken to exist.
	trustsOriginals() bool
}

type stagedChunk struct {
	keys  []chunks.Key // those that the server's L1 lacked before; only these are deleted afterwards
	loads int          // the running loads whose prefix contains the chunk
}

// loadStaging is the state of one load's staging.
type loadStaging struct {
	// obstacle is the reason why the drained server cannot read its L2. The load then takes only what is in L1.
	obstacle string
	// isUsed is true if the load stages its prefix. It then holds references in the stagingArea until isReleased.
	isUsed, isReleased bool
	// keys holds the keys to delete once the references are released.
	keys []chunks.Key
	// fellShort is true if the drained server's own prefetch has missed chunks, so the target is not to blame.
	fellShort bool
}

// stagingObstacle returns the reason why the drained server cannot stage a prefix that needs it, or "". A missing
// engine is asked for again while the drain makes progress otherwise.
func (c *copier) stagingObstacle(p *prefix) (reason string) {
	refusedAt, refused := c.staging.noEngineAt[p.last.engineModel()]
	switch {
	case !p.needsStaging:
		return ""
	case refused && (c.Since(refusedAt) < engineRetryInterval || c.lastProgress.Before(refusedAt)):
		return reasonNoSourceEngine
	case c.staging.failures >= maxStagingFailures:
		return reasonNotStaged
	}
	return ""
}

// handleStagingFailure records that the drained server did not execute a staging request.
func (c *copier) handleStagingFailure(l *load, err error) {
	c.Logger.Debug("staging failed", "event_id", c.job.ID, "instance", l.source.ID, "error", err)
	switch s := &c.staging; {
	case plan.IsRejection(err, plan.NoLayout):
		s.noEngineAt[l.last.engineModel()] = c.Now()
	case errors.Is(err, errPrefetchTimeout):
		s.failures += 2
	case s.failedInPass != c.pass:
		s.failures++
		s.failedInPass = c.pass
	}
}

// addStaged takes a reference to each chunk of a load's prefix.
func (c *copier) addStaged(l *load) {
	table := c.Directory.Chunks()
	engines := table.EnginesIn(l.last.Namespace)
	l.staging.isUsed = true
	for _, hash := range l.hashes {
		ref := chunkRef{engineKind: l.last.engineKind, hash: hash}
		if c.staging.chunks[ref] == nil {
			c.staging.chunks[ref] = &stagedChunk{keys: keysMissingInL1(table, engines, l.source.ID, ref)}
		}
		c.staging.chunks[ref].loads++
	}
}

// keysMissingInL1 returns the keys of a chunk that table does not list in a server's L1. engines holds the rank
// layouts of the chunk's namespace, which determine the keys that exist.
func keysMissingInL1(table *chunks.Table, engines [][]chunks.RankSet, server string,
	chunk chunkRef) (keys []chunks.Key) {
	hash := []byte(chunk.hash)
	for _, parts := range engines {
		for _, part := range parts {
			if worldSizeOf(part.Ranks) == chunk.worldSize && part.Width == len(hash) {
				missing := part.All &^ table.RanksAt(server, chunks.L1, part.Family, hash)
				keys = plan.AppendKeys(keys, part.Family, hash, missing)
			}
		}
	}
	return keys
}

// releaseStaged drops a load's references, and returns the staged keys that no other load uses. It is idempotent.
func (c *copier) releaseStaged(l *load) []chunks.Key {
	if !l.staging.isUsed || l.staging.isReleased {
		return l.staging.keys
	}
	l.staging.isReleased = true
	for _, hash := range l.hashes {
		staged := c.staging.chunks[chunkRef{engineKind: l.last.engineKind, hash: hash}]
		staged.loads--
		if staged.loads == 0 {
			l.staging.keys = append(l.staging.keys, staged.keys...)
		}
	}
	return l.staging.keys
}

// unstage deletes what a finished load has staged.
func (c *copier) unstage(t *plan.Task, l *load, targetLoaded bool) error {
	staged := c.releaseStaged(l)
	if !targetLoaded && len(staged) > 0 {
		if err := c.staging.originals.awaitSourceReport(t, l.prefix); err != nil {
			return err
		}
	}
	c.deleteStaged(t, l.source, staged, targetLoaded)
	return nil
}

// unstageAbandoned deletes what the loads had staged that were running when the job failed.
func (c *copier) unstageAbandoned(t *plan.Task) {
	var staged []chunks.Key
	var source directory.Server
	for _, l := range c.queue.running {
		if l.staging.isUsed {
			staged = append(staged, c.releaseStaged(l)...)
			source = l.source
		}
	}
	c.deleteStaged(t, source, staged, false)
}

// deleteStaged deletes staged keys from a server's L1, but only those that the directory also lists in its L2. Unless a
// target has just loaded the keys, that listing must be reliable. Locked keys are retried, and errors are logged.
func (c *copier) deleteStaged(t *plan.Task, server directory.Server, staged []chunks.Key, targetLoaded bool) {
	if len(staged) == 0 {
		return
	}
	decide := func() (plan.Deletion, error) {
		deletion := plan.Deletion{Tier: "l1", Force: new(false)}
		if !c.stillRegistered(server) || !targetLoaded && !c.staging.originals.trustsOriginals() {
			return deletion, nil
		}
		for _, key := range staged {
			family, rank := key.Family()
			if c.Directory.Chunks().RanksAt(server.ID, chunks.L2, family, key.Hash)&(1<<rank) != 0 {
				deletion.Keys = append(deletion.Keys, key)
			}
		}
		return deletion, nil
	}
	for retries := 0; ; retries++ {
		request := &plan.Delete{Server: server}
		t.Delete(request, decide)
		if request.Err != nil {
			c.Logger.Warn("cannot delete the temporary L1 copies that a drain created",
				"instance", server.ID, "error", request.Err)
			return
		}
		if request.Skipped == 0 || retries == lockedRetries {
			return
		}
		t.Sleep(lockedRetryInterval)
	}
}

// awaitSourceReport implements originalChecker.
func (d *drain) awaitSourceReport(t *plan.Task, p *prefix) error {
	if d.ownStatus.BufferOnly || d.streams.judge(d.server.ID).State() == evidence.Delayed {
		return nil
	}
	began := d.Now()
	d.probe(t, d.server, []*prefix{p})
	return d.await(t, func() bool {
		// If there was nothing to probe with, the report of the staging itself may still be on its way.
		stream := d.streams.judge(d.server.ID)
		return !stream.LastReport().Before(began) || !stream.AwaitsProbe() && d.Since(began) >= directory.ReportLag
	})
}

// trustsOriginals implements originalChecker. Without a recent, timely report, an original may have been evicted, so
// its staged copy is left to the server's LRU. A buffer-only server would never evict it, and needs the room.
func (d *drain) trustsOriginals() bool {
	id := d.server.ID
	return d.Directory.IndexState(id) == directory.IndexComplete &&
		(d.ownStatus.BufferOnly || d.streams.judge(id).TimelySince(d.Now().Add(-directory.ReportLag)))
}

// clearLeftoverStaging deletes what a previous leader may have staged on a server that never evicts from L1. A resumed
// drain does this at the start to free L1, and at the end for chunks that were reported late.
func (d *drain) clearLeftoverStaging(t *plan.Task) {
	var keys []chunks.Key
	if d.previous.Surveyed && d.ownStatus.BufferOnly {
		scope := withoutWindow(d.Directory.Scope(d.timestamp(), 0))
		for _, held := range d.Directory.Chunks().EachCandidate([]string{d.server.ID}, chunks.PresentInL1, scope) {
			if held.InL2 {
				keys = plan.AppendKeys(keys, held.Family, []byte(held.Hash), held.Ranks)
			}
		}
	}
	d.deleteStaged(t, d.server, keys, false)
}
