package executor

import (
	"context"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// lateSource delays the cache events of engine "a" for longer than a few moves wait for them.
type lateSource struct{ fixedTiming }

func (lateSource) events(r *rank) (time.Duration, bool) {
	if r.engine.name == "a" {
		return 15 * time.Second, false
	}
	return reportDelay, false
}

// Each case first moves two chunks away from an unmodified engine whose cache events are late, and takes its steps
// before those evictions arrive. The evictions must end the marks of that first move, but not those of a later one.
func TestMove_LateEvictionEndsOnlyItsOwnMark(t *testing.T) {
	storeAgain := func(f *fleet) { f.locked(func() { f.engines["a"].put(cpu, chunk{}, key1, key2) }) }
	copyNothing := func(f *fleet) { _, _ = f.exec.Do(context.Background(), copyOf("a", "plugin-c", twoChunks)) }
	copyAgain := func(f *fleet) { f.wantDone(copyOf("a", "plugin-c", twoChunks), twoChunks) }
	moveAgain := func(f *fleet) { f.wantDone(moveOf("a", "plugin-c", twoChunks), twoChunks) }
	for _, test := range []struct {
		name  string
		steps []func(*fleet)

		// want is the number of pages that may be lost. A move that has deleted the two chunks counts as one page
		// (half a page each), and the chunks count as two pages while they are marked.
		want int64
	}{
		{"a copy", []func(*fleet){storeAgain, copyAgain}, 3},
		{"two copies", []func(*fleet){storeAgain, copyAgain, copyAgain}, 3},
		{"a move", []func(*fleet){storeAgain, moveAgain}, 2},
		{"two copies and a move", []func(*fleet){storeAgain, copyAgain, copyAgain, moveAgain}, 2},
		{"a copy that finds nothing", []func(*fleet){copyNothing}, 1},
		{"a copy after one that found nothing", []func(*fleet){copyNothing, storeAgain, copyAgain}, 3},
	} {
		withFleet(t, test.name, func(t *testing.T, f *fleet) {
			f.store("a", cpu, key1, key2)
			f.locked(func() { f.timing = lateSource{} })
			wantWarnings(t, f.wantDone(moveOf("a", "plugin-b", twoChunks), twoChunks), lateEvictions)
			for _, step := range test.steps {
				step(f)
			}
			time.Sleep(2 * maxEventLag)
			stream := registry.StreamRef{WorkerRef: workerRef("a", 0), Location: cpu}
			if got := f.log.Registry().MayBeLostToMoves(stream); got != test.want {
				t.Errorf("got %d pages that may be lost, want %d", got, test.want)
			}
			if got := f.exec.spent.among(stream, []registry.Key{key1, key2}); len(got) != 0 {
				t.Errorf("got spent marks %v, want none", got)
			}
		})
	}
}

// Concurrent moves can mark a chunk twice. No eviction is on its way for the surplus, so it must not count as spent.
func TestMove_TimelyEvictionLeavesNoSpentMark(t *testing.T) {
	withFleet(t, "after two copies", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1, key2)
		f.store("plugin-b", cpu, key1, key2)
		f.delayEntries(fsm.TypeRunEvent, time.Second)
		first := f.detach(copyOf("plugin-a", "a", twoChunks))
		f.wantDone(copyOf("plugin-b", "a", twoChunks), twoChunks)
		f.wantDone(first, twoChunks)
		f.wantDone(moveOf("a", "plugin-c", twoChunks), twoChunks)
		stream := registry.StreamRef{WorkerRef: workerRef("a", 0), Location: cpu}
		if got := f.exec.spent.among(stream, []registry.Key{key1, key2}); len(got) != 0 {
			t.Errorf("got spent marks %v, want none", got)
		}
	})
}
