package agent

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestWatchdog_StaysPausedUntilTheOuterRequestEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w watchdog
		w.begin(func() {})
		defer w.end()
		resume := w.pause()
		w.pause()()
		<-time.After(2 * gracePeriod)
		if w.isBlocked.Load() {
			t.Error("a slow request counts as a hanging disk")
		}
		resume()
		<-time.After(2 * gracePeriod)
		if !w.isBlocked.Load() {
			t.Error("a scan without progress does not count as hanging")
		}
	})
}
