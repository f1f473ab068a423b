package executor

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// A restarted worker gets new and queued commands immediately, even if its old process still hangs on a request.
func TestDo_RestartedWorkerHasANewQueue(t *testing.T) {
	for _, sameAddress := range []bool{false, true} {
		for _, queued := range []bool{false, true} {
			t.Run(fmt.Sprintf("same address %t, queued %t", sameAddress, queued), func(t *testing.T) {
				f := newFixture(t, Options{Deadline: time.Hour})
				hung := false
				w := f.startEngine("i", func(m lmcache.Message) []byte {
					if !hung {
						hung = true
						return nil
					}
					return replyTokens(2)(m)
				})[0]
				next := w
				if !sameAddress {
					next = startWorker(t, 0, replyTokens(2))
				}
				go f.exec.Do(t.Context(), clearOf("i")) // It ends with the test.
				<-w.arrived

				c := clearOf("i")
				if queued {
					c = f.detach(c)
				}
				f.registerAt("i", "127.0.0.1", next.port)
				f.wantDone(c, 2)
			})
		}
	}
}

// A worker has at most one request in flight.
func TestDo_OneRequestInFlightPerWorker(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		release := make(chan struct{})
		w := f.startEngine("i", replyAfter(release, 5))[0]
		var wg sync.WaitGroup
		for range 3 {
			wg.Go(func() { f.wantDone(clearOf("i"), 5) })
		}
		for i := range 3 {
			synctest.Wait()
			w.wantRequests(t, i+1)
			release <- struct{}{}
		}
		wg.Wait()
	})
}

// A command that is still queued at its deadline fails without being sent.
func TestDo_DeadlineWhileQueued(t *testing.T) {
	f := newFixture(t, Options{Deadline: time.Minute})
	release := make(chan struct{})
	w := f.startEngine("i", replyAfter(release, 1))[0]
	first := f.start(clearOf("i"))
	<-w.arrived

	c := clearWithID("queued")
	c.Deadline = 50 * time.Millisecond
	if ev, err := f.do(c); !errors.Is(err, lifecycle.ErrBusy) || ev.State != registry.EventFailed {
		t.Errorf("got state %q and error %v, want failed and ErrBusy", ev.State, err)
	}
	f.wantFailure(c, registry.EventFailed, CauseUnsent, "")
	close(release)
	wantError(t, <-first, nil)
	w.wantRequests(t, 1)
}

// A queued command follows its worker to a new address, but fails if the set of ranks changes.
func TestDo_WorkersChangeWhileQueued(t *testing.T) {
	for name, rank := range map[string]int64{"new address": 0, "new rank": 1} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, Options{})
			release := make(chan struct{})
			old, added := f.startEngine("i", replyAfter(release, 1))[0], startWorker(t, 0, replyTokens(2))
			first := f.start(clearOf("i"))
			<-old.arrived
			queued := f.detach(clearOf("i"))
			f.register("i", rank, added.port, "")
			close(release)
			<-first // It fails if it notices the restart before the response arrives.

			if rank == 0 {
				f.wantDone(queued, 2)
				added.wantRequests(t, 1)
			} else {
				ev, err := f.do(queued)
				if err == nil || ev.State != registry.EventFailed || !strings.Contains(ev.Detail, "changed while") {
					t.Errorf("got %+v, %v, want a failure because the workers changed", ev, err)
				}
				added.wantRequests(t, 0)
			}
			old.wantRequests(t, 1)
		})
	}
}
