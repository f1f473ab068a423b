package jobs

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/order"
)

// growthCheckInterval is how often a warm-up looks at an L1 that its server is still allocating.
const growthCheckInterval = 15 * time.Second

// warmReorderBudget is how long a warm-up spends on its server's LRU order. Nothing waits for it, unlike in a drain.
const warmReorderBudget = 30 * time.Second

// warmUp is the planner that makes one server prefetch the fleet's most used chunks. It fills the server's L1 only up
// to the level that remains after one of the server's own evictions.
type warmUp struct{ *copier }

// run loads chunks in passes until the server is full or lacks none, and then corrects its LRU order.
func (w *warmUp) run(t *plan.Task) error {
	for {
		if err := w.planPass(t); err != nil {
			return err
		}
		if !w.hasWork() {
			break
		}
		if err := w.runQueue(t); err != nil {
			return err
		}
		if w.queue.full {
			break
		}
		if err := w.awaitNextPass(t); err != nil {
			return err
		}
	}
	w.updateProgress()
	if w.progress.CopiedBytes == 0 {
		return w.checkAlreadyWarm()
	}
	return w.reorder(t)
}

// runWarmUp builds the planner from the stored job, and runs it.
func runWarmUp(t *plan.Task, run *Run) error {
	w := &warmUp{copier: newCopier(run)}
	w.copier.updateProgress = w.updateProgress
	w.order = byDemand
	return w.supervise(t, w.run)
}

// server returns the warmed server, which is the only target of each pass.
func (w *warmUp) server() *target { return w.targets[0] }

// planPass checks that the server can take copies, and queues the chunks that it should load.
func (w *warmUp) planPass(t *plan.Task) error {
	if err := w.awaitRegistered(t); err != nil {
		return err
	}
	server, _ := w.Directory.Server(w.job.Server.ID)
	status := sampleStatus(t, server)
	switch {
	case w.Directory.MultiNode(server.ID):
		return multiNodeError(server.ID)
	case status.BufferOnly:
		return bufferOnlyError(server.ID)
	}
	w.scanMissing(server)
	w.setTargets([]directory.Server{server}, map[string]plan.Status{server.ID: status})
	w.surveyTargets()
	return w.enqueue(t, w.scanned, w.whyNoTokens)
}

// scanMissing finds the pinned and recently used chunks that the server's L1 lacks.
func (w *warmUp) scanMissing(server directory.Server) {
	// The window starts before the job's creation, so a chunk does not drop out of a slow job by growing old.
	window := time.Duration(w.job.Copy.WindowSeconds)*time.Second + max(w.age(w.job.Created), 0)
	w.scope = w.Directory.Scope(w.timestamp(), window)
	w.scan(w.Directory.Chunks().EachCandidate([]string{server.ID}, chunks.MissingInL1, w.scope),
		func(c *chunks.Candidate) bool { return !isSuperseded(w.Directory, server.ID, &c.Family) })
	for _, missing := range w.scanned {
		missing.reset()
	}
}

func (w *warmUp) whyNoTokens() (reason string) {
	if stats := w.Directory.Prefixes().Stats(); stats.Chunks == 0 && stats.Rejected+stats.Damaged == 0 {
		return reasonNoTokens
	}
	return reasonTokensForgotten
}

// awaitNextPass lets the reports of temporary copies arrive, and gives a server that is not ready some time.
func (w *warmUp) awaitNextPass(t *plan.Task) error {
	switch {
	case w.server().growingBytes <= 0:
		return w.sleep(t, directory.ReportLag)
	case !w.queue.awaitsRoom:
		return w.sleep(t, growthCheckInterval)
	}
	return w.awaitGrowth(t)
}

// awaitGrowth waits until the server's L1 has doubled or stopped growing. Allocating it can take minutes, and each pass
// scans the index of the whole fleet.
func (w *warmUp) awaitGrowth(t *plan.Task) error {
	initialBytes := w.server().status.AllocatedBytes
	previousBytes := initialBytes
	for {
		if err := w.sleep(t, growthCheckInterval); err != nil {
			return err
		}
		status := sampleStatus(t, w.server().Server)
		growing := status.AllocatedBytes > previousBytes && isAllocating(&status)
		if !growing || status.AllocatedBytes >= 2*initialBytes {
			return nil
		}
		previousBytes = status.AllocatedBytes
		w.lastProgress = w.Now()
	}
}

// checkAlreadyWarm judges a warm-up that has copied nothing. That is a failure if the server has room, and either its
// loads have failed or it is still empty although there were chunks to copy.
func (w *warmUp) checkAlreadyWarm() error {
	failed := slices.ContainsFunc(w.progress.Unsaved, func(u directory.UnsavedChunks) bool {
		return w.server().usedBytes() == 0 || u.Reason == reasonNotLoaded
	})
	if failed && !w.queue.full {
		return errorf(CauseNothingCopied, "MP server %s could not load any chunks", Quote(w.server().ID))
	}
	return nil
}

// reorder corrects the server's LRU order. The loads have left the most used copies at its old end, and have pushed the
// chunks that the server's engines stored toward eviction, although no other server has those.
func (w *warmUp) reorder(t *plan.Task) error {
	server := w.server().Server
	scope := w.scope
	scope.Servers = maps.Clone(scope.Servers)
	trust := scope.Servers[server.ID]
	trust.L1 = true
	trust.Preference = -1 // Of several copies, this server's is the spare one.
	scope.Servers[server.ID] = trust
	_, err := w.touch(t, server, w.prefixesInL1(server.ID, scope, byRetention, nil), warmReorderBudget)
	return err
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
	server := w.server()
	room := server.usableBytes + server.growingBytes - server.usedBytes() - server.reportedBytes
	if w.queue.full {
		room = 0
	}
	w.progress.Surveyed = true
	w.progress.LeftBytes = max(min(left, room), 0)
	w.progress.Unsaved = unsaved.sorted()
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
		return order.TrueFirst(a.Pinned, b.Pinned)
	case a.Spare != b.Spare:
		return order.FalseFirst(a.Spare, b.Spare)
	case !a.Spare && a.IdleMinutes != b.IdleMinutes:
		return cmp.Compare(a.IdleMinutes, b.IdleMinutes)
	}
	return byDemand(a, b)
}
