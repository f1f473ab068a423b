package executor

import (
	"context"
	"slices"

	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
	"github.com/kvctrl/kvctrl/registry"
)

// Before LMCache 0.3.10, a destination never responds to a transfer of chunks that it already has, and the source
// hangs. This file detects those engines and such empty transfers. The second message of a move is always one.

const reasonOldEngine = "deleting it would hang an engine before LMCache 0.3.10"

// isOld reports whether a worker appears to run LMCache before 0.3.10, which neither numbers the events of its CPU
// cache nor does full syncs. It returns false until the worker has reported that cache.
func isOld(w registry.WorkerInfo) bool {
	l := locationOf(w, cpuBackend)
	return l.Location != "" && !l.Numbered && w.SyncState != registry.SyncCompleted && !w.HasSupportedPlugin()
}

func (t task) involvesOldEngine() bool { return isOld(t.source) || isOld(t.partner) }

// hangsOldEngine reports whether a rank must get no message. Even an index that has lost events counts here, because a
// hung engine is worse than a missing copy.
func (t rankTransfer) hangsOldEngine() bool {
	return t.involvesOldEngine() && len(t.chunks) > 0 && len(t.lacked) == 0
}

// sendTransfers is like sendAll for the first message of a move, but leaves out the ranks that it would hang.
func (m *move) sendTransfers(ctx context.Context, tasks []task) []workerResult {
	transfers := slices.Clone(m.transfers)
	for i, t := range tasks {
		transfers[i].task = t
	}
	return parallel.Map(transfers, func(t rankTransfer) workerResult {
		if t.hangsOldEngine() {
			return m.listedResult(t)
		}
		return m.send(ctx, t.task)
	})
}

// oldEngineFacts is the zero value for a move between newer engines.
type oldEngineFacts struct {
	involved                            bool
	anyTransferEmpty, allTransfersEmpty bool
}

func readOldEngineFacts(transfers []rankTransfer) oldEngineFacts {
	anyEmpty := slices.ContainsFunc(transfers, rankTransfer.hangsOldEngine)
	anyNeeded := slices.ContainsFunc(transfers, func(t rankTransfer) bool { return len(t.lacked) > 0 })
	return oldEngineFacts{
		involved:          slices.ContainsFunc(transfers, rankTransfer.involvesOldEngine),
		anyTransferEmpty:  anyEmpty,
		allTransfersEmpty: anyEmpty && !anyNeeded,
	}
}

func (m *move) destinationIsOld() bool {
	return slices.ContainsFunc(m.registry().Workers(m.command.Dest.Instance), isOld)
}

// oldDestinations returns a queue for each destination of a move that involves an old engine. Concurrent moves of one
// prompt would each find it missing there, and the later transfer would be empty.
func oldDestinations(tasks []task) (queues []queueName) {
	for _, t := range tasks {
		if t.partner.Instance != "" && t.involvesOldEngine() {
			queues = append(queues, queueName{WorkerRef: t.partner.WorkerRef, incoming: true})
		}
	}
	return queues
}
