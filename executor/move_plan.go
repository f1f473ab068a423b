package executor

import (
	"fmt"

	"github.com/kvctrl/kvctrl/internal/health/fault"
)

// strategy is the sequence of messages that a move sends.
type strategy string

const (
	copyAndDelete strategy = "copy and delete" // deletes only once the destination has reported the chunks
	oneMove       strategy = "one move"        // deletes whether or not they arrive
	copyOnly      strategy = "copy only"
	sendNothing   strategy = "nothing"
	refuse        strategy = "refuse"
)

// movePlan is the decision about a move.
type movePlan struct {
	strategy strategy
	reason   string // completes the sentence "..., because"
	cause    Cause  // of a refusal
	// readsCPU makes a move from disk read the source's CPU cache instead.
	readsCPU bool
}

// keepOnSource turns the move into a copy.
func (p *movePlan) keepOnSource(reason string) {
	p.strategy = copyOnly
	p.reason = reason
}

// fact is the answer to a question about an engine. A location that has lost events yields no answers.
type fact int

const (
	unknown fact = iota
	no
	yes
)

// moveFacts is everything that the decision depends on. Any location other than the CPU cache counts as a disk.
type moveFacts struct {
	deletes, fromDisk        bool
	sourcePlugin, destPlugin bool
	// tooShort means that the prompt is not indexed, and has no chunk whose arrival could be confirmed.
	tooShort bool
	// compressedOn is the instance whose compressed chunks may be in the way, or "".
	compressedOn string
	// destStalled means that the destination passes its health checks, but has left the transfer of another move
	// unanswered while this one waited.
	destStalled bool
	// loadedByMove means that an earlier move has left the prompt in the source's CPU cache.
	loadedByMove bool
	// crowdsTransfer means that the move would take the room of a running transfer to its source.
	crowdsTransfer bool

	destHasPrompt        fact
	destHasCPUCache      fact // unknown until the destination has reported any location
	sourceRoom, destRoom room
	old                  oldEngineFacts
}

// room compares the chunks that a move adds to a CPU cache with the part that earlier moves have left usable. The zero
// value means that one of them is unknown.
type room struct {
	instance              string
	need, free, chunkSize int64
	isOverbooked          bool // the marks and pins exceed the whole cache
}

func (r room) shortfall() int64 { return max(r.need-r.free, 0) }

// decideMove chooses the messages of a move. It is a pure function. DESIGN.md explains the rules.
func decideMove(f moveFacts) movePlan {
	// Without the plugin, each message that reads a disk loads the prompt into CPU memory that is never freed.
	loadLeaks := f.fromDisk && !f.sourcePlugin
	plan := func(s strategy, reason string) movePlan {
		return movePlan{strategy: s, reason: reason, readsCPU: loadLeaks && f.loadedByMove}
	}
	switch {
	case f.compressedOn != "":
		return movePlan{strategy: refuse, cause: CauseCompressed, reason: explainCompressed(f.compressedOn)}
	case f.destStalled:
		return movePlan{strategy: refuse, cause: fault.DestinationUnreachable,
			reason: "the destination did not respond to the transfer of an earlier move"}
	case f.old.allTransfersEmpty, loadLeaks && !f.deletes && f.destHasPrompt == yes:
		return plan(sendNothing, "the index already lists the prompt on the destination, and another transfer "+
			"could hang the source")
	case loadLeaks && !f.loadedByMove && f.sourceRoom.shortfall() > 0:
		return f.sourceRoom.rejection(fault.SourceNoRoom)
	case !f.sourcePlugin && f.crowdsTransfer:
		return movePlan{strategy: refuse, cause: fault.SourceNoRoom, reason: "a transfer to the source is running, " +
			"which would hang if the prompt became unevictable there; send the move again when that has ended"}
	case !f.destPlugin && f.destRoom.shortfall() > 0:
		return f.destRoom.rejection(CauseNoRoom)
	case !f.deletes:
		return plan(copyOnly, "a copy was requested")
	case f.tooShort:
		return plan(oneMove, "there is no chunk to confirm")
	case !loadLeaks && !f.old.involved:
		return plan(copyAndDelete, "both engines survive a second message")
	case f.old.anyTransferEmpty:
		return plan(copyOnly, reasonOldEngine)
	case loadLeaks && f.loadedByMove:
		return plan(copyOnly, "an earlier move has left it in CPU memory, and loading it again could hang the engine")
	case !f.destWillStore():
		return plan(copyOnly, "the destination was not known to have a CPU cache")
	}
	return plan(oneMove, "a second message could hang the source")
}

// destWillStore reports whether the source may delete the chunks without a confirmation. A destination with the plugin
// makes it keep them after a failure. A new one is trusted with chunks from a CPU cache, which would be evicted
// eventually, but not with those from a disk.
func (f moveFacts) destWillStore() bool {
	isTrusted := f.destHasCPUCache == unknown && !f.fromDisk
	return f.destPlugin || f.destHasCPUCache == yes || isTrusted
}

// transferFacts is everything that the second half of a deleting move depends on.
type transferFacts struct {
	plan    movePlan
	arrival verdict
	// sentAll says whether the source has sent all of the prompt that it holds.
	sentAll fact
	// crossed means that the move has met another one of the same chunks; see runningMoves.
	crossed bool
	// destIsOld is read after the transfer, because a new engine shows its version only when it reports chunks.
	destIsOld bool
}

const reasonCrossed = "a concurrent move of the same chunks relies on that copy, or deletes the destination's"

// reasonToKeep returns why the source must keep its chunks after the transfer, or "". It is a pure function.
func reasonToKeep(f transferFacts) string {
	switch {
	case f.plan.strategy == oneMove: // It has deleted them already.
		return ""
	case f.plan.strategy != copyAndDelete:
		return f.plan.reason
	case f.arrival != confirmed:
		return "the copy is not confirmed"
	case f.sentAll == no:
		return "the rest would be useless without its beginning"
	case f.sentAll == unknown:
		return "it may hold more of it than the index lists, and the rest would be useless without its beginning"
	case f.crossed:
		return reasonCrossed
	case f.destIsOld:
		return reasonOldEngine
	}
	return ""
}

// rejection returns the plan for a move that does not fit. An unmodified engine would wait for the memory forever.
func (r room) rejection(cause Cause) movePlan {
	advice := "restart it, because pins or other moves have filled its cache"
	if r.free > 0 {
		advice = fmt.Sprintf("move at most %d tokens, or restart it if pins or earlier moves have filled its cache",
			r.free*r.chunkSize)
	}
	return movePlan{strategy: refuse, cause: cause, reason: fmt.Sprintf(
		"instance %q would hang: it needs room for %d chunks in its CPU cache, and has room for %d; %s. With %s, "+
			"moves return their memory", r.instance, r.need, r.free, advice, pluginName)}
}

func explainCompressed(instance string) string {
	return fmt.Sprintf("instance %q may hold chunks of this prompt in compressed form, which LMCache cannot "+
		"transfer: decompress it if the engine has the plugin kvctrl-lmcache, and otherwise clear or restart the "+
		"engine", instance)
}
