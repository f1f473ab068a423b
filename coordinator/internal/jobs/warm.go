package jobs

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// growthCheckInterval is how often a warm-up looks at an L1 that its server is still allocating.
const growthCheckInterval = 15 * time.Second

// warmReorderBudget is how long a warm-up spends on its server's LRU order. Nothing waits for it, unlike in a drain.
const warmReorderBudget = 30 * time.Second

// warmUp is the planner that makes one server prefetch the fleet's most used chunks. It fills the server's L1 only up
// to the level that remains after one of the server's own evictions.
type warmUp struct{ *copier }

func startWarmUp(run *Run) {
	w := &warmUp{copier: newCopier(run)}
	w.copier.updateProgress = w.updateProgress
	w.order = byDemand
	w.beginPass()
}

// byDemand orders chunks by how likely a second copy is to be used: pinned chunks first, then by their accesses per
// minute of idleness.
//
// Accesses alone would favor finished conversations. Copying also counts as an access and renews a chunk on its source,
// so each warm-up of a rolling restart would select the same chunks again, and keep them cached at the cost of others.
func byDemand(a, b *wantedChunk) int {
	demand := func(w *wantedChunk) float64 { return float64(w.Accesses) / float64(max(w.IdleMinutes, 1)) }
	if a.Pinned == b.Pinned && demand(a) != demand(b) {
		return cmp.Compare(demand(b), demand(a))
	}
	return byValue(a, b)
}

// byRetention orders the chunks of a warmed server by how long it should keep them: pinned chunks first, then last
// copies by age, and then second copies by demand.
func byRetention(a, b *wantedChunk) int {
	switch {
	case a.Pinned != b.Pinned:
		return compareBools(b.Pinned, a.Pinned)
	case a.Spare != b.Spare:
		return compareBools(a.Spare, b.Spare)
	case !a.Spare && a.IdleMinutes != b.IdleMinutes:
		return cmp.Compare(a.IdleMinutes, b.IdleMinutes)
	}
	return byDemand(a, b)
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
	switch server := w.targets[0]; {
	case w.queue.full:
		w.conclude()
	case server.growingBytes > 0:
		w.awaitGrowth(server, server.status.AllocatedBytes)
	default:
		// Let the reports of temporary copies arrive, and give a server that is not ready some time.
		w.wait(directory.ReportLag, w.beginPass)
	}
}

// awaitGrowth delays the next pass while the server allocates its L1. That can take minutes, and each pass scans the
// index of the whole fleet. So after a pass that has run out of room, it waits until L1 has doubled or stopped growing.
func (w *warmUp) awaitGrowth(server *target, previousBytes int64) {
	w.wait(growthCheckInterval, func() {
		if !w.queue.awaitsRoom {
			w.beginPass()
			return
		}
		w.sampleStatus([]directory.Server{server.Server}, func(statuses map[string]plan.Status) {
			status := statuses[server.ID]
			growing := status.AllocatedBytes > previousBytes && isAllocating(&status)
			if !growing || status.AllocatedBytes >= 2*server.status.AllocatedBytes {
				w.beginPass()
				return
			}
			w.lastProgress = w.Now()
			w.awaitGrowth(server, status.AllocatedBytes)
		})
	})
}

// conclude ends the warm-up. One that has copied nothing fails if it skipped chunks, unless the server is warm already.
func (w *warmUp) conclude() {
	w.updateProgress()
	server := w.targets[0]
	if w.progress.CopiedBytes > 0 {
		w.reorder(server.Server, func() { w.finish(nil) })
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

// reorder corrects the server's LRU order. The loads have left the most used copies at its old end, and have pushed the
// chunks that the server's engines stored toward eviction, although no other server has those.
func (w *warmUp) reorder(server directory.Server, then func()) {
	scope := w.scope
	scope.Servers = maps.Clone(scope.Servers)
	trust := scope.Servers[server.ID]
	trust.L1, trust.Preference = true, -1 // Of several copies, this server's is the spare one.
	scope.Servers[server.ID] = trust
	w.touch(server, w.prefixesInL1(server.ID, scope, byRetention, nil), warmReorderBudget, func([]*prefix) { then() })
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
