package pluginwire

import (
	"fmt"
	"slices"
	"strings"
)

// A worker's error is only a text, so kvctrl recognizes these errors of the plugin by a phrase. The phrases are part of
// the protocol: released replicas and plugins rely on them, so they must not be reworded.
const (
	PhraseNoRoom             = "no room in"                                // a CPU cache cannot hold the chunks
	PhraseTransferUnfinished = "did not finish the transfer"               // a move's destination stopped responding
	PhrasePeerSilent         = "does not respond; nothing was transferred" // it never responded
	PhraseIncompatible       = "cannot use the chunks"                     // see IsIncompatible
	PhraseClearUnfinished    = "ran out of time"                           // a clear has reached its time limit
	PhraseCachePaused        = "LMCache has paused its cache"              // see ReasonForPause
	PhraseFenced             = "the command was fenced off"                // it failed the check of its lmcache.Fence
)

// incompatiblePhrases has PhraseIncompatible, and the phrases that version 0.13 of the plugin uses instead.
var incompatiblePhrases = []string{
	PhraseIncompatible,
	"stored nothing: it runs ",
	"stored nothing: its chunks have the shape",
	"stored nothing: it computes other keys",
	"has no engine plugin, or one older than",
}

// IsIncompatible reports whether a move's error says that the engines cannot use each other's chunks, for example
// because they differ in their models, weights, hashes or plugins. Both engines may be healthy.
func IsIncompatible(workerError string) bool {
	return slices.ContainsFunc(incompatiblePhrases, func(p string) bool { return strings.Contains(workerError, p) })
}

// ReasonForPause returns the sentence in which a failed health check says why LMCache caches nothing, or "".
func ReasonForPause(workerError string) string {
	if i := strings.Index(workerError, PhraseCachePaused); i >= 0 {
		return fmt.Sprintf("%.300s", workerError[i:])
	}
	return ""
}
