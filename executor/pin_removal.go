package executor

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// A move or a compression ends only the pin of its own prompt, and leaves the chunks that other pins cover. The plugin
// does that itself. An unmodified engine removes pinned chunks like any other, so there, the marks decide.

const reasonPinned = "the pin of another prompt covers its beginning, which LMCache would not spare without " +
	pluginName

// promptDigest returns the name of the prompt's pin, or "" if no engine can have such a pin.
func (op *operation) promptDigest() string {
	ids, ok := op.prompt.AppendIDs(nil)
	if !ok {
		return ""
	}
	return pluginwire.PromptDigest(ids)
}

// reportPins says what the workers have done about pins. It returns the longest prefix that one has left for them.
func (op *operation) reportPins(results []workerResult) (pinnedTokens int64) {
	source := op.command.Source.Instance
	hasEndedPin := func(r workerResult) bool { return r.endedPin || op.pinOwner == samePrompt && r.NumTokens > 0 }
	if slices.ContainsFunc(results, hasEndedPin) {
		op.warnf("the prompt's pin on instance %q has ended", source)
	}
	for _, r := range results {
		pinnedTokens = max(pinnedTokens, r.pinnedTokens)
	}
	switch {
	case pinnedTokens == 0:
	case op.command.Kind == registry.CommandMove: // kvctrld move recognizes this warning.
		op.warnf("instance %q keeps the first %d tokens, because another pin covers them", source, pinnedTokens)
	default:
		op.warnf("the first %d tokens are not compressed, because another pin covers them", pinnedTokens)
	}
	return pinnedTokens
}

// pinOwner is whose pin covers a prompt's first chunk on an unmodified engine.
type pinOwner int

const (
	noPin pinOwner = iota
	samePrompt
	otherPrompt
)

// severalPrompts is the registry.Mark.Head of a first chunk that more than one prompt has pinned.
const severalPrompts = 0

// pinOwnerOn judges by the marks whose pin a worker has. Two prompts share chunks only if they share the first, so the
// mark of that chunk names the owner.
func (op *operation) pinOwnerOn(w registry.WorkerInfo) pinOwner {
	stream := streamOf(w, op.command.Source.Location)
	if w.HasSupportedPlugin() || !op.holdsFirstChunk(stream) {
		return noPin
	}
	switch mark, ok := op.registry().MarkOf(stream, registry.MarkPinned, op.chunks.keys[0]); {
	case !ok:
		return noPin
	case mark.Head == op.promptHash():
		return samePrompt
	}
	return otherPrompt
}

func (op *operation) holdsFirstChunk(stream registry.StreamRef) bool {
	return op.chunks.known() && op.registry().Holds(stream, op.chunks.keys[0])
}

// readPinOwner is pinOwnerOn for all ranks of the source.
func (op *operation) readPinOwner() (owner pinOwner) {
	for _, t := range op.tasks {
		owner = max(owner, op.pinOwnerOn(t.source))
	}
	return owner
}
