package executor

import (
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/registry"
)

// runningMoves lets the moves of different sources take each other into account. They must neither count on the same
// room, nor each delete the copy that the other relies on. The zero value is ready for concurrent use.
type runningMoves struct {
	mu       sync.Mutex
	byEngine map[string][]*runningMove // each move is listed for its source and its destination
}

type runningMove struct {
	command    *Command
	head       uint64       // see registry.Mark.Head
	firstChunk registry.Key // 0 if it is unknown
	// takes has the chunks that the move makes unevictable on each worker, and that have no marks until it begins.
	takes map[registry.WorkerRef][]registry.Key

	// isDeleting means that the move has begun to delete its source's chunks, and mustKeep that it may no longer do
	// so. They are guarded by runningMoves.mu.
	isDeleting, mustKeep bool
}

// takenRoom is what running moves take of a worker's CPU cache.
type takenRoom struct {
	chunks []registry.Key
	// loading are those that it loads from a disk. They need pages of their own even if a peer sends the same chunks.
	loading []registry.Key
}

func (m *runningMove) engines() []string {
	return slices.Compact([]string{m.command.Source.Instance, m.command.Dest.Instance})
}

// feeds reports whether m moves chunks to the location from which next may move them away. If both deleted their
// source's chunks, as two moves in opposite directions would, no copy might be left.
func (m *runningMove) feeds(next *runningMove) bool {
	mayShareFirstChunk := m.firstChunk == next.firstChunk || m.firstChunk == 0 || next.firstChunk == 0
	mayShareChunks := m.head == next.head && mayShareFirstChunk
	return m.command.Dest == next.command.Source && m.command.deletes() && next.command.deletes() && mayShareChunks
}

// add registers a move until remove is called, and returns the room that the earlier ones take on its workers.
//
// If one move feeds another, the move that is fed must keep its source's chunks. If it has already begun to delete
// them, the feeding move must keep its own.
func (r *runningMoves) add(m *runningMove) (taken map[registry.WorkerRef]takenRoom) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.byEngine == nil {
		r.byEngine = map[string][]*runningMove{}
	}
	taken = map[registry.WorkerRef]takenRoom{}
	for _, engine := range m.engines() {
		for _, other := range r.byEngine[engine] {
			isTooLate := m.feeds(other) && other.isDeleting
			m.mustKeep = m.mustKeep || other.feeds(m) || isTooLate
			other.mustKeep = other.mustKeep || m.feeds(other)
			for w, keys := range other.takes {
				if w.Instance != engine {
					continue
				}
				room := taken[w]
				room.chunks = append(room.chunks, keys...)
				if source := other.command.Source; source.Instance == engine && source.Location != cpuBackend {
					room.loading = append(room.loading, keys...)
				}
				taken[w] = room
			}
		}
		r.byEngine[engine] = append(r.byEngine[engine], m)
	}
	return taken
}

// beginDelete reports whether a move may delete its source's chunks, and if so, records that it does.
func (r *runningMoves) beginDelete(m *runningMove) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	m.isDeleting = !m.mustKeep
	return m.isDeleting
}

func (r *runningMoves) remove(m *runningMove) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, engine := range m.engines() {
		r.byEngine[engine] = slices.DeleteFunc(r.byEngine[engine], func(other *runningMove) bool { return other == m })
		if len(r.byEngine[engine]) == 0 {
			delete(r.byEngine, engine)
		}
	}
}
