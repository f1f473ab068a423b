package registry

import "slices"

// This file detects lost and late cache events from their sequence numbers. LMCache numbers the operations of each
// backend separately, from 0, for as long as the worker's process lives. Some releases send 0 in every message of a
// backend that does not number its operations.
//
// A run is an Ops value, whose operations have consecutive numbers. A hole is a range of numbers that the stream has
// skipped. A session identifies the replica that received a run.

// sequenceCheck is the result of checking the sequence numbers of a run.
type sequenceCheck struct {
	late  int  // number of leading operations that are late and must not be applied
	lossy bool // events may be missing: the numbers jump, or a late operation may be valid
	gap   bool // lossy after an earlier number; LMCache counts this as a gap
}

// check compares a run's sequence numbers with the expected number and advances the state. A jump forward, a jump
// back and a repeat all count as gaps. A worker that registered itself counts from 0, so a higher first number
// means that events were lost. For an adopted worker, any first number is accepted.
func (q *SequenceState) check(o Ops, w *worker) (result sequenceCheck) {
	if !o.Continues {
		q.Counted = false
	}
	if !o.Numbered {
		return result
	}
	if q.Unnumbered || q.isRepeatedZero(o) {
		return q.unnumberedRun(o)
	}

	length := len(o.Keys)
	first := o.First // number of the first operation that is not late
	isFromOtherSession := o.Session != q.Writer
	// If a run was received before the worker registered, it is either from an earlier process, or two replicas' clocks
	// differ. If its numbers fit, it is applied, but makes the stream lossy.
	predatesRegistration := isFromOtherSession && w.registeredAfter(o.At)
	followsLastRun := q.Begun && first == q.Next
	isValidFirstRun := !q.Begun && (first == 0 || w.Adopted)
	if followsLastRun || isValidFirstRun {
		result.lossy = predatesRegistration
	} else {
		if isFromOtherSession {
			result.late, result.lossy = q.countLate(o, w)
			if result.late == length {
				return result
			}
		}
		first += int64(result.late)
		if result.late > 0 && first == q.Next { // The rest of the run is in order.
			result.lossy = result.lossy || predatesRegistration
		} else {
			result.lossy = true
			result.gap = q.Begun
			q.recordJump(first, o.At)
		}
	}

	q.LoneZero = !q.Begun && first == 0 && length == 1
	q.Begun = true
	q.Writer = o.Session
	q.Next = o.First + int64(length)
	if q.Next < o.First { // The numbers have wrapped around, so the skipped ones will be used again.
		q.Holes = nil
	}
	return result
}

// isRepeatedZero reports whether a run starts with 0 on a stream that has sent only zeros. That first operation is
// checked separately: it suggests that the stream is unnumbered, whereas the following operations show that it is
// numbered.
func (q *SequenceState) isRepeatedZero(o Ops) bool {
	hasSentOnlyZeros := q.Unnumbered || q.LoneZero
	return o.Numbered && o.First == 0 && hasSentOnlyZeros
}

// unnumberedRun checks a run of a stream that has sent several numbers, all 0. Any other number shows that the stream
// is numbered after all, and that the 0 came from two processes or arrived twice. That counts as a gap, because a loss
// in the meantime would have gone unnoticed.
func (q *SequenceState) unnumberedRun(o Ops) sequenceCheck {
	if o.First == 0 {
		*q = SequenceState{Begun: true, Unnumbered: true}
		return sequenceCheck{}
	}
	*q = SequenceState{Begun: true, Next: o.First + int64(len(o.Keys)), Writer: o.Session, Counted: q.Counted}
	return sequenceCheck{lossy: true, gap: true}
}

// A worker is connected to one replica at a time. When it switches replicas, operations still queued at the old replica
// may reach the log after newer operations from the new replica. Such operations are late, and applying them would
// restore keys that have been evicted since. They can be recognized because each sequence number is used once: a late
// number was skipped earlier, and comes from a session other than the stream's current writer.

const (
	// lateGrace is the clock skew allowed between two replicas when timestamps decide the order of two messages.
	// Timestamps are used only where sequence numbers cannot decide.
	lateGrace = second

	// lateWait is how long skipped sequence numbers are still expected. A partitioned replica's messages have
	// timestamps from before the hole, and a paused replica reads its backlog within seconds. A worker that keeps
	// sending skipped numbers for longer is a live process, and another process caused the hole.
	lateWait = 10 * second

	// maxHoles bounds the holes remembered per stream. Each move to another replica makes
	// one at most.
	maxHoles = 8
)

func (h *HoleState) has(n int64) bool { return h.From <= n && n < h.To }

// recordJump records that the stream continues at the number first instead of the expected number. A step back means
// that the process has restarted, so the old process's holes are discarded.
func (q *SequenceState) recordJump(first int64, at Micros) {
	if first <= q.Next {
		q.Holes = nil
		return
	}
	q.Holes = append(q.Holes, HoleState{From: q.Next, To: first, Until: at + lateWait})
	q.trimHoles()
}

// clampDeadlines shortens the wait for skipped numbers if the clock that started the wait was ahead of the liveness
// report's time.
func (q *SequenceState) clampDeadlines(at Micros) {
	for i := range q.Holes {
		h := &q.Holes[i]
		h.Until = clampFutureTime(h.Until-lateWait, at) + lateWait
	}
}

// countLate returns the number of late operations at the start of a run. The run must be from another session and must
// not follow the stream's last number. lossy is true if the operations may be valid after all, because they were
// received no earlier than the operations that overtook them.
func (q *SequenceState) countLate(o Ops, w *worker) (n int, lossy bool) {
	length := uint64(len(o.Keys))
	if w.registeredAfter(o.At) { // The run is from the worker's previous process.
		// Stop at the expected number, as if a new run began there. The result must not depend on where runs are cut.
		if o.First < q.Next {
			return int(min(length, distance(o.First, q.Next))), false
		}
		return int(length), false
	}
	i := slices.IndexFunc(q.Holes, func(h HoleState) bool { return h.has(o.First) })
	if i < 0 {
		return 0, false
	}
	h := &q.Holes[i]
	if o.At > h.Until { // The wait for the hole is over, but it can be extended once.
		if h.Extended {
			return 0, false
		}
		q.extendHoles(h.Until, o.At)
	}
	skippedAt := h.Until - lateWait
	lossy = h.Extended || o.At >= skippedAt
	n = int(min(length, distance(o.First, h.To)))
	q.fillHole(i, o.First, o.First+int64(n))
	return n, lossy
}

// extendHoles extends the wait for all holes that end at the given deadline. Partial arrivals can split one jump
// into several holes, which share a single extension.
func (q *SequenceState) extendHoles(deadline, at Micros) {
	for i := range q.Holes {
		if h := &q.Holes[i]; h.Until == deadline && !h.Extended {
			h.Until = at + lateWait
			h.Extended = true
		}
	}
}

// distance is to - from, for from <= to. It may be too large for a signed number.
func distance(from, to int64) uint64 { return uint64(to) - uint64(from) }

// fillHole removes a range of numbers from hole i, because each number arrives only once.
func (q *SequenceState) fillHole(i int, from, to int64) {
	h := q.Holes[i]
	var rest []HoleState
	if h.From < from {
		rest = append(rest, HoleState{From: h.From, To: from, Until: h.Until, Extended: h.Extended})
	}
	if to < h.To {
		rest = append(rest, HoleState{From: to, To: h.To, Until: h.Until, Extended: h.Extended})
	}
	q.Holes = slices.Replace(q.Holes, i, i+1, rest...)
	q.trimHoles()
}

// trimHoles discards the lowest holes that exceed maxHoles.
func (q *SequenceState) trimHoles() {
	q.Holes = slices.Delete(q.Holes, 0, max(0, len(q.Holes)-maxHoles))
}

// withoutFirst returns the run without its first n operations.
func (o Ops) withoutFirst(n int) Ops {
	var evict Bitmap
	for i := n; i < len(o.Keys) && i/8 < len(o.Evict); i++ {
		if !o.Evict.Has(i) {
			continue
		}
		if evict == nil {
			evict = make(Bitmap, (len(o.Keys)-n+7)/8)
		}
		shifted := i - n
		evict[shifted/8] |= 1 << (shifted % 8)
	}
	o.First += int64(n)
	o.Keys = o.Keys[n:]
	o.Evict = evict
	return o
}
