package registry

import (
	"cmp"
	"fmt"
	"slices"
)

// maxMarks limits the marks of each kind in the whole fleet.
const maxMarks = 1 << 18

// makeRoomForMarks returns an error if a change could exceed maxMarks. From Level9 on, the marks of removed workers
// are dropped to make room, starting with those that have been gone longest.
func (r *Registry) makeRoomForMarks(c MarkChange) error {
	if c.Evictions <= 0 {
		return nil
	}
	need := len(c.Ranks) * len(c.Keys)
	kept, droppable := r.markUsage(c.Kind)
	room := maxMarks - kept - need
	if room < 0 {
		return fmt.Errorf("the cluster tracks at most %d %s chunks", maxMarks, c.Kind)
	}
	slices.SortFunc(droppable, func(a, b *markSet) int {
		return cmp.Or(cmp.Compare(b.Seen, a.Seen), compareStreamRefs(a.Stream, b.Stream))
	})
	r.marks.mu.Lock()
	defer r.marks.mu.Unlock()
	for _, set := range droppable {
		room -= len(set.byKey)
		if room < 0 {
			set.clear()
			r.marks.prune(set.Stream.WorkerRef)
		}
	}
	return nil
}

// markUsage returns the number of marks of one kind that must be kept, and the sets that hold the others.
func (r *Registry) markUsage(kind MarkKind) (kept int, droppable []*markSet) {
	for w, sets := range r.marks.byWorker {
		for _, set := range sets {
			switch {
			case set.Kind != kind:
			case r.workers[w] == nil && r.state.Level >= Level9:
				droppable = append(droppable, set)
			default:
				kept += len(set.byKey)
			}
		}
	}
	return kept, droppable
}

func compareStreamRefs(a, b StreamRef) int {
	return cmp.Or(cmp.Compare(a.Instance, b.Instance), cmp.Compare(a.Worker, b.Worker),
		cmp.Compare(a.Location, b.Location))
}
