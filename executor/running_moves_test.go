package executor

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// Moves that meet at an engine leave the prompt on at least one.
func TestMove_Crossing(t *testing.T) {
	for name, ring := range map[string][]string{
		"opposite": {"plugin-a", "plugin-b"},
		"cycle":    {"plugin-a", "plugin-b", "plugin-c"},
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.timing = slowReplies{}
			for _, name := range ring {
				f.store(name, cpu, key1, key2)
			}
			var moves []Command
			for i, name := range ring {
				moves = append(moves, f.detach(moveOf(name, ring[(i+1)%len(ring)], 8)))
			}
			var all registry.Event
			for _, move := range moves {
				all.Warnings = append(all.Warnings, f.wantDone(move, twoChunks).Warnings...)
			}
			wantWarnings(t, all, "concurrent move")
			if got := f.longestPrefix(0, []registry.Key{key1, key2}); got != 2 {
				t.Errorf("got a longest prefix of %d chunks, want 2", got)
			}
		})
	}
	withFleet(t, "the destination is already deleting", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1)
		f.store("plugin-b", cpu, key1)
		f.timing = lateEvents{of: "plugin-b", by: eventLag / 2}
		onward := f.detach(moveOf("plugin-b", "plugin-c", oneChunk))
		f.settle() // It has deleted the chunk, but the index does not show that yet.
		wantWarnings(t, f.wantDone(moveOf("plugin-a", "plugin-b", oneChunk), oneChunk), "concurrent move")
		f.wantDone(onward, oneChunk)
	})
	withFleet(t, "unrelated prompts", func(t *testing.T, f *fleet) {
		f.timing = slowReplies{}
		f.store("plugin-a", cpu, key1)
		f.store("plugin-b", cpu, otherKey1)
		there := moveOf("plugin-a", "plugin-b", oneChunk)
		back := withOtherPrompt(moveOf("plugin-b", "plugin-a", oneChunk))
		for _, move := range []Command{f.detach(there), f.detach(back)} {
			if ev := f.wantDone(move, oneChunk); len(ev.Warnings) > 0 {
				t.Errorf("got warnings %q, want none", ev.Warnings)
			}
		}
	})
}

// slowReplies leaves time between a transfer and its delete.
type slowReplies struct{ fixedTiming }

func (slowReplies) reply(*rank) time.Duration { return time.Second }

// lateEvents delays the cache events of one engine.
type lateEvents struct {
	fixedTiming
	of string
	by time.Duration
}

func (l lateEvents) events(r *rank) (time.Duration, bool) {
	if r.engine.name == l.of {
		return l.by, false
	}
	return reportDelay, false
}

// A move waits only for its source, so it can reach the destination before a clear that was accepted earlier.
func TestMove_OvertakesClearOfDestination(t *testing.T) {
	withFleet(t, "keeps the source's copy", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1, key2)
		queues, clear := &f.exec.queues, clearOf("plugin-b")
		defer queues.Leave(queues.Join(queued{command: &clear}, queueName{WorkerRef: workerRef("plugin-b", 0)}))
		ev := f.wantDone(moveOf("plugin-a", "plugin-b", twoChunks), twoChunks)
		wantWarnings(t, ev, "about to be cleared")
		if ev.Remaining != 2 {
			t.Errorf("got %d chunks at the source, want 2", ev.Remaining)
		}
		wantWarnings(t, f.wantDone(copyOf("plugin-a", "plugin-b", twoChunks), twoChunks), "may lose the prompt again")
	})
}
