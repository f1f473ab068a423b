package executor

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// checkPartners probes the peer_init_url of every destination worker of a move. It returns "" if all respond, and
// otherwise the reason. The move must then not be sent: the source would wait for its partner forever, on the loop that
// sends its heartbeats and events, and stay silent until its engine restarts. The probe does not depend on whether the
// registry suspects the partner.
//
// A move within one instance needs no partner.
func (e *Executor) checkPartners(ctx context.Context, c *Command, tasks []task) string {
	if c.Kind != registry.CommandMove || c.Source.Instance == c.Dest.Instance {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	faults := mapConcurrently(tasks, func(t task) string {
		p := t.partner
		if err := e.opts.PeerAnswers(ctx, *p.PeerInitURL, p.Address()); err != nil {
			return fmt.Sprintf("worker %q/%d is unreachable on its P2P port %s: %v",
				p.Instance, p.Worker, *p.PeerInitURL, err)
		}
		return ""
	})
	faults = slices.DeleteFunc(faults, func(fault string) bool { return fault == "" })
	if len(faults) == 0 {
		return ""
	}
	return fmt.Sprintf(
		"move: nothing was sent to instance %q, because its workers would wait for the destination forever: %s",
		c.Source.Instance, strings.Join(faults, "; "))
}

// arrivalTimeout is how long a move waits for the destination's cache events. A worker needs up to 6 s to leave a
// frozen replica.
const arrivalTimeout = 10 * time.Second

// needsConfirmation reports whether a command is a move that may transfer chunks. A prompt that is shorter than a chunk
// has none, unless the index says otherwise.
func (e *Executor) needsConfirmation(c *Command) bool {
	return c.Kind == registry.CommandMove && e.opts.KeysOf != nil &&
		(len(c.tokens()) >= lmcache.DefaultChunkSize || e.promptKeys(c, c.Source.Instance) != nil)
}

// move copies a prompt, waits until the destination has reported it, and only then lets the source delete it. LMCache's
// own move deletes the chunks and reports success even if the destination has stored nothing.
func (e *Executor) move(ctx context.Context, execution *lifecycle.Execution, c *Command,
	tasks []task) registry.EventFinish {
	last := e.promptKeys(c, c.Source.Instance)
	f := e.sendAll(ctx, c, moveStep(tasks, c.tokens(), true))
	if f.State != registry.EventDone || f.NumTokens == 0 {
		return f
	}
	copied := c.tokens()[:min(f.NumTokens, int64(len(c.tokens())))]
	a := arrival{executor: e, command: c, tokens: len(copied), last: last, began: time.Now()}
	for i, w := range f.Workers {
		if w.NumTokens > 0 { // With an MLA model, only rank 0 has chunks.
			a.partners = append(a.partners, tasks[i].partner)
		}
	}
	if !awaitIndex(ctx, arrivalTimeout, a.isReported) {
		f.State, f.Cause, f.NumTokens = registry.EventFailed, string(CauseNotArrived), 0
		f.Detail = fmt.Sprintf("move: instance %q has not reported the chunks, so %q keeps them; check that the "+
			"destination has a CPU cache (local_cpu: true) with free space, and see its log",
			c.Dest.Instance, c.Source.Instance)
		return f
	}
	if c.deletes() {
		if err := execution.CheckDeletes(); err != nil {
			f.Detail = err.Error()
		} else {
			// LMCache has no command that deletes one prompt. This move transfers nothing, because the destination
			// skips the chunks that it has.
			deleted := e.sendAll(ctx, c, moveStep(tasks, copied, false))
			f.Workers, f.Detail = deleted.Workers, deleted.Detail
		}
		if f.Detail != "" {
			f.State, f.Cause, f.NumTokens = registry.EventPartial, string(CausePartial), 0
			f.Detail = fmt.Sprintf("the chunks were copied to instance %q, but %q may still have them: %s",
				c.Dest.Instance, c.Source.Instance, f.Detail)
		}
	}
	if len(a.keys) > 0 {
		f.Confirm = &registry.Confirmation{Key: a.keys[len(a.keys)-1]}
		for _, p := range a.partners {
			f.Confirm.Ranks = append(f.Confirm.Ranks, p.Worker)
		}
	}
	return f
}

// moveStep returns the tasks of a move for one of its two steps.
func moveStep(tasks []task, tokens []lmcache.Token, keep bool) []task {
	step := slices.Clone(tasks)
	for i, t := range tasks {
		msg := *t.msg.(*lmcache.MoveWorkerMsg)
		msg.WorkerEventID, msg.Tokens, msg.Copy = "Move"+newWorkerEventID(t.worker.Worker), &tokens, &keep
		step[i].msg = &msg
	}
	return step
}

// arrival describes the chunks that the destination of a move is expected to report.
type arrival struct {
	executor *Executor
	command  *Command
	tokens   int                   // length of the copied prefix
	partners []registry.WorkerInfo // the destination's workers that were sent chunks, as they were before the copy
	began    time.Time
	last     func(n int) (registry.Key, bool) // nil until the prompt is found in the index
	keys     []registry.Key                   // set by findKeys
}

// maxCheckedChunks limits the keys that confirm a move, because KeysOf hashes the whole prefix for each. A longer
// prompt is checked at even intervals, including both ends.
const maxCheckedChunks = 256

// findKeys computes the keys of the copied chunks, once the index has the prompt at either engine.
func (a *arrival) findKeys() {
	for _, instance := range []string{a.command.Source.Instance, a.command.Dest.Instance} {
		if a.last == nil {
			a.last = a.executor.promptKeys(a.command, instance)
		}
	}
	if a.last == nil || a.keys != nil {
		return
	}
	size := firstChunkEnd(a.last, a.tokens)
	step := size * (1 + (a.tokens-1)/size/maxCheckedChunks)
	for end := size; end < a.tokens+step; end += step {
		if key, ok := a.last(min(end, a.tokens)); ok {
			a.keys = append(a.keys, key)
		}
	}
}

// isReported reports whether every partner holds the chunks. If their keys are unknown, or the partner's index may be
// stale, it requires cache events that are newer than the copy.
func (a *arrival) isReported() bool {
	reg, location := a.executor.opts.Registry(), a.command.Dest.Location
	a.findKeys()
	known := len(a.keys) > 0
	if !known && time.Since(a.began) < min(eventLag, a.command.Deadline/2) { // The source may just have stored it.
		return false
	}
	for _, partner := range a.partners {
		current, _ := reg.Worker(partner.WorkerRef)
		before, now := locationOf(partner, location), locationOf(current, location)
		// A full cache evicts as many chunks as it admits.
		hasAdmitted := now.Keys > before.Keys || now.Keys == before.Keys && now.NextSeq > before.NextSeq
		if (!known || now.Lossy) && !hasAdmitted {
			return false
		}
		stream := registry.StreamRef{WorkerRef: partner.WorkerRef, Location: location}
		for _, key := range a.keys {
			if !slices.Contains(reg.Holders(key), stream) {
				return false
			}
		}
	}
	return true
}
