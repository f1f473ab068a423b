package jobs

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// growthPassDelay is the pause between passes while the server allocates its L1. That can take minutes, and each pass
// scans the index of the whole fleet.
const growthPassDelay = 15 * time.Second

// warmReorderBudget is how long a warm-up spends on its server's LRU order. Nothing waits for it, unlike in a drain.
const warmReorderBudget = 30 * time.Second

// warmUp is the planner that makes one server prefetch the fleet's most used chunks. It fills the server's L1 only up
// to the level that remains after one of the server's own evictions.
type warmUp struct{ *copier }

func startWarmUp(run *Run) {
	w := &warmUp{copier: newCopier(run)}
	w.copier.updateProgress = w.updateProgress
	w.beginPass()
}

func (w *warmUp) beginPass() {
	w.awaitRegistered(func() {
		server, _ := w.Directory.Server(w.job.Server.ID)
		w.sampleStatus([]directory.Server{server}, func(statuses map[string]plan.Status) {
			switch {
			case w.Directory.MultiNode(server.ID):
				w.stop(multiNodeError(server.ID))
			case statuses[server.ID].BufferOnly:
				w.stop(bufferOnlyError(server.ID))
			default:
				w.planPass(server, statuses)
			}
		})
	})
}

// planPass queues the pinned and recently used chunks that the server's L1 lacks.
func (w *warmUp) planPass(server directory.Server, statuses map[string]plan.Status) {
	// The window starts before the job's creation, so a chunk does not drop out of a slow job by growing old.
	window := time.Duration(w.job.Copy.WindowSeconds)*time.Second + max(w.age(w.job.Created), 0)
	w.scope = w.Directory.Scope(w.timestamp(), window)
	w.scan(w.Directory.Chunks().EachCandidate([]string{server.ID}, chunks.MissingInL1, w.scope),
		func(*chunks.Candidate) bool { return true })
	for _, missing := range w.scanned {
		missing.reset()
	}
	w.setTargets([]directory.Server{server}, statuses)
	w.surveyTargets()
	w.enqueue(w.scanned, w.whyNoTokens, func() {
		if w.hasWork() {
			w.saveProgress(func() { w.runQueue(w.endPass) })
		} else {
			w.conclude()
		}
	})
}

func (w *warmUp) whyNoTokens() (reason string) {
	if stats := w.Directory.Prefixes().Stats(); stats.Chunks == 0 && stats.Rejected+stats.Damaged == 0 {
		return reasonNoTokens
	}
	return reasonTokensForgotten
}

func (w *warmUp) endPass() {
	if w.queue.full {
		w.conclude()
		return
	}
	// Let the reports of temporary copies arrive, and give a server that is not ready some time.
	delay := directory.ReportLag
	if w.targets[0].growingBytes > 0 {
		delay = growthPassDelay
	}
	w.wait(delay, w.beginPass)
}

// conclude ends the warm-up. The most used chunks were loaded first, so it prefetches everything once more in reverse
// order. A warm-up that has copied nothing fails if it skipped chunks, unless the server is warm already.
func (w *warmUp) conclude() {
	w.updateProgress()
	server := w.targets[0]
	if w.progress.CopiedBytes > 0 {
		prefixes := w.prefixesInL1(server.ID, w.scope, nil)
		w.touch(server.Server, prefixes, warmReorderBudget, func([]*prefix) { w.finish(nil) })
		return
	}
	failed := slices.ContainsFunc(w.progress.Unsaved, func(u directory.UnsavedChunks) bool {
		return server.usedBytes() == 0 || u.Reason == reasonNotLoaded
	})
	if failed && !w.queue.full {
		w.finish(errorf(CauseNothingCopied, "MP server %s could not load any chunks", Quote(server.ID)))
		return
	}
	w.finish(nil)
}

// updateProgress recomputes the skipped chunks, and the bytes that are left as far as the server has room for them.
func (w *warmUp) updateProgress() {
	if w.pass == 0 {
		return
	}
	unsaved := unsavedTotals{}
	left := w.omitted.bytes
	for _, chunk := range w.scanned {
		switch {
		case chunk.state == chunkPending, chunk.state == chunkLoaded:
			left = addBytes(left, chunk.Bytes())
		case chunk.skipReason == reasonNoOtherServer && w.progress.CopiedBytes > 0:
			// The server has no engine for this model, and has loaded the models that it serves.
		case chunk.state == chunkSkipped:
			unsaved.add(chunk.skipReason, chunk.Keys(), chunk.Bytes())
		}
	}
	server := w.targets[0]
	room := server.usableBytes + server.growingBytes - server.usedBytes() - server.reportedBytes
	if w.queue.full {
		room = 0
	}
	w.progress.Surveyed = true
	w.progress.LeftBytes = max(min(left, room), 0)
	w.progress.Unsaved = unsaved.sorted()
}
