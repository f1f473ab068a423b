package feed

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestLearn_PublishesChunksThatWereStoredWithoutTokenIDs(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	feed := f.feed()
	sub := f.subscribe(withTokenIDs(feed))
	ids := prompt(1, 6)
	f.store(location{server: "b", model: "m"}, ids[:size]) // only the first chunk has token IDs
	f.Apply(&directory.Batch{Holder: location{server: "a"}.holder(), Seq: 1, Type: directory.Store,
		Families: singleRankFamily("m"), Runs: singleRankRuns(f.hashes(ids))})
	f.NotifyWatcher()
	f.awaitInSync(sub, "a store without token IDs")
	sub.awaitLen(1)
	f.learnFromEngine(feed, ids)
	f.awaitInSync(sub, "an engine's events")
	sub.awaitLen(6)
}

func TestLearn_AcceptsChunkBeforeItsParent(t *testing.T) {
	f := newFleet(t, size)
	f.register("a")
	feed := f.feed()
	sub := f.subscribe(withTokenIDs(feed))
	ids := prompt(1, 4)
	feed.Learn(string(f.hashes(ids[:size])), ids[size:2*size])
	f.store(location{server: "a", model: "m"}, ids)
	f.NotifyWatcher()
	f.awaitInSync(sub, "a store of the whole prompt")
	sub.awaitLen(4)
}

func TestLearn_RejectsOtherChunkSizes(t *testing.T) {
	ids := prompt(1, 1)
	if got := newFleet(t, size).feed().Learn("", ids[:size-1]); got != "" {
		t.Errorf("partial chunk: got hash %x, want none", got)
	}
	unbound, err := New(Options{Directory: &directory.Directory{}})
	if err != nil {
		t.Fatal(err)
	}
	if got := unbound.Learn("", ids); got != "" {
		t.Errorf("unknown chunk size: got hash %x, want none", got)
	}
}

func TestLearn_StoresNothingWithoutTextMemory(t *testing.T) {
	f := newFleet(t, size)
	feed, err := New(Options{Directory: f.Directory})
	if err != nil {
		t.Fatal(err)
	}
	f.learnFromEngine(feed, prompt(1, 1))
	if _, found := f.Prefixes().Lookup(f.hashes(prompt(1, 1))); found {
		t.Error("got the chunk in the prefix store, want nothing stored")
	}
}
