package executor

import (
	"context"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// clearPrompt is like clear, for the chunks of one prompt.
func (op *operation) clearPrompt(ctx context.Context) registry.EventFinish {
	listed := make([]int64, len(op.tasks))
	for i, t := range op.tasks {
		listed[i] = op.countListed(t.source, op.command.Source.Location)
	}
	f := op.sendClear(ctx)
	if op.chunks.known() {
		op.hasLateEvictions = !op.awaitPromptEvictions(ctx, listed, f.Workers)
	} else {
		op.hasLateEvictions = !op.awaitEvictions(ctx, &f)
	}
	if f.State == registry.EventDone && op.command.Source.Location == cpuBackend {
		op.unmarkClearedPrompt()
	}
	return f
}

// countListed returns how many of the prompt's chunks the index lists in one location of a worker.
func (op *operation) countListed(w registry.WorkerInfo, location string) int64 {
	return int64(len(op.held(streamOf(w, location), op.chunks.keys)))
}

// awaitPromptEvictions is like awaitEvictions, for a prompt whose keys are known. listed has each rank's countListed
// from before the command. That alone is not enough, because the index may not have listed all the chunks yet.
func (op *operation) awaitPromptEvictions(ctx context.Context, listed []int64, outcomes []registry.WorkerOutcome) bool {
	return op.awaitIndex(ctx, eventLag, func() bool {
		for i, t := range op.tasks {
			removed := (outcomes[i].NumTokens + op.chunks.size - 1) / op.chunks.size
			if removed == 0 {
				continue
			}
			evicted, now := op.evictedSince(t.source)
			if evicted < removed || op.countListed(t.source, now.Location) > max(listed[i]-removed, 0) {
				return false
			}
		}
		return true
	})
}

// unmarkClearedPrompt is like unmarkCleared, but leaves the marks of other prompts.
func (op *operation) unmarkClearedPrompt() {
	for _, t := range op.tasks {
		stream := streamOf(t.source, cpuBackend)
		op.unmarkAbsent(stream, op.chunks.keys)
		op.changeMarks(stream, registry.MarkCompressedPrompt, op.markedPrompt(stream), unmarked)
	}
}

// reportUnclearedPrompt reports what is left of the prompt, in the cleared location and in the engine's other ones.
func (op *operation) reportUnclearedPrompt(removedTokens int64) {
	source := op.command.Source
	op.effects.Remaining = op.countOnSource(op.chunks.keys)
	op.warnOfRemaining("the prompt's chunks in "+source.Location, "they are pinned, in use or stored again")

	// The keys are unknown if the engine has lost the first chunk, as after the clear of a prompt that shared it.
	op.warnOfOtherLocations(!op.chunks.known() && removedTokens > 0)
}

// warnOfOtherLocations names the source's locations that hold chunks of the prompt, apart from those in the command.
// If the chunks are untraceable, it names every location that is not empty.
func (op *operation) warnOfOtherLocations(isUntraceable bool) {
	source := op.command.Source
	var others []string
	for _, w := range op.registry().Workers(source.Instance) {
		for _, l := range w.Locations {
			target := registry.Target{Instance: source.Instance, Location: l.Location}
			isOther := target != source && target != op.command.Dest
			if isOther && (op.countListed(w, l.Location) > 0 || isUntraceable && l.Keys > 0) {
				others = append(others, l.Location)
			}
		}
	}
	holds := "still holds"
	if isUntraceable {
		holds = "may still hold"
	}
	slices.Sort(others)
	for _, location := range slices.Compact(others) { // kvctrld delete recognizes this warning.
		op.warnf("instance %q %s chunks of the prompt in %s", source.Instance, holds, location)
	}
}
