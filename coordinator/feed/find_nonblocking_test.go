package feed

import (
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/registry"
)

// Snapshots, large pins and a slow disk hold the locks of the directory and of the prefix store for long. The test
// stops the writer in a callback that runs under each lock, and a query must still succeed.
func TestFind_DoesNotWaitForTheWriter(t *testing.T) {
	for name, install := range map[string]func(f *fleet, stall func()){
		"directory": func(f *fleet, stall func()) {
			f.Level = func() int { // The first batch of a server asks for the level under the lock.
				stall()
				return registry.NewestLevel
			}
		},
		"prefix store": func(f *fleet, stall func()) { f.Prefixes().Watch(stall) },
	} {
		t.Run(name, func(t *testing.T) {
			f := newFleet(t, size)
			feed := f.feed()
			f.register("a", "b")
			query := &routers.Query{Tokens: prompt(1, 3), Model: "m"}
			f.store(location{server: "a", model: "m"}, query.Tokens)
			feed.Find(query, nil) // The first query after a change of the fleet rebuilds the caches.

			stalled, resume := make(chan struct{}), make(chan struct{})
			install(f, sync.OnceFunc(func() {
				close(stalled)
				<-resume
			}))
			var running sync.WaitGroup
			defer running.Wait()
			defer close(resume)
			running.Go(func() { f.store(location{server: "b", model: "m"}, prompt(2, 3)) })
			<-stalled

			found := make(chan []routers.PrefixMatch, 1)
			running.Go(func() { found <- feed.Find(query, nil) })
			select {
			case got := <-found:
				want := []routers.PrefixMatch{matchOn("a", prefixChunks{cpu: 3, disk: 3})}
				if !slices.Equal(got, want) {
					t.Errorf("got %+v, want %+v", got, want)
				}
			case <-time.After(testTimeout):
				t.Error("the query waits for the writer")
			}
		})
	}
}
