package executor

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

// The messages of a move depend on its location, the age of its engines, and what the destination has reported.
func TestMove_Messages(t *testing.T) {
	// The copy flags of the messages that the source receives.
	var (
		copyOnly      = []bool{true}
		copyAndDelete = []bool{true, false}
		oneStep       = []bool{false}
	)

	for _, tt := range []struct {
		name, source, location, dest string
		destLocation                 string // where the destination has another prompt; "" if it has reported nothing
		want                         []bool
	}{
		{name: "from CPU",
			source: "a", location: cpu, dest: "b", want: copyAndDelete},
		{name: "from disk",
			source: "a", location: disk, dest: "b", destLocation: cpu, want: oneStep},
		{name: "from disk to a new engine",
			source: "a", location: disk, dest: "b", want: copyOnly},
		{name: "from disk to an engine with only a disk",
			source: "a", location: disk, dest: "b", destLocation: disk, want: copyOnly},
		{name: "between old engines",
			source: "old-a", location: cpu, dest: "old-b", destLocation: cpu, want: oneStep},
		{name: "between old engines, to a new one",
			source: "old-a", location: cpu, dest: "old-b", want: oneStep},
		{name: "between old engines, to one with only a disk",
			source: "old-a", location: cpu, dest: "old-b", destLocation: disk, want: copyOnly},
		{name: "to an old engine",
			source: "a", location: cpu, dest: "old-b", destLocation: cpu, want: oneStep},
		{name: "to an engine that turns out to be old",
			source: "a", location: cpu, dest: "old-b", want: copyOnly},
	} {
		withFleet(t, tt.name, func(t *testing.T, f *fleet) {
			f.store(tt.source, tt.location, key1, key2)
			if tt.destLocation != "" {
				f.store(tt.dest, tt.destLocation, otherKey1)
			}
			c := moveOf(tt.source, tt.dest, twoChunks)
			c.Source.Location = tt.location
			ev, _ := f.log.Registry().Event(f.wantDone(c, twoChunks).ID)
			if got := f.engines[tt.source].copyFlags(); !slices.Equal(got, tt.want) {
				t.Errorf("got copy flags %v, want %v", got, tt.want)
			}
			wantWarnings(t, ev, "never evicts")

			var want int64 // the chunks that stay on the source
			if slices.Equal(tt.want, copyOnly) {
				want = 2
				wantWarnings(t, ev, "keeps the prompt")
			}
			w, _ := f.log.Registry().Worker(workerRef(tt.source, 0))
			if indexed := locationOf(w, tt.location).Keys; indexed != want || ev.Remaining != want {
				t.Errorf("got %d chunks on the source and %d reported, want %d", indexed, ev.Remaining, want)
			}
		})
	}
}

// A warm-up copies one prompt repeatedly, and to several engines. The engines check that none would hang.
func TestMove_RepeatedCopies(t *testing.T) {
	for _, source := range []registry.Target{cpuOf("a"), cpuOf("old-a"), {Instance: "a", Location: disk}} {
		withFleet(t, source.Instance+" "+source.Location, func(t *testing.T, f *fleet) {
			f.store(source.Instance, source.Location, key1, key2)
			f.loseEvent("b")

			dests := []string{"b", "b", "old-b", "old-b", "c", "old-b"}
			for i, dest := range dests {
				c := moveOf("", dest, twoChunks+chunkSize/2)
				c.Source = source
				c.Copy = new(i < len(dests)-1) // The last one is a move.
				f.wantDone(c, twoChunks)
				if got := len(f.engines[dest].chunks[cpu]); got != 2 {
					t.Errorf("got %d chunks on %s, want 2", got, dest)
				}
			}
		})
	}
}

func TestMove_MarksUnevictableChunks(t *testing.T) {
	withFleet(t, "copy, then move", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2, key3)
		f.store("b", cpu, key1)

		// The source marks the three chunks that it sends, and the destination the two that it lacked.
		for i, step := range []struct {
			isCopy    bool
			wantMarks map[string]int // by engine
		}{
			{isCopy: true, wantMarks: map[string]int{"a": 3, "b": 2}},
			{isCopy: true, wantMarks: map[string]int{"a": 3, "b": 2}},
			{isCopy: false, wantMarks: map[string]int{"a": 0, "b": 2}}, // The delete ends the source's marks.
		} {
			c := moveOf("a", "b", threeChunks)
			c.Copy = new(step.isCopy)
			f.wantDone(c, threeChunks)
			for name, want := range step.wantMarks {
				got := 0
				for _, set := range f.log.Registry().Marks(workerRef(name, 0)) {
					got += len(set.Marks)
				}
				if got != want {
					t.Errorf("step %d: got %d marks on %s, want %d", i, got, name, want)
				}
			}
		}
	})
}

// A move from disk must fit into the part of the source's CPU cache that earlier moves have left.
func TestMove_FromDiskNeedsRoom(t *testing.T) {
	withFleet(t, "cache of three chunks", func(t *testing.T, f *fleet) {
		f.store("a", disk, key1, key2, key3, key4, otherKey1, otherKey2)

		// An eviction reveals that the source's CPU cache holds three chunks.
		unrelated := []registry.Key{201, 202, 203}
		f.store("a", cpu, unrelated...)
		f.locked(func() { f.engines["a"].remove(cpu, unrelated[0]) })
		f.store("b", cpu, 301) // The destination shows that it has a CPU cache.

		// Four chunks do not fit.
		c := moveOf("a", "b", 4*chunkSize)
		c.Source.Location = disk
		f.wantFailure(c, registry.EventFailed, CauseNoRoom, "at most 12 tokens")

		// Two do, and they stay in the CPU cache.
		c.Tokens = promptOf(twoChunks)
		f.locked(func() { f.engines["a"].remove(cpu, unrelated[1:]...) }) // evicted by the move
		f.wantDone(c, twoChunks)

		// That leaves room for only one chunk of another prompt.
		f.wantFailure(withOtherPrompt(c), registry.EventFailed, CauseNoRoom, "at most 4 tokens")
		f.engines["a"].wantRequests(t, 1)
	})
}

func TestMove_ConcurrentlyToOldEngine(t *testing.T) {
	withFleet(t, "same prompt", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		f.store("old-a", cpu, key1)
		f.store("old-b", cpu, otherKey1)
		first, second := f.start(moveOf("a", "old-b", oneChunk)), f.start(moveOf("old-a", "old-b", oneChunk))
		wantError(t, <-first, nil)
		wantError(t, <-second, nil)
	})
}

// With a cache of 32 chunks, real LMCache hangs at the fourth of these copies, because it loads their common prefix
// again each time, and loses those pages.
func TestMove_FromDiskWithSharedPrefix(t *testing.T) {
	withFleet(t, "is refused before the source hangs", func(t *testing.T, f *fleet) {
		source := &engine{name: "small", capacity: 32, hasDisk: true}
		f.add(source, 1)

		// The second prompt fills the CPU cache, so the first one is left only on disk.
		source.serve(f.keys(*promptOf(20 * chunkSize)))
		source.serve(f.keys(*withOtherPrompt(pinOf("", 32*chunkSize)).Tokens))
		f.settle()
		f.wantDone(copyFromDisk("small", "plugin-b", 12*chunkSize), 12*chunkSize)
		f.wantDone(copyFromDisk("small", "plugin-b", 13*chunkSize), 13*chunkSize)
		for chunks := 14; chunks <= 20; chunks++ {
			f.wantFailure(copyFromDisk("small", "plugin-b", chunks*chunkSize), registry.EventFailed, CauseNoRoom, "")
		}
	})
}

func TestMove_LoadsOnceIfEventsAreLate(t *testing.T) {
	withFleet(t, "two copies from disk", func(t *testing.T, f *fleet) {
		f.store("a", cpu, otherKey1)
		f.store("a", disk, key1, key2)
		f.timing = lateEvents{of: "a", by: 2 * eventLag}
		first, second := f.detach(copyFromDisk("a", "b", twoChunks)), f.detach(copyFromDisk("a", "c", twoChunks))
		f.wantDone(first, twoChunks)
		f.wantDone(second, twoChunks)
	})
}

// A source reports the chunks that it has loaded after its response, and the next command must see them.
func TestMove_WaitsForTheLoadedChunks(t *testing.T) {
	withFleet(t, "a copy from disk", func(t *testing.T, f *fleet) {
		f.store("a", disk, key1)
		f.timing = lateEvents{of: "a", by: eventLag / 2}
		f.wantDone(copyFromDisk("a", "b", oneChunk), oneChunk)
		if !f.log.Registry().Holds(f.engines["a"].stream(cpu), key1) {
			t.Error("got no chunk in the source's CPU cache, want the loaded one")
		}
	})
}

// A move that is interrupted after its marks, and before its request, makes the next one look for chunks in memory that
// were never loaded. That one corrects the marks.
func TestMove_AfterMarksWithoutALoad(t *testing.T) {
	withFleet(t, "the retry succeeds", func(t *testing.T, f *fleet) {
		f.store("a", cpu, otherKey1)
		f.store("a", disk, key1)
		f.locked(func() { f.engines["a"].pause(true) })
		f.detach(copyFromDisk("a", "b", oneChunk))
		f.settle()
		f.stepDown()
		f.lead(2)
		f.locked(f.engines["a"].resume)
		f.wantFailure(copyFromDisk("a", "b", oneChunk), registry.EventFailed, CauseNoEffect, "")
		f.wantDone(copyFromDisk("a", "b", oneChunk), oneChunk)
	})
}
