package executor

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// restart registers a worker's next process, a minute after the last one.
func (w *world) restart(instance string, port int64) {
	w.t.Helper()
	b := fsm.NewBatch(registry.SessionID{1})
	b.Register(registry.Registration{WorkerRef: registry.WorkerRef{Instance: instance}, IP: "127.0.0.1", Port: port,
		At: 60_000_000})
	w.log.Commit(w.t, b.Encode(w.nextBatch(), 60_000_000))
}

// A command goes to the process that has the worker's name now, at once, while the one
// before it hangs on an earlier command. That holds for a command that comes later, and for
// one that waits already.
func TestDo_NextProcessDoesNotWaitForTheLast(t *testing.T) {
	for _, sameAddress := range []bool{false, true} {
		for _, waits := range []bool{false, true} {
			t.Run(fmt.Sprintf("same address %t, waits already %t", sameAddress, waits), func(t *testing.T) {
				w := newWorld(t, Options{Deadline: time.Hour}) // nothing ends by a deadline
				hung := false
				x := w.fleet("i", func(m lmcache.Message) []byte {
					if !hung {
						hung = true
						return nil
					}
					return say(2)(m)
				})[0]
				next := x
				if !sameAddress {
					next = startWorker(t, 0, say(2))
				}
				go w.exec.Do(t.Context(), clearOf("i")) // ends with the world
				<-x.arrived

				c := clearOf("i")
				if waits {
					c.Detach = true
					ev, err := w.exec.Do(within(t, wait), c)
					if err != nil {
						t.Fatal(err)
					}
					c.Detach, c.EventID = false, ev.ID
				}
				w.restart("i", next.port)
				if ev, err := w.exec.Do(within(t, wait), c); err != nil || ev.NumTokens != 2 {
					t.Errorf("%+v, %v", ev, err)
				}
			})
		}
	}
}

// Whoever came earlier goes first, even if it has to wait for another worker. Who gives up keeps nobody waiting.
func TestLines_InOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := workerQueues{byWorker: map[process][]ticket{}}
		a, b := process{addr: "a"}, process{addr: "b"}
		var running sync.WaitGroup
		order := make(chan string, 4)
		start := func(name string, patience time.Duration, workers ...process) {
			running.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), patience)
				defer cancel()
				release, free := s.acquire(ctx, workers, func() bool { return true })
				defer release()
				order <- fmt.Sprint(name, " ", free)
				time.Sleep(time.Minute)
			})
			synctest.Wait()
		}
		start("hung", time.Hour, b)
		start("both", time.Hour, a, b)
		start("impatient", time.Second, b)
		start("last", time.Hour, a)
		running.Wait()
		close(order)
		var got []string
		for name := range order {
			got = append(got, name)
		}
		if want := []string{"hung true", "impatient false", "both true", "last true"}; !slices.Equal(got, want) {
			t.Errorf("%q, want %q", got, want)
		}
		if len(s.byWorker) != 0 {
			t.Errorf("left over: %v", s.byWorker)
		}
	})
}
