package executor

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

func TestCheckCaches(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		healthy := replyWith(&lmcache.HealthWorkerRetMsg{})
		broken := replyWith(&lmcache.ErrorMsg{Error: "Worker error: "})
		idle, busy := f.startEngine("idle", healthy)[0], f.startEngine("busy", healthy)[0]
		f.admit("busy", 0, cpu, 4)
		f.startEngine("broken", broken)
		f.startEngine("MLA", healthy, broken)
		f.startEngine("silent", noReply)
		f.startEngine("old", replyWith(&lmcache.ErrorMsg{Error: "Worker error: Invalid value 'HealthWorkerMsg'"}))
		started := time.Now().Add(30 * time.Second)
		f.startEngine("slow start", func(m lmcache.Message) []byte {
			if time.Now().Before(started) {
				return broken(m)
			}
			return healthy(m)
		})
		wantFailed := func(instance string) {
			for _, w := range f.log.Registry().Workers("") {
				if want := w.Instance == instance; w.CacheFailed != want {
					t.Errorf("%s: got CacheFailed = %t, want %t", w.Instance, w.CacheFailed, want)
				}
			}
		}

		ctx, stepDown := context.WithCancel(t.Context())
		time.AfterFunc(time.Minute, func() {
			wantFailed("broken")
			stepDown()
		})
		wantError(t, f.exec.checkCaches(ctx, 1), nil)
		wantFailed("")
		idle.wantRequests(t, 1)
		busy.wantRequests(t, 0)
	})
}

func TestCheckCaches_KeepsTheReasonUntilTheCacheResumes(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		const reason = "LMCache has paused its cache, because its remote store is down"
		resumed := time.Now().Add(65 * time.Second)
		f.startEngine("a", func(m lmcache.Message) []byte {
			if time.Now().Before(resumed) {
				return replyWith(&lmcache.ErrorMsg{Error: "Worker error: " + reason})(m)
			}
			return replyWith(&lmcache.HealthWorkerRetMsg{})(m)
		})
		wantReason := func(want string) {
			w := f.log.Registry().Workers("a")[0]
			if got := f.log.Registry().CacheFailures()[w.WorkerRef]; got != want || w.CacheFailed != (want != "") {
				t.Errorf("got the reason %q and CacheFailed = %t, want %q", got, w.CacheFailed, want)
			}
		}

		ctx, stepDown := context.WithCancel(t.Context())
		time.AfterFunc(55*time.Second, func() { wantReason(reason) })
		time.AfterFunc(75*time.Second, func() {
			wantReason("")
			stepDown()
		})
		wantError(t, f.exec.checkCaches(ctx, 1), nil)
	})
}

// startCachingEngine starts an engine that has stored chunks, and whose plugin reports a pause.
func (f *fixture) startCachingEngine(instance string, reply replyFunc) *worker {
	w := f.startEngine(instance, reply)[0]
	f.commitBatch(2, func(b *fsm.Batch) {
		b.Register(registry.Registration{WorkerRef: workerRef(instance, 0), IP: "127.0.0.1", Port: w.port, At: 2,
			Plugin: true, ReleasesPins: true, PluginProtocol: pluginwire.OldestSupported})
	})
	f.admit(instance, 0, cpu, 4)
	return w
}

func TestCheckCaches_FindsALaterPauseAndItsEnd(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		const paused, resumed = time.Minute, 5 * time.Minute
		healthy := replyWith(&lmcache.HealthWorkerRetMsg{})
		began := time.Now()
		duringOutage := func(reply replyFunc) replyFunc {
			return func(m lmcache.Message) []byte {
				if at := time.Since(began); at >= paused && at < resumed {
					return reply(m)
				}
				return healthy(m)
			}
		}
		f.startCachingEngine("paused", duringOutage(replyWith(&lmcache.ErrorMsg{Error: pluginwire.PhraseCachePaused})))
		f.startCachingEngine("other error", duringOutage(replyWith(&lmcache.ErrorMsg{Error: "Worker error: "})))
		f.startCachingEngine("slow", duringOutage(noReply))
		working := f.startCachingEngine("working", healthy)
		older := f.startEngine("older", healthy)[0]
		f.commitBatch(2, func(b *fsm.Batch) {
			b.Register(registry.Registration{WorkerRef: workerRef("older", 0), IP: "127.0.0.1", Port: older.port, At: 2,
				Plugin: true, ReleasesPins: true, PluginProtocol: pluginwire.OldestSupported - 1})
		})
		entries := f.log.Len()
		wantFailed := func(want ...registry.WorkerRef) {
			if got := slices.Collect(maps.Keys(f.log.Registry().CacheFailures())); !slices.Equal(got, want) {
				t.Errorf("after %s: got failures of %v, want %v", time.Since(began), got, want)
			}
		}

		ctx, stepDown := context.WithCancel(t.Context())
		time.AfterFunc(paused+cacheRecheckInterval, func() { wantFailed(workerRef("paused", 0)) })
		time.AfterFunc(resumed+cacheCheckInterval+cacheCheckTimeout, func() {
			wantFailed()
			stepDown()
		})
		wantError(t, f.exec.checkCaches(ctx, 1), nil)
		working.wantRequests(t, 3)
		older.wantRequests(t, 1)
		if got := f.log.Len(); got != entries {
			t.Errorf("got %d log entries, want %d", got, entries)
		}
	})
}

func TestCheckCaches_EnginesTakeTurns(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		const engines = 2*maxCacheChecks + 1
		for i := range engines {
			f.startCachingEngine(fmt.Sprint(i), replyWith(&lmcache.ErrorMsg{Error: pluginwire.PhraseCachePaused}))
		}
		var states map[process]cacheState
		// After the first round, half of the checks are for the engines that have been found paused.
		for _, want := range []int{maxCacheChecks, 3 * maxCacheChecks / 2, 2 * maxCacheChecks, engines} {
			time.Sleep(cacheCheckInterval)
			states = f.exec.checkDueCaches(t.Context(), states)
			if got := len(f.log.Registry().CacheFailures()); got != want {
				t.Errorf("got %d paused engines, want %d", got, want)
			}
		}
	})
}

func TestCheckCaches_NeitherGroupStarvesTheOther(t *testing.T) {
	const many = 10 * maxCacheChecks
	for _, tt := range []struct{ doubtful, working, wantDoubtful, wantWorking int }{
		{doubtful: 1, working: many, wantDoubtful: 1, wantWorking: maxCacheChecks - 1},
		{doubtful: many, working: 1, wantDoubtful: maxCacheChecks - 1, wantWorking: 1},
		{doubtful: many, working: many, wantDoubtful: maxCacheChecks / 2, wantWorking: maxCacheChecks / 2},
	} {
		doubtful := slices.Repeat([]registry.WorkerInfo{{CacheFailed: true}}, tt.doubtful)
		working := make([]registry.WorkerInfo, tt.working)
		chosen := map[bool]int{} // by CacheFailed
		for _, w := range chooseCacheChecks(doubtful, working, nil) {
			chosen[w.CacheFailed]++
		}
		if chosen[true] != tt.wantDoubtful || chosen[false] != tt.wantWorking {
			t.Errorf("%+v: got %d doubtful and %d working", tt, chosen[true], chosen[false])
		}
	}
}
