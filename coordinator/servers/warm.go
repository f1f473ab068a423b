package servers

import (
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// warmRun has one server load the fleet's most used chunks, as far as they survive an eviction there.
//
// Concurrency: as for copier.
type warmRun struct {
	*copier
}

func runWarm(ctx context.Context, run *jobRun) error {
	c, release := newCopier(run)
	defer release()
	w := &warmRun{copier: c}
	c.summarize = w.summarize
	for {
		if err := w.survey(ctx); err != nil {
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
	w.summarize()
	if w.progress.CopiedBytes == 0 {
		return w.verdictWithoutCopies()
	}
	return w.touchMostUsed(ctx)
}

// survey begins a pass: it probes the server, and queues the chunks that its L1 lacks.
func (w *warmRun) survey(ctx context.Context) error {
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

// summarize updates the job's progress from the wanted chunks.
func (w *warmRun) summarize() {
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

// verdictWithoutCopies returns the error of a warm-up that has copied nothing. That is no failure if the
// server is full, or already has everything that can be copied.
func (w *warmRun) verdictWithoutCopies() error {
	isWarm := w.usedWithin(w.targets[0], w.job.Copy.WindowSeconds) > 0
	failed := slices.ContainsFunc(w.progress.Unsaved, func(u directory.UnsavedChunks) bool {
		return !isWarm || u.Reason == reasonNotLoaded
	})
	if failed && !w.targetFull {
		return jobErrorf(causeNothingCopied, "MP server %s could not load any chunks", Quote(w.job.Server.ID))
	}
	return nil
}

// touchMostUsed prefetches the prefixes in the server's L1 once more, the most used last. That moves them
// to the young end of its LRU order. Having been loaded first, they would otherwise be evicted first.
func (w *warmRun) touchMostUsed(ctx context.Context) error {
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
			_, err := w.prefetch(touchCtx, server, l.request(len(l.hashes)), impatientTimeout)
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
