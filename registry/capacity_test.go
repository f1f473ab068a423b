package registry

import (
	"fmt"
	"testing"
)

// testCache drives the CPU cache of one worker.
type testCache struct {
	*Registry
	t        *testing.T
	ref      StreamRef
	now      Micros
	seq      int64
	commands int
}

func newTestCache(t *testing.T) *testCache {
	c := &testCache{Registry: New(Options{Shards: 1}), t: t, ref: StreamRef{WorkerRef{"a", 0}, CPULocation}}
	c.RaiseLevel(NewestLevel)
	c.Register(Registration{WorkerRef: c.ref.WorkerRef})
	return c
}

func (c *testCache) report(evict Bitmap, keys []Key) {
	c.ApplyOps(Ops{Stream: c.ref, Keys: keys, Evict: evict, Numbered: true, First: c.seq, At: c.now})
	c.seq += int64(len(keys))
}

func (c *testCache) admit(keys ...Key) { c.report(nil, keys) }

func (c *testCache) evict(keys ...Key) {
	evictAll := make(Bitmap, len(keys)/8+1)
	for i := range keys {
		evictAll[i/8] |= 1 << (i % 8)
	}
	c.report(evictAll, keys)
}

func (c *testCache) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// begin starts a command, to which later calls of mark and finish refer.
func (c *testCache) begin(kind CommandKind) {
	c.commands++
	c.CreateEvent(EventCreate{ID: fmt.Sprint(c.commands), Kind: kind, At: c.now})
	c.must(c.RunEvent(EventRun{ID: fmt.Sprint(c.commands), Workers: []WorkerRef{c.ref.WorkerRef}}))
}

func (c *testCache) finish(state EventState) {
	c.must(c.FinishEvent(EventFinish{ID: fmt.Sprint(c.commands), State: state, At: c.now}))
}

func (c *testCache) mark(instance string, kind MarkKind, keys ...Key) error {
	return c.RecordEffects(EventEffects{ID: fmt.Sprint(c.commands), Marks: []MarkChange{
		{Target: Target{instance, CPULocation}, Ranks: []int64{0}, Kind: kind, Keys: keys, Evictions: 1},
	}})
}

// An eviction shows that a cache is full, unless a command may have caused it or events were lost. The capacity is then
// the most chunks that the cache has held.
func TestCapacity(t *testing.T) {
	const known, unknown = 4, 0
	during := func(kind CommandKind) func(*testCache) { return func(c *testCache) { c.begin(kind) } }
	afterClear := func(state EventState, delay Micros) func(*testCache) {
		return func(c *testCache) {
			c.begin(CommandClear)
			c.finish(state)
			c.now += delay
		}
	}
	for _, tt := range []struct {
		name           string
		beforeEviction func(*testCache)
		want           int64
	}{
		{"no command", func(*testCache) {}, known},
		{"during a pin", during(CommandPin), known},
		{"during a clear", during(CommandClear), unknown},
		{"during a move", during(CommandMove), unknown},
		{"during a compression", during(CommandCompress), unknown},
		{"during a decompression", during(CommandDecompress), unknown},
		{"just after a clear", afterClear(EventDone, second), unknown},
		{"long after a clear", afterClear(EventDone, 60*second), known},
		{"after a clear timed out", afterClear(EventTimedOut, 60*second), unknown},
		{"after a clear was interrupted", afterClear(EventInterrupted, 60*second), unknown},
		{"late event of a compression", func(c *testCache) {
			c.begin(CommandCompress)
			c.must(c.mark("a", MarkCompressed, 1))
			c.finish(EventDone)
			c.now += hour
		}, unknown},
		{"snapshot during a clear", func(c *testCache) {
			c.begin(CommandClear)
			loader, err := NewLoader(c.State(), Options{Shards: 1})
			c.must(err)
			c.Registry = loader.reg
		}, unknown},
		{"lost events", func(c *testCache) { c.seq++ }, unknown},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := newTestCache(t)
			c.admit(1, 2, 3)
			tt.beforeEviction(c)
			c.evict(1) // LMCache makes room for a whole request before it reports the new chunks.
			c.admit(4, 5)
			if got := c.Capacity(c.ref); got != tt.want {
				t.Errorf("got capacity %d, want %d", got, tt.want)
			}
		})
	}
}

func TestCapacity_Outgrown(t *testing.T) {
	c := newTestCache(t)
	c.admit(1, 2)
	c.evict(1, 2)
	c.admit(1, 2, 3, 4)
	if got := c.Capacity(c.ref); got != 0 {
		t.Errorf("got capacity %d, want it unknown", got)
	}
}

func TestLostToMoves(t *testing.T) {
	c := newTestCache(t)
	c.admit(1, 2, 3, 4)
	c.evict(1, 2, 3, 4)

	// The capacity is now known to be 4. Each move takes two chunks, which count as lost until it has deleted them.
	// Once the moves have deleted more chunks than the capacity, the excess stays lost.
	for i, want := range []struct{ copied, deleted int64 }{
		{copied: 2, deleted: 0},
		{copied: 2, deleted: 0},
		{copied: 2, deleted: 2},
		{copied: 4, deleted: 4},
	} {
		c.admit(1, 2)
		c.begin(CommandMove)
		c.must(c.mark("a", MarkMoved, 1, 2, 3)) // The last chunk is not cached.
		copied := c.LostToMoves(c.ref)
		c.evict(1, 2)
		c.finish(EventDone)
		if deleted := c.LostToMoves(c.ref); copied != want.copied || deleted != want.deleted {
			t.Errorf("move %d: got %d lost chunks after the copy and %d after the delete, want %+v",
				i+1, copied, deleted, want)
		}
	}
}

// LostToMoves counts only the moved chunks that the index lists. MayBeLostToMoves counts all moved chunks, and half of
// the deleted ones.
func TestMayBeLostToMoves(t *testing.T) {
	c := newTestCache(t)
	type bounds struct{ lower, upper int64 }
	wantLost := func(step string, want bounds) {
		t.Helper()
		if got := (bounds{lower: c.LostToMoves(c.ref), upper: c.MayBeLostToMoves(c.ref)}); got != want {
			t.Errorf("%s: got %+v lost chunks, want %+v", step, got, want)
		}
	}
	moveFrom := func(location string, keys ...Key) {
		c.commands++
		id := fmt.Sprint(c.commands)
		c.CreateEvent(EventCreate{ID: id, Kind: CommandMove, Source: Target{"a", location}})
		c.must(c.RunEvent(EventRun{ID: id, Workers: []WorkerRef{c.ref.WorkerRef}}))
		c.must(c.mark("a", MarkMoved, keys...))
	}

	// Chunks 1 and 2 are marked as moved, and are still in the index.
	c.admit(1, 2, 3, 4)
	moveFrom(CPULocation, 1, 2)
	wantLost("sent from the CPU cache", bounds{lower: 2, upper: 2})

	// No marks are left. The upper bound is half of the two deleted chunks.
	c.evict(1, 2)
	wantLost("deleted", bounds{lower: 0, upper: 1})

	// Chunks 5 and 6 are marked, but are not in the index, so they add only to the upper bound.
	moveFrom("LocalDiskBackend", 5, 6)
	wantLost("loaded, but not reported yet", bounds{lower: 0, upper: 3})

	// Four chunks are marked, of which the index lists 3 and 4. Loading a chunk again counts like deleting it, so the
	// upper bound is 4 + (2+4)/2.
	moveFrom("LocalDiskBackend", 3, 4, 5, 6)
	wantLost("loaded again", bounds{lower: 2, upper: 7})
}
