package pluginwire

// A worker's error is only a text, so kvctrl recognizes these errors of the plugin by a phrase. The phrases are part of
// the protocol: released replicas and plugins rely on them, so they must not be reworded.
const (
	PhraseNoRoom             = "no room in"                                // a CPU cache cannot hold the chunks
	PhraseTransferUnfinished = "did not finish the transfer"               // a move's destination stopped responding
	PhrasePeerSilent         = "does not respond; nothing was transferred" // it never responded
)
