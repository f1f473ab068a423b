package executor

import (
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/lmcache"
)

// pauseTimeout is how long a leader that shuts down waits for its commands.
const pauseTimeout = 3 * time.Second

// startEngineTaking starts an engine that takes the given time for each command.
func (f *fixture) startEngineTaking(instance string, d time.Duration) *worker {
	return f.startEngine(instance, func(m lmcache.Message) []byte {
		select {
		case <-time.After(d):
		case <-f.t.Context().Done():
		}
		return replyTokens(4)(m)
	})[0]
}

// pause begins to prepare a change of leader. await returns how long that has taken.
func (f *fixture) pause() (await func() (took time.Duration, resume func())) {
	var pausing sync.WaitGroup
	var took time.Duration
	var resume func()
	pausing.Go(func() {
		began := time.Now()
		resume = cluster.PauseTasks(f.t.Context(), f.exec.LeaderTasks(), pauseTimeout)
		took = time.Since(began)
	})
	time.Sleep(time.Millisecond)
	return func() (time.Duration, func()) {
		pausing.Wait()
		return took, resume
	}
}

func (f *fixture) wantDoneWithin(c Command, limit time.Duration) {
	f.t.Helper()
	began := time.Now()
	if _, err := f.do(c); err != nil || time.Since(began) > limit {
		f.t.Errorf("%s ended with %v after %s, want success within %s", c.Kind, err, time.Since(began), limit)
	}
}

func TestPause_FinishesOpenCommandsAndHoldsNewOnes(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		w := f.startEngineTaking("a", time.Second)
		f.detach(pinOf("a", 4))
		_, resume := f.pause()()
		wantNoOpenOperations(t, f.log.Registry())

		held := f.start(pinOf("a", 4))
		time.Sleep(time.Second)
		w.wantRequests(t, 1)
		resume()
		wantError(t, <-held, nil)
	})
}

func TestPause_SlowEngineDelaysNoOther(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		const quick = 50 * time.Millisecond
		slow := f.startEngineTaking("slow", 20*time.Second)
		f.startEngineTaking("a", quick)
		f.wantDoneWithin(clearOf("a"), 2*quick) // It shows how long a clear takes.
		f.detach(pinOf("slow", 4))
		f.detach(pinOf("a", 4))
		await := f.pause()
		held := f.start(pinOf("slow", 4))
		for end := time.Now().Add(pauseTimeout - 10*quick); time.Now().Before(end); {
			f.wantDoneWithin(pinOf("a", 4), 3*quick)
			f.wantDoneWithin(clearOf("a"), 2*quick)
		}
		took, resume := await()
		if open := f.exec.commands.InFlight(); open != 1 || took > pauseTimeout+longestHold {
			t.Errorf("got %d open commands after %s, want only the slow one after the timeout", open, took)
		}
		f.stepDown()
		resume()
		wantError(t, <-held, lifecycle.ErrNotLeading)
		slow.wantRequests(t, 1)
	})
}

// A command that might not finish in time waits for the next leader, instead of being interrupted.
func TestPause_HoldsCommandsThatMayBeSlow(t *testing.T) {
	for name, isKnown := range map[string]bool{"known to be slow": true, "unknown": false} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
				f.startEngineTaking("slow", 20*time.Second)
				f.startEngineTaking("a", 2500*time.Millisecond)
				if isKnown {
					f.wantDoneWithin(clearOf("a"), pauseTimeout)
				}
				f.detach(pinOf("slow", 4))
				await := f.pause()
				time.Sleep(time.Second)
				held := f.start(clearOf("a"))
				_, resume := await()
				f.stepDown()
				resume()
				wantError(t, <-held, lifecycle.ErrNotLeading)
			})
		})
	}
}

// Commands that all outlast a hold, as with slow disks, must neither be interrupted nor use up the timeout.
func TestPause_EndsAmidSlowStreams(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		var clients sync.WaitGroup
		for i, name := range []string{"a", "b", "c"} {
			f.startEngineTaking(name, time.Duration(230+70*i)*time.Millisecond)
			clients.Go(func() {
				var err error
				for err == nil {
					_, err = f.do(pinOf(name, 4))
				}
				wantError(t, err, lifecycle.ErrNotLeading)
			})
		}
		time.Sleep(time.Second)
		took, resume := f.pause()()
		wantNoOpenOperations(t, f.log.Registry())
		if took > pauseTimeout/2 {
			t.Errorf("the pause took %s, want at most %s", took, pauseTimeout/2)
		}
		f.stepDown()
		resume()
		clients.Wait()
	})
}
