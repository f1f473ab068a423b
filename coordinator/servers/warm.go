package servers

import (
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// warmRun executes a warm-up: it makes one server prefetch the fleet's most used chunks. It fills the server's L1
// only up to the level that remains after one of the server's own evictions.
//
// Concurrency: as for copier.
type warmRun struct {
	*copier
}

// runWarm executes a warm-up job. It runs passes until nothing is left to copy or the server's L1 is full. If chunks
// were copied, it then refreshes their LRU order. Otherwise checkNothingCopied decides whether the job has failed.
func runWarm(ctx context.Context, run *jobRun) error {
	c, release := newCopier(run)
	defer release()
	w := &warmRun{copier: c}
	c.updateProgress = w.updateRemainingWork
	for {
		if err := w.planPass(ctx); err != nil {
			return err
		}
		if !w.hasWork() {
			break
		}
		if err := w.saveProgress(ctx); err != nil {
			return err
		}
		if err := w.loadQueue(ctx); err != nil {
			return err
		}
		if w.targetFull {
			break
		}
		// Let the reports of temporary copies arrive, and give a server that is not ready some time.
		if err := w.sleep(ctx, directory.ReportLag); err != nil {
			return err
		}
	}
	w.updateRemainingWork()
	if w.progress.CopiedBytes == 0 {
		return w.checkNothingCopied()
	}
	return w.refreshLRUOrder(ctx)
}

// planPass prepares the next pass. It requests the warmed server's status, makes that server the only target, and
// queues the recently used chunks that its L1 lacks. It fails if the server has left, belongs to a multi-node
// engine, or never evicts from L1.
func (w *warmRun) planPass(ctx context.Context) error {
	if err := w.awaitRegistered(ctx); err != nil {
		return err
	}
	server, _ := w.directory.Server(w.job.Server.ID)
	status := w.client.status(ctx, server)
	switch {
	case w.directory.MultiNode(server.ID):
		return multiNodeError(server.ID)
	case status.bufferOnly:
		return bufferOnlyError(server.ID)
	}
	w.scan(chunks.MissingInL1, w.scope())
	w.setTargets([]directory.Server{server}, map[string]serverStatus{server.ID: status})
	for _, missing := range w.scanned {
		missing.dropCopy()
	}

	orphanReason := reasonTokensForgotten
	if stats := w.directory.Prefixes().Stats(); stats.Chunks == 0 && stats.Rejected+stats.Damaged == 0 {
		orphanReason = reasonNoTokens
	}
	return w.plan(ctx, w.scanned, orphanReason)
}

// updateRemainingWork recomputes two fields of the job's progress. LeftBytes is the size of the chunks still to be
// copied, capped at the free space in the server's L1. Unsaved lists the skipped chunks by reason. It changes only
// the working copy of the job, and does nothing before the first scan.
func (w *warmRun) updateRemainingWork() {
	if w.pass == 0 {
		return
	}
	unsaved := unsavedTotals{}
	left := addBytes(0, w.omittedBytes)
	for _, chunk := range w.scanned {
		switch {
		case chunk.reported, chunk.ignored:
		case chunk.skipReason == "":
			left = addBytes(left, chunk.Bytes())
		case chunk.skipReason == reasonNoOtherServer && w.progress.CopiedBytes > 0:
			// The server has no engine for this model, and has loaded the models that it serves.
		default:
			unsaved.add(chunk.skipReason, chunk.Keys(), chunk.Bytes())
		}
	}
	target := w.targets[0]
	room := target.usableBytes - w.usedWithin(target, w.job.Copy.WindowSeconds) - target.reportedBytes
	if w.targetFull {
		room = 0
	}
	w.progress.Surveyed = true
	w.progress.LeftBytes = max(min(left, room), 0)
	w.progress.Unsaved = unsaved.sorted()
}

// checkNothingCopied decides the outcome of a warm-up that has copied no bytes. It returns an error if chunks were
// skipped and either the server holds no recently used chunks or its prefetches failed. It returns nil otherwise,
// and always if the server's L1 is full.
func (w *warmRun) checkNothingCopied() error {
	isWarm := w.usedWithin(w.targets[0], w.job.Copy.WindowSeconds) > 0
	failed := slices.ContainsFunc(w.progress.Unsaved, func(u directory.UnsavedChunks) bool {
		return !isWarm || u.Reason == reasonNotLoaded
	})
	if failed && !w.targetFull {
		return jobErrorf(causeNothingCopied, "MP server %s could not load any chunks", Quote(w.job.Server.ID))
	}
	return nil
}

// refreshLRUOrder prefetches the prefixes in the warmed server's L1 once more, the most used last, so that the
// server evicts those last. The warm-up loaded them first, so they would otherwise be evicted first. A failed
// prefetch is only logged. An error is returned if the job must stop or the token IDs cannot be read.
func (w *warmRun) refreshLRUOrder(ctx context.Context) error {
	server := w.targets[0].Server
	found, _ := w.directory.Chunks().Candidates(server.ID, chunks.PresentInL1, w.scope(), maxCandidates)
	present := make([]*wantedChunk, len(found))
	for i := range found {
		present[i] = &wantedChunk{Candidate: found[i]}
	}
	prefixes, _, err := w.tokens.prefixes(ctx, present)
	if err != nil {
		return err
	}

	touches, touchCtx := errgroup.WithContext(ctx)
	touches.SetLimit(int(min(max(w.job.Copy.MaxRequests, 1), MaxRequests)))
	for _, p := range slices.Backward(prefixes) {
		if err = w.refresh(ctx); err != nil || touchCtx.Err() != nil {
			break
		}
		l := &load{prefix: p}
		var chainKnown, tokensKnown bool
		l.hashes, chainKnown = w.tokens.chain(p.last.hash)
		l.tokens, tokensKnown = w.tokens.tokenIDs(l.hashes)
		if !chainKnown || !tokensKnown {
			continue
		}
		touches.Go(func() error {
			w.inFlight.Add(1)
			defer w.inFlight.Add(-1)
			_, err := w.prefetch(touchCtx, server, l.request(len(l.hashes)), shortPrefetchTimeout)
			if Refuses(err, "") {
				return nil // The server rejects this prompt, and may accept the others.
			}
			return err
		})
	}
	if touchErr := touches.Wait(); touchErr != nil && ctx.Err() == nil {
		// The chunks are loaded, so the warm-up has succeeded all the same.
		w.logger.Warn("cannot update the LRU order of an MP server's chunks after a cache warm-up",
			"instance", server.ID, "error", touchErr)
	}
	return err
}
