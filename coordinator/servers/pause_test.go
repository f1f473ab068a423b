package servers

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// Scripts send prefetches to one server after another while the leader hands over.
func TestPause_InterruptsNoShortCommand(t *testing.T) {
	const scripts, serversEach = 4, 20
	for _, pace := range []time.Duration{400 * time.Millisecond, time.Second} {
		for _, hasHungServer := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, beside a hung server: %t", pace, hasHungServer), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					ids := []string{"hung"}
					for i := range scripts * serversEach {
						ids = append(ids, fmt.Sprint("s", i))
					}
					f := newFleet(t, Eviction{}, ids...)
					for id, server := range f.servers {
						server.respond = func(w http.ResponseWriter, r *http.Request) bool {
							if id == "hung" {
								<-r.Context().Done()
							} else if backoff.Sleep(r.Context(), pace) {
								io.WriteString(w, `{"request_id": "", "chunks": 0, "status": "noop"}`)
							}
							return true
						}
					}
					prefetch := func(id string) error {
						r := Request{EventID: id, Kind: registry.CommandPrefetch, Server: id}
						_, err := f.Prefetch(t.Context(), r)
						return err
					}
					end := f.lead()
					var clients sync.WaitGroup
					if hasHungServer {
						clients.Go(func() { _ = prefetch("hung") })
					}
					for i := range scripts {
						clients.Go(func() {
							var err error
							for n := i * serversEach; err == nil; n++ {
								err = prefetch(fmt.Sprint("s", n))
							}
							if !errors.Is(err, lifecycle.ErrNotLeading) {
								t.Errorf("got %v, want a command that is left to the next leader", err)
							}
						})
						time.Sleep(pace / scripts)
					}
					resume := cluster.PauseTasks(t.Context(), f.LeaderTasks(), 3*time.Second)
					end()
					resume()
					clients.Wait()
				})
			})
		}
	}
}
