package feed

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// TestLearn: an engine tells the text of chunks that LMCache has stored without one.
func TestLearn(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	feed := f.feed()
	e := f.follow(feed)
	ids := prompt(1, 6)
	b := directory.Batch{Holder: place{server: "a"}.holder(), Seq: 1, Type: directory.Store}
	f.store(place{server: "b", model: "m"}, ids[:size]) // the first one has a text
	b.Families, b.Runs = part("m"), runs(f.hasher.Hashes(nil, ids))
	f.Apply(&b)
	f.Applied()
	f.settle(e, "a store without texts")
	if len(e.chunks) != 1 {
		t.Fatalf("%d chunks", len(e.chunks))
	}
	f.teach(feed, ids)
	f.settle(e, "texts of an engine")
	if len(e.chunks) != 6 {
		t.Fatalf("%d chunks", len(e.chunks))
	}

	if hash := feed.Learn("", ids[:size-1]); hash != "" {
		t.Errorf("a part of a chunk: %x", hash)
	}
	unbound, err := New(Options{Directory: &directory.Directory{}})
	if err != nil || unbound.ChunkSize() != 0 || unbound.Learn("", ids[:size]) != "" {
		t.Errorf("without a chunk size: %v", err)
	}
}

// TestLearn_Memory: the texts of chunks that somebody has stay longest.
func TestLearn_Memory(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	feed := f.feed()
	const room = 64
	feed.lessons.memory = room * (lessonCost + 3*size)
	kept := prompt(0, 12)
	b := directory.Batch{Holder: place{server: "a"}.holder(), Seq: 1, Type: directory.Store, Families: part("m"),
		Runs: runs(f.hasher.Hashes(nil, kept))}
	f.Apply(&b)
	e := f.follow(feed)
	f.teach(feed, kept)
	for i := range uint32(1000) {
		feed.Learn("", prompt(i+1, 1))
		if n := len(feed.lessons.young.all) + len(feed.lessons.old.all); n > room {
			t.Fatalf("%d texts, room for %d", n, room)
		}
	}
	f.settle(e, "many texts that nobody needs")
	if len(e.chunks) != 12 {
		t.Errorf("%d chunks", len(e.chunks))
	}
}

// TestLearn_Middle: an engine tells a chunk whose place in its prompt is not known before LMCache tells it.
func TestLearn_Middle(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	feed := f.feed()
	e := f.follow(feed)
	ids := prompt(1, 4)
	feed.Learn(string(f.hasher.Hashes(nil, ids[:size])), ids[size:2*size])
	time.Sleep(50 * time.Millisecond) // there is nothing to be heard of it
	f.settle(e, "a chunk without those before it")
	f.store(place{server: "a", model: "m"}, ids)
	f.Applied()
	f.settle(e, "all of the prompt")
}
