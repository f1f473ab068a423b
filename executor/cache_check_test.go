package executor

import (
	"context"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/lmcache"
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
