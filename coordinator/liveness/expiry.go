package liveness

import (
	"context"
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/vanished"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
	"github.com/kvctrl/kvctrl/registry"
)

// trackOnlyInterval replaces Options.CheckInterval if servers never expire. It is LMCache's default check interval.
const trackOnlyInterval = 10 * time.Second

// LeaderTask returns the task that expires servers that have timed out.
func (t *Tracker) LeaderTask() cluster.LeaderTask {
	return cluster.LeaderTask{Name: "liveness", Run: t.runOnLeader}
}

// runOnLeader checks the servers periodically until ctx ends.
func (t *Tracker) runOnLeader(ctx context.Context, _ uint64) error {
	t.lastSeen.reset()
	defer t.lastSeen.reset() // In a later term, requests can read the table before this task has started.
	if !t.expireRestored(ctx) {
		return nil
	}
	var clearing panics.Group
	ctx = clearing.Attach(ctx)
	defer clearing.Stop()
	clearing.Go(func() { t.clearReplaced(ctx) })
	if t.opts.CheckInterval <= 0 {
		t.trackWithoutExpiry(ctx)
		return nil
	}
	for {
		err := t.expireTimedOut(ctx)
		if errors.Is(err, cluster.ErrStopped) || ctx.Err() != nil {
			return nil
		}
		t.Checks.Done(time.Now(), err)
		if err != nil {
			t.opts.Logger.Warn("cannot expire MP servers whose heartbeats timed out; will retry", "error", err)
		}
		if !backoff.Sleep(ctx, t.opts.CheckInterval) {
			return nil
		}
	}
}

// trackWithoutExpiry keeps the last-seen table in sync with the registrations until ctx ends, so that operators and
// routers still learn which servers are suspect.
func (t *Tracker) trackWithoutExpiry(ctx context.Context) {
	for {
		t.checkTimeouts(t.opts.Timeout)
		if !backoff.Sleep(ctx, trackOnlyInterval) {
			return
		}
	}
}

// checkTimeouts calls lastSeenTable.check with the current contents of the directory.
func (t *Tracker) checkTimeouts(timeout time.Duration) (timedOut []directory.Server, stalled []directory.Reporter) {
	return t.lastSeen.check(t.directory.State().Servers, t.directory.ActiveReporters(), timeout)
}

// expireRestored removes the registrations that were restored below format level 4, where the state cannot record
// that they are unverified. It retries until it succeeds, and returns false if ctx ends. The leader's tasks restart
// after a restore, so one call per start is enough.
func (t *Tracker) expireRestored(ctx context.Context) bool {
	for {
		registrationIDs := t.directory.RestoredBelowLevel4()
		if len(registrationIDs) == 0 {
			return true
		}
		entry := mpfsm.EncodeExpire(registrationIDs, nil, t.now())
		_, err := t.opts.Log.Propose(ctx, entry)
		if err == nil {
			t.opts.Logger.Info("removed the MP server registrations restored from a backup; running servers will "+
				"register again",
				"servers", len(registrationIDs))
			return true
		}
		if ctx.Err() == nil {
			t.opts.Logger.Warn("cannot remove the MP server registrations restored from a backup; will retry",
				"error", err)
		}
		if !backoff.Sleep(ctx, reportInterval) {
			return false
		}
	}
}

// expireTimedOut proposes the log entries that remove the servers that have timed out. These entries also make the
// directory delete the data of servers that have been absent for long enough.
func (t *Tracker) expireTimedOut(ctx context.Context) error {
	expiredServers, stalledStreams := t.findExpired(ctx)
	now := t.now()
	if len(expiredServers) == 0 && len(stalledStreams) == 0 && !t.directory.HasExpiredStreams(now) {
		return nil
	}
	lost, expected := t.splitExpired(expiredServers, now) // at most directory.MaxServers, which fit into one entry
	if len(lost) > 0 {
		entry := mpfsm.EncodeVanished(vanished.Change{Add: lost, At: now})
		if _, err := t.opts.Log.Propose(ctx, entry); err != nil {
			return err
		}
	}
	if len(lost) == 0 || len(expected) > 0 || len(stalledStreams) > 0 {
		if _, err := t.opts.Log.Propose(ctx, mpfsm.EncodeExpire(expected, stalledStreams, now)); err != nil {
			return err
		}
	}
	for _, server := range expiredServers {
		t.opts.Logger.Warn("MP server expired: no heartbeat or cache event within the timeout",
			"instance", server.ID, "ip", server.IP, "timeout", t.opts.Timeout)
	}
	for _, stream := range stalledStreams {
		process := directory.ServerProcess{ID: stream.Instance, Incarnation: stream.Incarnation}
		if state, _ := t.opts.Directory.ProcessState(process); state == directory.ProcessEnded {
			continue // It has reported its last writes to L2 after its deregistration.
		}
		t.opts.Logger.Warn("unregistered MP server stopped sending cache events; excluding its L1 chunks from lookups",
			"instance", stream.Instance, "timeout", t.opts.Timeout)
	}
	return nil
}

// now returns the cluster time.
func (t *Tracker) now() registry.Micros {
	return registry.Micros(t.opts.Clock.Now().UnixMicro())
}
