package executor

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// This file compares the workers' responses with the index. LMCache's workers respond with 0 tokens both if there was
// nothing to do and if they could not do it.

const (
	// cpuBackend is the only location that LMCache itself can clear, move chunks to, or report in a full sync.
	cpuBackend    = "LocalCPUBackend"
	diskBackend   = "LocalDiskBackend"
	remoteBackend = "RemoteBackend" // It sends no cache events.
)

// eventLag is how far the index may trail a worker's response. It is normally about 20 ms behind.
const eventLag = 2 * time.Second

// expectsEffect reports whether the index lists chunks that the command should act on: any for the clear of a location,
// the prompt's end for that of a prompt, whose beginning may be pinned for others, and otherwise its first chunk. An
// index that has lost events is no evidence.
func (op *operation) expectsEffect() bool {
	c := op.command
	reg := op.registry()
	if c.Kind == registry.CommandUnpin { // The index does not show pins.
		return false
	}
	return slices.ContainsFunc(reg.Workers(c.Source.Instance), func(w registry.WorkerInfo) bool {
		l := locationOf(w, c.Source.Location)
		switch {
		case c.clearsLocation():
			mayBeEmpty := l.Lossy && isRepaired(l.Location) // Clearing another location always fails.
			return l.Keys > 0 && !mayBeEmpty
		case c.clearsPrompt():
			return !l.Lossy && len(op.held(streamOf(w, l.Location), op.chunks.end())) > 0
		}
		return !l.Lossy && op.chunks.known() && reg.Holds(streamOf(w, l.Location), op.chunks.keys[0])
	})
}

func streamOf(w registry.WorkerInfo, location string) registry.StreamRef {
	return registry.StreamRef{WorkerRef: w.WorkerRef, Location: location}
}

// current returns what the index says now about one location of a worker.
func (op *operation) current(w registry.WorkerRef, location string) registry.LocationInfo {
	info, _ := op.registry().Worker(w)
	return locationOf(info, location)
}

// locationOf returns what a worker has reported about a location, or the zero value.
func locationOf(w registry.WorkerInfo, location string) registry.LocationInfo {
	for _, l := range w.Locations {
		if l.Location == location {
			return l
		}
	}
	return registry.LocationInfo{}
}

// checkEffect turns a success without any tokens into an error, for a command that was expected to have an effect. It
// first waits for evictions that may be on their way, such as those of a previous clear. The command has changed
// nothing, so the next one does not wait with it.
func (op *operation) checkEffect(ctx context.Context, f *registry.EventFinish) {
	c := op.command
	if f.State != registry.EventDone || f.NumTokens != 0 || !op.expectsEffect() {
		return
	}
	op.leaveQueuesEarly()
	isGone := op.awaitIndex(ctx, eventLag, func() bool { return !op.expectsEffect() })
	if isGone {
		return
	}
	held := "the prompt"
	reason := "commands cannot reach a prompt that was sent with lmcache.tag.* parameters. " +
		"Otherwise, the engine may be unhealthy, or may have evicted it without a report; see its log"
	switch {
	case c.clearsPrompt():
		held = "chunks of the prompt"
		reason = op.explainNothingCleared()
	case c.clearsLocation():
		held = "chunks"
		reason = op.explainNothingCleared()
	case c.Kind == registry.CommandPin && op.mayBeCompressedOn(op.tasks[0].source):
		reason = "it is compressed, so decompress it first"
	}
	f.State = registry.EventFailed
	f.Cause = string(CauseNoEffect)
	f.Detail = fmt.Sprintf("%s had no effect, although instance %q has %s in %s: %s",
		c.Kind, c.Source.Instance, held, c.Source.Location, reason)
}

// checkSupported turns a success without any tokens into an error if LMCache cannot do what the command asks for.
func checkSupported(c *Command, f *registry.EventFinish) {
	hasMethod := c.Kind == registry.CommandCompress || c.Kind == registry.CommandDecompress
	var reason string
	switch {
	case f.State != registry.EventDone || f.NumTokens != 0:
		return
	case hasMethod && c.Method != "cachegen":
		reason = fmt.Sprintf(`LMCache supports only the method "cachegen", not %.64q`, c.Method)
	case c.Kind == registry.CommandClear && c.Source.Location == remoteBackend:
		reason = "LMCache cannot clear a remote store; delete the data in the store itself"
	default:
		return
	}
	f.State = registry.EventFailed
	f.Cause = string(CauseNoEffect)
	f.Detail = fmt.Sprintf("%s had no effect: %s", c.Kind, reason)
}

// reportNothingDone adds a warning to a command that succeeded without any tokens.
func (op *operation) reportNothingDone(f *registry.EventFinish) {
	c := op.command
	switch {
	case f.State != registry.EventDone || f.NumTokens != 0:
	case c.clearsPrompt() && op.effects.Remaining > 0: // It has a warning about those chunks.
	case c.All:
		op.warnf("unpin did nothing: instance %q has no pins in %s", c.Source.Instance,
			cmp.Or(c.Source.Location, "any location"))
	case c.PinID != "":
		op.warnf("unpin did nothing: instance %q has no such pin in %s", c.Source.Instance, c.Source.Location)
	case c.Kind != registry.CommandClear && op.prompt.Len() == 0:
		op.warnf(`%s did nothing: the request has no "tokens"`, c.Kind)
	case c.Kind == registry.CommandUnpin:
		op.warnf("unpin did nothing: this prompt is not pinned in %s of instance %q",
			c.Source.Location, c.Source.Instance)
	case c.Kind != registry.CommandClear:
		op.warnf("%s did nothing: instance %q does not hold the prompt's first chunk in %s",
			c.Kind, c.Source.Instance, c.Source.Location)
	case !isRepaired(c.Source.Location):
		op.warnf("clear did nothing: %s", clearableLocations)
	case c.clearsPrompt():
		op.warnf("clear did nothing: instance %q has no chunks of this prompt to remove in %s",
			c.Source.Instance, c.Source.Location)
	default:
		op.warnf("clear did nothing: instance %q has no chunks to remove in %s", c.Source.Instance, c.Source.Location)
	}
}

// checkLocation turns a success without any tokens into an error if no worker of the instance
// has the location. LMCache's workers answer 0 for a name that they do not know, so a
// misspelled location looks like an empty one.
//
// The command is still sent to the workers: some backends report no chunks, so only a worker knows all of its
// locations. An instance that has reported no location yet is not checked, and neither is the clear of a prompt from
// the CPU cache or the disk, because kvctrld delete asks both.
func (e *Executor) checkLocation(c *Command, f *registry.EventFinish) {
	if f.State != registry.EventDone || f.NumTokens != 0 || c.All || c.clearsPrompt() && isRepaired(c.Source.Location) {
		return
	}
	if detail := c.explainUnknownLocation(e.opts.Registry().Workers(c.Source.Instance)); detail != "" {
		f.State = registry.EventFailed
		f.Cause = string(CauseNoLocation)
		f.Detail = detail
	}
}

// explainUnknownLocation returns "" unless the workers have reported only other locations than the command's.
func (c *Command) explainUnknownLocation(workers []registry.WorkerInfo) string {
	var has []string
	for _, w := range workers {
		for _, l := range w.Locations {
			has = append(has, fmt.Sprintf("%q", l.Location))
		}
	}
	if len(has) == 0 || slices.Contains(has, fmt.Sprintf("%q", c.Source.Location)) {
		return ""
	}
	slices.Sort(has)
	return fmt.Sprintf("%s: no worker of instance %q stores anything in location %q; it has %s",
		c.Kind, c.Source.Instance, c.Source.Location, strings.Join(slices.Compact(has), ", "))
}

// explainWorkerError adds the likely cause to a worker's error, which is often a bare Python exception.
func (op *operation) explainWorkerError(f *registry.EventFinish) {
	c := op.command
	source := op.tasks[0].source
	partner := op.tasks[0].partner
	failed := failuresOf(f)
	mayBeStuck := failed.has(pluginwire.PeerSilent) || f.Cause == string(CauseTimeout)
	switch {
	case c.Kind == registry.CommandMove && !partner.HasSupportedPlugin() && mayBeStuck:
		f.Detail += fmt.Sprintf(" (if the prompt did not fit, instance %q caches nothing until you restart it)",
			partner.Instance)
	case f.Cause != string(CauseWorkerError):
	case failed.has(pluginwire.NoRoom), failed.has(pluginwire.SourceNoRoom):
		f.Cause = string(CauseNoRoom)
	case failed.has(pluginwire.ClearUnfinished):
		f.State = registry.EventPartial
		f.Cause = string(CausePartial)
	case c.Kind != registry.CommandClear && c.Tokens == nil && !c.All:
		f.Detail += " (the request needs tokens)"
	case c.Kind == registry.CommandMove && c.Dest.Location != cpuBackend:
		f.Detail += " (the destination's location must be local_cpu)"
	case c.Kind == registry.CommandMove && source.PeerInitURL == nil:
		f.Detail += " (set enable_p2p on the source too, and restart it)"
	case source.CacheFailed:
		f.Detail += " (it caches nothing; see kvctrld status)"
	case source.HasSupportedPlugin(): // Its errors name their cause.
	case c.Kind == registry.CommandCompress && source.Stores:
		f.Detail += " (LMCache compresses only in local_cpu, and only if no chunk of the prompt is compressed yet)"
	case c.Kind == registry.CommandDecompress && source.Stores:
		f.Detail += " (every cached chunk of the prompt must be compressed, so send the same tokens as for compress)"
	}
}
