package registry

import "slices"

// LMCache numbers the operations of each backend separately, from 0, for as long as the worker's
// process lives. Some releases send 0 in every message of a backend that does not number its
// operations.

// findings are what the numbers of a run reveal.
type findings struct {
	late  int  // number of late operations at its start, which must not be applied
	lossy bool // the rest does not follow the last number, or the late ones may not be late
	gap   bool // lossy, and there was a number before: LMCache counts this as a gap
}

// check checks the numbers of a run. A gap, a step back or a repeat does not follow the
// stream's last number. Any first number is accepted, unless the worker's process registered
// itself, so that it counts from 0: then a higher one means that its first operations are missing.
func (q *SequenceState) check(o Ops, w *worker) (v findings) {
	if !o.Continues {
		q.Counted = false
	}
	if !o.Numbered {
		return v
	}
	first, length := o.First, len(o.Keys)
	if q.Unnumbered || q.zeroAgain(o) {
		return q.unnumberedRun(o)
	}
	// Numbers in order may still come from an earlier process, if the run was taken
	// before this one registered and its numbers happen to fit. Or two replicas' clocks
	// differ, and the run is this process's. So it is applied, but makes the stream
	// lossy.
	early := o.Session != q.Writer && w.registeredAfter(o.At)
	switch {
	case q.Begun && first == q.Next, !q.Begun && (first == 0 || w.Adopted):
		v.lossy = early
	default:
		if o.Session != q.Writer {
			if v.late, v.lossy = q.late(o, w); v.late == length {
				return v
			}
		}
		if first += int64(v.late); v.late > 0 && first == q.Next {
			v.lossy = v.lossy || early
			break
		}
		v.lossy, v.gap = true, q.Begun
		q.jump(first, o.At)
	}
	q.LoneZero = !q.Begun && first == 0 && length == 1
	q.Begun, q.Writer = true, o.Session
	if q.Next = o.First + int64(length); q.Next < o.First {
		q.Holes = nil // the numbers have wrapped around: the skipped ones lie ahead again
	}
	return v
}

// zeroAgain reports whether a run begins with 0 on a stream that has sent nothing but
// zeros. That operation is checked apart from those after it: it means that the stream
// does not number its operations, and they mean that it does.
func (q *SequenceState) zeroAgain(o Ops) bool {
	return o.Numbered && o.First == 0 && (q.Unnumbered || q.LoneZero)
}

// unnumberedRun checks a run of a stream that has sent several numbers, all 0. Any other
// number shows that the stream counts after all: the 0 came from two processes or arrived
// twice, and a loss in the meantime went unnoticed.
func (q *SequenceState) unnumberedRun(o Ops) (v findings) {
	if o.First == 0 {
		*q = SequenceState{Begun: true, Unnumbered: true}
		return v
	}
	*q = SequenceState{Begun: true, Next: o.First + int64(len(o.Keys)), Writer: o.Session, Counted: q.Counted}
	return findings{lossy: true, gap: true}
}

// A worker talks to one replica at a time. When it moves to another, operations that the
// first replica still has in its queue or sockets may reach the log after those that the
// second one took: they are late. Applying them would bring back keys that have been
// evicted since. They can be recognized, because each number is used once: late numbers
// were skipped before, and they come from another batcher than the one that now writes to
// the stream.

const (
	// lateGrace is how far two replicas' clocks may differ when time decides the order of
	// two things that they took. Time decides only where numbers do not.
	lateGrace = second

	// lateWait is how long skipped numbers are waited for. What a replica took while
	// it could not reach the others is stamped before the hole that it left. What it
	// reads after a pause, it reads within seconds, once. A worker that goes on sending
	// for longer is not late but alive: another process caused the hole.
	lateWait = 10 * second

	// maxHoles bounds the holes remembered per stream. Each move to another replica makes
	// one at most.
	maxHoles = 8
)

func (h *HoleState) has(n int64) bool { return h.From <= n && n < h.To }

// jump notes that the numbers go on with first instead of next. A step back means that
// the process has restarted, and the numbers that the old one left out are no longer
// waited for.
func (q *SequenceState) jump(first int64, at Micros) {
	if first <= q.Next {
		q.Holes = nil
		return
	}
	q.Holes = append(q.Holes, HoleState{From: q.Next, To: first, Until: at + lateWait})
	q.forgetHoles()
}

// notAhead shortens the wait for skipped numbers if the clock that started it was ahead
// of a lease's time.
func (q *SequenceState) notAhead(at Micros) {
	for i := range q.Holes {
		h := &q.Holes[i]
		h.Until = notAhead(h.Until-lateWait, at) + lateWait
	}
}

// late returns how many operations at the start of a run are late. The run does not
// follow the stream's last number and is of another session. Dropping them makes the stream
// lossy if they may not be late after all: they were taken no earlier than the operations
// that overtook them.
func (q *SequenceState) late(o Ops, w *worker) (n int, lossy bool) {
	length := uint64(len(o.Keys))
	if w.registeredAfter(o.At) { // from the previous process
		if o.First < q.Next { // the result must not depend on where runs are cut
			return int(min(length, distance(o.First, q.Next))), false
		}
		return int(length), false
	}
	i := slices.IndexFunc(q.Holes, func(h HoleState) bool { return h.has(o.First) })
	if i < 0 {
		return 0, false
	}
	h := &q.Holes[i]
	if o.At > h.Until {
		if h.Extended {
			return 0, false
		}
		q.extend(h.Until, o.At)
	}
	lossy = h.Extended || o.At >= h.Until-lateWait
	n = int(min(length, distance(o.First, h.To)))
	q.fill(i, o.First, o.First+int64(n))
	return n, lossy
}

// extend prolongs the wait for the skipped numbers that were waited for until then. If some
// of them have arrived, what is left of one jump is several holes, and they share the single
// extension.
func (q *SequenceState) extend(then, at Micros) {
	for i := range q.Holes {
		if h := &q.Holes[i]; h.Until == then && !h.Extended {
			h.Until, h.Extended = at+lateWait, true
		}
	}
}

// distance is to - from, for from <= to. It may be too large for a signed number.
func distance(from, to int64) uint64 { return uint64(to) - uint64(from) }

// fill takes a range out of a hole, because each number comes only once.
func (q *SequenceState) fill(i int, from, to int64) {
	h := q.Holes[i]
	var rest []HoleState
	if h.From < from {
		rest = append(rest, HoleState{h.From, from, h.Until, h.Extended})
	}
	if to < h.To {
		rest = append(rest, HoleState{to, h.To, h.Until, h.Extended})
	}
	q.Holes = slices.Replace(q.Holes, i, i+1, rest...)
	q.forgetHoles()
}

// forgetHoles forgets the lowest beyond maxHoles.
func (q *SequenceState) forgetHoles() {
	q.Holes = slices.Delete(q.Holes, 0, max(0, len(q.Holes)-maxHoles))
}

// after returns the run without its first n operations.
func (o Ops) after(n int) Ops {
	var evict Bitmap
	for i := n; i < len(o.Keys) && i>>3 < len(o.Evict); i++ {
		if o.Evict.Has(i) {
			if evict == nil {
				evict = make(Bitmap, (len(o.Keys)-n+7)/8)
			}
			evict[(i-n)>>3] |= 1 << ((i - n) & 7)
		}
	}
	o.First += int64(n)
	o.Keys, o.Evict = o.Keys[n:], evict
	return o
}
