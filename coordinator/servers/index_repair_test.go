package servers

import (
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// This file tests jobs whose target loses the store events of the chunks that it has loaded.

// loseReportsAtFirstPrefetch makes server 1 lose its reports for a duration, beginning with its first prefetch.
func (f *jobFleet) loseReportsAtFirstPrefetch(outage time.Duration) {
	var once sync.Once
	f.setIntercept(func(server string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
		if prefetch == nil || server != serverID(1) {
			return nil, nil
		}
		once.Do(func() {
			f.sim.Server(1).LoseReports(true)
			time.AfterFunc(outage, func() { f.sim.Server(1).LoseReports(false) })
		})
		return nil, nil
	})
}

func TestJob_WritesNoIndexRepairBelowLevel4(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.setLevel(registry.Level3)
		f.onServer(0).store(onePrompt(1))
		f.loseReportsAtFirstPrefetch(1500 * time.Millisecond)
		f.Await(f.drain(0))
		if keys := f.dir.Chunks().L1Keys(serverID(1)); keys != 0 {
			t.Errorf("the directory lists %d keys in the target's L1, want 0", keys)
		}
	})
}
