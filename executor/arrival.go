package executor

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// arrivalTimeout is how long a move waits for the cache events of a destination that is able to send them. A worker
// needs up to 6 s to leave a frozen replica.
const arrivalTimeout = 10 * time.Second

// verdict is what the index says about the chunks of a transfer, from worst to best.
type verdict int

const (
	restarted verdict = iota // the destination has restarted, so its index says nothing about the transfer
	missing                  // the destination has not reported them, and its index has no gaps
	doubtful                 // the index has lost events, or the keys are unknown
	confirmed
)

// arrival checks that the destination of a move has the chunks. The source reports success even if it has none.
type arrival struct {
	move     *move
	tokens   int64                 // length of the transferred prefix
	partners []registry.WorkerInfo // the workers that should have the chunks, as they were before the transfer

	verdict     verdict  // set by await
	probes      []*probe // of the destination, once its events are late
	rounds      int      // of those probes
	isPostponed bool     // the destination was still executing a command when the wait ended
}

func newArrival(m *move, transfer registry.EventFinish) *arrival {
	a := &arrival{move: m, tokens: transfer.NumTokens}
	for i, w := range transfer.Workers {
		if w.NumTokens > 0 { // With an MLA model, only rank 0 has chunks.
			a.partners = append(a.partners, m.tasks[i].partner)
		}
	}
	return a
}

func (a *arrival) keys() []registry.Key { return a.move.chunks.within(a.tokens) }

// await waits for the destination's cache events, and sets the verdict. It waits for the whole arrivalTimeout only
// while the chunks are missing. needsReport says whether the move's outcome depends on the verdict.
//
// A worker sends no events while it executes a command or stalls. A move that needs the report extends its wait for
// such a worker. Any other move stops waiting as soon as that would hold up another command.
func (a *arrival) await(ctx context.Context, needsReport bool) {
	m := a.move
	c := m.command
	began := time.Now()
	giveUp := began.Add(arrivalTimeout)
	m.awaitIndex(ctx, c.Deadline, func() bool {
		known := m.findChunks(c.Source.Instance) || m.findChunks(c.Dest.Instance)
		worst := confirmed
		for _, partner := range a.partners {
			worst = min(worst, a.judge(partner))
		}
		a.verdict = worst
		a.isPostponed = c.hasPartner() && m.dest.isBusy()
		switch {
		case worst == restarted:
			return true
		case worst == missing && !needsReport && a.isPostponed && m.executor.queues.hasFollowers(m.place):
			return true
		case time.Since(began) < min(eventLag, c.Deadline/2):
			// Accept only certainty at first. If the source has just stored the prompt, its keys will soon be known.
			return known && worst == confirmed
		case worst != missing:
			return true
		case needsReport && a.isPartnerSlow():
			giveUp = time.Now().Add(arrivalTimeout - eventLag)
		}
		return !time.Now().Before(giveUp)
	})
}

// isPartnerSlow reports whether the destination is late in responding to a health check, but does not count as hung
// yet. It sends up to two checks, one after the other, because the response to the first may overtake the cache events
// that the worker has not sent yet.
func (a *arrival) isPartnerSlow() bool {
	m := a.move
	isOpen := func(p *probe) bool { return !isClosed(p.done) }
	if a.rounds < 2 && m.command.hasPartner() && !slices.ContainsFunc(a.probes, isOpen) {
		a.probes = m.dest.probe(m.executor.probe, healthCheck)
		a.rounds++
	}
	return slices.ContainsFunc(a.probes, func(p *probe) bool {
		return isOpen(p) && m.executor.probes.silenceOf(p).idle < m.command.Deadline/2
	})
}

// judge returns the verdict for one rank. If the keys are unknown or the index may be stale, only cache events that are
// newer than the transfer confirm it. Their absence proves nothing, because a worker skips the chunks that it has.
func (a *arrival) judge(partner registry.WorkerInfo) verdict {
	location := a.move.command.Dest.Location
	keys := a.keys()
	before := locationOf(partner, location)
	now := a.move.current(partner.WorkerRef, location)
	isListed := now.Keys > 0 && a.move.prefixChunks(streamOf(partner, location)) >= len(keys)
	hasReplaced := now.Keys == before.Keys && now.NextSeq > before.NextSeq // A full cache evicts as it admits.
	hasAdmitted := now.Keys > before.Keys || hasReplaced
	isIndexReliable := len(keys) > 0 && !now.Lossy
	isCredible := isIndexReliable || hasAdmitted
	switch {
	case !a.move.executor.isCurrent(processOf(partner)):
		// The chunks may have reached the old process, or another engine at its address. A request may since have
		// stored the same prompt on the new one.
		return restarted
	case isListed && isCredible:
		return confirmed
	case isListed || now.Lossy:
		return doubtful
	}
	return missing
}

// doubt explains a doubtful verdict.
func (a *arrival) doubt() string {
	if len(a.keys()) == 0 {
		return "lookups do not find it on either engine; see kvctrld diagnose"
	}
	return "some of its cache events were lost; see kvctrld status"
}

// confirmation returns the evidence for the operation's record, or nil if the keys are unknown.
func (a *arrival) confirmation() *registry.Confirmation {
	keys := a.keys()
	if len(keys) == 0 {
		return nil
	}
	c := &registry.Confirmation{Key: keys[len(keys)-1]}
	for _, p := range a.partners {
		c.Ranks = append(c.Ranks, p.Worker)
	}
	return c
}
