package feed

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/memlog"
)

func TestFollow_PublishesNothingForUnverifiedServer(t *testing.T) {
	f := newFleet(t, size)
	f.register("a", "b")
	f.store(place{server: "a", model: "m"}, prompt(1, 1))
	f.store(place{server: "b", model: "m"}, prompt(1, 1))
	subscriber := f.follow(f.feed())
	awaitServers := func(want ...string) {
		t.Helper()
		memlog.Eventually(t, fmt.Sprintf("the chunk is published for exactly %v", want), func() bool {
			var got []string
			for _, chunk := range subscriber.without(func(string) bool { return false }) {
				for _, c := range chunk.Copies {
					got = append(got, c.Server)
				}
			}
			return slices.Equal(got, want)
		})
	}
	awaitServers("a", "b")
	f.Doubt()
	f.Applied()
	awaitServers()
	f.register("b")
	f.Applied()
	awaitServers("b")
}
