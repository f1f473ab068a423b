package feed

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

func TestFollow_PublishesNothingForUnverifiedServer(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	f.store(location{server: "a", model: "m"}, prompt(1, 1))
	f.store(location{server: "b", model: "m"}, prompt(1, 1))
	sub := f.subscribe(withTokenIDs(f.feed()))
	awaitServers := func(want ...string) {
		t.Helper()
		memlog.Eventually(t, fmt.Sprintf("the chunk is published for exactly %v", want), func() bool {
			var got []string
			for _, chunk := range sub.snapshot() {
				for _, c := range chunk.Copies {
					got = append(got, c.Server)
				}
			}
			return slices.Equal(got, want)
		})
	}
	awaitServers("a", "b")
	f.MarkRestored(registry.NewestLevel)
	f.NotifyWatcher()
	awaitServers()
	f.register("b")
	f.NotifyWatcher()
	awaitServers("b")
}
