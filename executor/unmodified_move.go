package executor

import (
	"context"
	"fmt"

	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the steps of a move that only unmodified engines need. decideMove explains when they apply.

// readLocation returns the location that the first message reads. An unmodified source never frees what it loads from
// a disk, so it must not load a prompt twice.
func (m *move) readLocation() string {
	if m.plan.readsCPU {
		return cpuBackend
	}
	return m.command.Source.Location
}

// harmOfDelete returns why the source's requests or pins would suffer if it deleted the prompt, or "".
func (m *move) harmOfDelete() string {
	switch {
	case m.isServing():
		return reasonServing
	case m.pinOwner == otherPrompt && !m.executor.opts.UnsafeCommands:
		return reasonPinned
	}
	return ""
}

// beginUnconfirmedDelete prepares a move whose first message also deletes. It becomes a copy if a concurrent move
// relies on the source's chunks.
func (m *move) beginUnconfirmedDelete() {
	mayDelete := m.executor.moves.beginDelete(m.running)
	if !mayDelete {
		m.plan.keepOnSource(reasonCrossed)
	}
}

// skipTransfer finishes a move whose destination already has the prompt.
func (m *move) skipTransfer() registry.EventFinish {
	var results []workerResult
	for _, t := range m.transfers {
		results = append(results, m.listedResult(t))
		if m.command.deletes() {
			m.effects.Remaining = max(m.effects.Remaining, int64(len(t.chunks)))
		}
	}
	m.warnf("nothing was sent, and instance %q keeps the prompt, because %s", m.command.Source.Instance, m.plan.reason)
	f := finishOf(m.command, results)
	if destHasPrompt(m.transfers) == yes {
		f.Confirm = newArrival(m, f).confirmation()
	}
	return f
}

// listedResult returns the result that the index predicts for a rank that gets no message.
func (m *move) listedResult(t rankTransfer) workerResult {
	return workerResult{
		WorkerRef: t.worker.WorkerRef, NumTokens: m.listedTokens(t), Error: timeouts.NoRequest}
}

// failNotArrived fails a move whose destination has not reported the chunks. The source reports success even then.
func (m *move) failNotArrived(f *registry.EventFinish) {
	m.failUndelivered(f, "has not reported the chunks", fmt.Sprintf(". Check that %q can reach a replica, which "+
		"takes a load balancer if one is down, and that it has a CPU cache (local_cpu: true) with free space. If it "+
		"has restarted since an earlier move, copy any prompt from it to %q to renew their connection. A "+
		"decompressed prompt can be moved only with the engine plugin",
		m.command.Dest.Instance, m.command.Source.Instance))
}

// settleMarks makes the marks from markMoved agree with what the engines did.
func (m *move) settleMarks(ctx context.Context) {
	if m.readLocation() != cpuBackend && !m.facts.sourcePlugin {
		m.awaitLoad(ctx)
	}
	m.correctMovedMarks()
	m.noteSpentMarks()
}

// awaitLoad waits until the source has reported the chunks that it has loaded into its CPU cache, which it does only
// after its response.
func (m *move) awaitLoad(ctx context.Context) {
	m.awaitIndex(ctx, eventLag, func() bool {
		for i, r := range m.copies {
			loaded := len(m.chunks.within(r.NumTokens))
			if r.Error == "" && m.prefixChunks(streamOf(m.tasks[i].source, cpuBackend)) < loaded {
				return false
			}
		}
		return true
	})
}
