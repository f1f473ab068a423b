package agent

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file decides when a disk needs a scan ahead of its schedule.

const (
	// directoryCheckInterval is how often the agent looks whether a directory has been replaced or emptied.
	directoryCheckInterval = 3 * time.Second
	// indexCheckInterval is how often the agents of a pool, taken together, ask whether its index is incomplete.
	indexCheckInterval = 15 * time.Second
)

// awaitNextScan returns after a delay, or earlier if a purge, the directory or the index needs a scan. It reports
// whether the directory has changed, in which case earlier failures say nothing about the next scan.
func (s *scanner) awaitNextScan(ctx context.Context, delay time.Duration) (hasChanged bool) {
	deadline := time.Now().Add(delay)
	// The index is checked at growing intervals. They start short, because the cluster learns of a restart or a loss
	// only from the server's next event, which may arrive just after a scan.
	indexInterval := time.Second
	nextIndexCheck := time.Now().Add(indexInterval)
	for time.Now().Before(deadline) {
		wait := min(directoryCheckInterval, time.Until(nextIndexCheck), time.Until(deadline))
		if isNeeded := s.sidecar.Wait(ctx, wait); isNeeded {
			return false
		}
		if s.directoryHasChanged() {
			return true
		}
		if time.Now().Before(nextIndexCheck) {
			continue
		}
		if s.incomplete.fires(s.indexIsOutdated) {
			return false
		}
		agentsOfPool := max(s.sidecar.Target().Servers, 1)
		indexInterval = min(2*indexInterval, indexCheckInterval*time.Duration(agentsOfPool))
		nextIndexCheck = time.Now().Add(backoff.Jitter(indexInterval))
	}
	return false
}

func (s *scanner) directoryHasChanged() bool {
	s.watchdog.begin(s.onBlocked)
	defer s.watchdog.end()
	return s.watch != nil && (s.replaced.fires(s.watch.Replaced) || s.emptied.fires(s.watch.Emptied))
}

func (s *scanner) indexIsOutdated() bool {
	target, err := s.poller.PollTarget()
	return err == nil && s.sidecar.IsOutdated(target)
}

// trigger is one reason for early scans. It backs off, so that a condition that keeps returning cannot keep the disk
// and the replicas busy.
type trigger struct {
	count     int
	notBefore time.Time
}

// fires reports whether the backoff has passed and the condition holds.
func (t *trigger) fires(condition func() bool) bool {
	if time.Now().Before(t.notBefore) || !condition() {
		return false
	}
	if time.Since(t.notBefore) > scanRetry.Max {
		t.count = 0
	}
	t.count++
	t.notBefore = time.Now().Add(scanRetry.Delay(t.count))
	return true
}
