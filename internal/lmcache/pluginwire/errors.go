package pluginwire

import (
	"fmt"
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

// IsIncompatible reports whether a move's error says that the engines cannot use each other's chunks, for example
// because they differ in their models, weights, hashes or plugins. Both engines may be healthy.
func IsIncompatible(workerError string) bool {
	return strings.Contains(workerError, PhraseIncompatible)
}

// Failure is what a worker's error says about its cause.
type Failure int

const (
	OtherFailure      Failure = iota
	NoRoom                    // in the worker's CPU cache or, for a move, in that of its destination
	SourceNoRoom              // in the CPU cache of a move's source
	ClearUnfinished           // a clear has reached its time limit
	PeerSilent                // the destination of a move has not responded
	Incompatible              // see IsIncompatible
	DestinationFailed         // the destination of a move has rejected the chunks for another reason
)

// FailureOf decodes an error of the plugin or of LMCache. The executor calls it when the response arrives, so that
// nothing else depends on the text.
func FailureOf(workerError string) Failure {
	has := func(phrase string) bool { return strings.Contains(workerError, phrase) }
	switch {
	case has("Resource temporarily unavailable"), has(PhraseTransferUnfinished), has(PhrasePeerSilent):
		return PeerSilent // The first is LMCache's error when its socket times out.
	case has(PhraseNoRoom + " the source's"):
		return SourceNoRoom
	case has(PhraseNoRoom):
		return NoRoom
	case has(PhraseClearUnfinished):
		return ClearUnfinished
	case IsIncompatible(workerError):
		return Incompatible
	case has("the destination stored nothing"):
		return DestinationFailed
	}
	return OtherFailure
}

// ReasonForPause returns the sentence in which a failed health check says why LMCache caches nothing, or "".
func ReasonForPause(workerError string) string {
	if i := strings.Index(workerError, PhraseCachePaused); i >= 0 {
		return fmt.Sprintf("%.300s", workerError[i:])
	}
	return ""
}
