package trace

import (
	"errors"
	"slices"
)

// Turns says what a row describes if it continues a session.
type Turns string

const (
	// FullTurns means that each row describes the whole prompt.
	FullTurns Turns = "full"
	// IncrementalTurns means that a row describes only the new message, as in AIPerf. The prompt is the previous
	// prompt, its output, and that message.
	IncrementalTurns Turns = "incremental"
)

// resolveTurns detects Format.Turns: whole prompts of one session usually begin with the same block. The rows are
// sorted by time.
func (r *reader) resolveTurns() error {
	if r.kind != requestTrace || r.isQwenBailian {
		r.trace.Turns = FullTurns
	}
	if r.trace.Turns != "" {
		return nil
	}
	var followUps, sameStart int
	lastTurns := make([]*row, r.sessionIDs)
	for i := range r.rows {
		at := &r.rows[i]
		if at.Session == noSession {
			continue
		}
		// A partial first block gets another ID when the prompt grows, so it proves nothing.
		if last := lastTurns[at.Session]; last != nil && int(last.Length) >= r.trace.BlockSize {
			followUps++
			if last.firstBlock == at.firstBlock {
				sameStart++
			}
		}
		lastTurns[at.Session] = at
	}
	repeatsFirstBlock := sameStart*10 > followUps // in more than a tenth of the follow-ups
	switch {
	case repeatsFirstBlock, followUps == 0 && !r.isAIPerf:
		r.trace.Turns = FullTurns
	case r.isAIPerf:
		r.trace.Turns = IncrementalTurns
		r.notef("the trace has AIPerf's incremental turns, so each prompt includes the earlier turns of its session")
	default:
		return errors.New("the requests of a session_id do not share their first block; set --turns incremental if " +
			"each row has only the new message, or --turns full if it has the whole prompt")
	}
	return nil
}

// prefixUse tells a conversation from a prefix that many conversations share, such as a system prompt.
type prefixUse struct {
	branches int32 // the number of different continuations
	requests int32
}

// prefixUses returns the use of each node. Parents come before their children in t.nodes.
func (t *Trace) prefixUses() []prefixUse {
	uses := make([]prefixUse, len(t.nodes))
	for i := range t.Requests {
		uses[t.Requests[i].leaf].requests++
	}
	for id, n := range slices.Backward(t.nodes) {
		if n.parent != noNode {
			uses[n.parent].branches++
			uses[n.parent].requests += uses[id].requests
		}
	}
	return uses
}

// continues reports whether a request that shares everything up to the end of a segment with an earlier request belongs
// to the same conversation. It errs toward yes, which favors the baseline session affinity.
func (t *Trace) continues(earlier *Request, shared Segment, use prefixUse) bool {
	// A conversation forks when a message is edited, so a rare prefix with a moderate number of branches is assumed
	// to belong to one conversation.
	const maxBranchesIfRare, maxBranchesIfCommon = 15, 3
	isRare := int(use.requests) <= len(t.Requests)/100
	if isRare && use.branches <= maxBranchesIfRare {
		return true
	}
	// Otherwise, most of the earlier prompt must recur. The ID of a partial last block never does.
	unshared := t.nodes[earlier.leaf].end - shared.End
	mostlyRecurs := int(unshared) < t.BlockSize || unshared <= shared.End/4
	return mostlyRecurs && use.branches <= maxBranchesIfCommon
}

// numberSessions numbers the conversations in the order of their first requests. identified is the number of sessions
// that the input identifies. A request without a session ID can continue the conversation of the latest request with
// which it shares its longest prefix.
func (t *Trace) numberSessions(identified int) {
	numbers := slices.Repeat([]int32{noSession}, identified)
	uses := t.prefixUses()
	lastUsers := make([]*Request, len(t.nodes))
	var path []Segment
	var sessions int32
	for i := range t.Requests {
		request := &t.Requests[i]
		inferred := int32(noSession)
		path = t.Path(path, request)
		for _, segment := range path {
			if earlier := lastUsers[segment.ID]; earlier != nil {
				inferred = noSession
				if t.continues(earlier, segment, uses[segment.ID]) {
					inferred = earlier.Session
				}
			}
			lastUsers[segment.ID] = request
		}
		// A session ID in the input takes precedence over the inferred conversation.
		session := &inferred
		if request.Session != noSession {
			session = &numbers[request.Session]
		}
		if *session == noSession {
			*session = sessions
			sessions++
		}
		request.Session = *session
	}
	t.conversations = int(sessions)
}
