package feed

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/internal/routers"
)

func suffixOf(update int) string { return fmt.Sprintf("~kv%016x", update) }

// afterUpdate returns the L1 of a server, for the weights of an update.
func afterUpdate(server string, update int) location {
	return location{server: server, model: "m", tags: map[string]string{"revision": suffixOf(update)}}
}

// probe records that a server has one engine, with the weights of an update.
func (f *fleet) probe(server string, update int) {
	engine := attached.Engine{Model: "m", Suffix: suffixOf(update), World: 1}
	f.Attached().Set(server, []attached.Engine{engine}, f.Attached().Activity(server))
}

func TestFind_UsesTheWeightsThatEnginesRunAfterManyUpdates(t *testing.T) {
	const chunkSize, updates = 4, 100
	f := newFleet(t, chunkSize)
	f.register("a", "b")
	f.Attached().Track("a")
	f.Attached().Track("b")
	long, fresh := prompt(1, 4), prompt(2, 1)
	f.store(location{server: "a", model: "m"}, long)
	for update := range updates {
		f.store(afterUpdate("a", update), long)
	}
	f.store(afterUpdate("b", 0), long)
	f.store(afterUpdate("a", updates), long[:chunkSize])
	f.store(afterUpdate("a", updates), fresh)
	feed := f.feed()
	wantTokens := func(when string, ids []uint32, want string) {
		t.Helper()
		got := map[string]int{}
		for _, match := range feed.Find(&routers.Query{Model: "m", Tokens: ids}, nil) {
			got[match.Server] = match.Disk
		}
		if fmt.Sprint(got) != want {
			t.Errorf("%s: got %v, want %s", when, got, want)
		}
	}

	wantTokens("before a probe", fresh, "map[a:4]")
	f.Attached().Set("a", nil, f.Attached().Activity("a"))
	wantTokens("after a failed probe", fresh, "map[a:4]")
	f.probe("a", updates)
	f.probe("b", 0)
	wantTokens("during a rollout", long, "map[a:4 b:16]")
	f.probe("b", updates)
	wantTokens("after it", long, "map[a:4]")
	f.probe("a", 7)
	wantTokens("after a rollback", long, "map[a:16]")
}

func TestFollow_PublishesOneChunkForAllSuffixesThatServersRun(t *testing.T) {
	const chunkSize = 4
	f := newFleet(t, chunkSize)
	f.register("a", "b")
	ids := prompt(1, 1)
	for _, server := range []string{"a", "b"} {
		f.Attached().Track(server)
		f.store(afterUpdate(server, 1), ids)
		f.probe(server, 1)
	}
	s := f.subscribe(f.feed().FollowPlacements)
	wantServers := func(when string, want ...string) {
		t.Helper()
		var got []string
		for deadline := time.Now().Add(testTimeout); time.Now().Before(deadline); time.Sleep(time.Millisecond) {
			got = nil
			published := s.snapshot()
			for _, chunk := range published {
				for _, c := range chunk.Copies {
					got = append(got, c.Server)
				}
			}
			if len(published) == 1 && slices.Equal(got, want) {
				return
			}
		}
		t.Fatalf("%s: got copies on %q, want one chunk on %q", when, got, want)
	}

	wantServers("at first", "a", "b")
	f.probe("a", 2)
	wantServers("after an update", "b")
	f.store(afterUpdate("a", 2), ids)
	f.NotifyWatcher()
	wantServers("after the prompt was computed again", "a", "b")
	f.delete(afterUpdate("a", 1), ids)
	f.delete(afterUpdate("b", 1), ids)
	f.NotifyWatcher()
	wantServers("after the old chunks were evicted", "a")
}
