package liveness

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// quietAfter is when a server has missed two heartbeats of LMCache, which come every 5 s.
const quietAfter = 11 * time.Second

// lookEvery is how often the leader looks who is registered if nobody is to expire: LMCache's time between checks.
const lookEvery = 10 * time.Second

// maxLeases bounds the leader's notes between two checks, however often servers register again.
const maxLeases = 2 * directory.MaxServers

// LeaderTask expires servers that are silent.
func (t *Tracker) LeaderTask() cluster.LeaderTask {
	return cluster.LeaderTask{Name: "liveness", Run: t.lead}
}

func (t *Tracker) lead(ctx context.Context, _ uint64) error {
	t.mu.Lock()
	t.last, t.spoke = map[uint64]int{}, nil // from an earlier term
	t.mu.Unlock()
	if !t.expireRestored(ctx) {
		return nil
	}
	for t.opts.CheckInterval <= 0 { // people and routers are still told who is silent
		if t.silent(); !backoff.For(ctx, lookEvery) {
			return nil
		}
	}
	for {
		err := t.expire(ctx)
		if errors.Is(err, cluster.ErrStopped) || ctx.Err() != nil {
			return nil
		}
		t.Checks.Done(time.Now(), err)
		if err != nil {
			t.opts.Logger.Warn("cannot expire MP servers whose heartbeats timed out; will retry", "error", err)
		}
		if !backoff.For(ctx, t.opts.CheckInterval) {
			return nil
		}
	}
}

// expireRestored removes the registrations that were restored below format level 4, where the state
// cannot record that they are unverified. It retries until it succeeds, and returns false if ctx ends.
// The leader's tasks restart after a restore, so one call per start is enough.
func (t *Tracker) expireRestored(ctx context.Context) bool {
	for {
		registrationIDs := t.opts.Directory.RestoredBelowLevel4()
		if len(registrationIDs) == 0 {
			return true
		}
		entry := coordinator.EncodeExpire(registrationIDs, nil, registry.Micros(time.Now().UnixMicro()))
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
		if !backoff.For(ctx, reportEvery) {
			return false
		}
	}
}

// expire proposes to remove the servers that have timed out.
func (t *Tracker) expire(ctx context.Context) error {
	now := registry.Micros(time.Now().UnixMicro())
	servers, speakers := t.silent()
	if len(servers) == 0 && len(speakers) == 0 && !t.opts.Directory.Forgotten(now) {
		return nil
	}
	leases := make([]uint64, len(servers)) // no more than fit: directory.MaxServers
	for i, s := range servers {
		leases[i] = s.Lease
	}
	if _, err := t.opts.Log.Propose(ctx, coordinator.EncodeExpire(leases, speakers, now)); err != nil {
		return err
	}
	for _, s := range servers {
		t.opts.Logger.Warn("MP server expired: no heartbeat or cache event within the timeout",
			"instance", s.ID, "ip", s.IP, "timeout", t.opts.Timeout)
	}
	for _, s := range speakers {
		t.opts.Logger.Warn("unregistered MP server stopped sending cache events; excluding its L1 chunks from lookups",
			"instance", s.Instance, "timeout", t.opts.Timeout)
	}
	return nil
}

// silent returns the servers that were not heard from within the timeout, neither by heartbeats nor by events,
// and those that report events without being registered. For one that is judged for the first time, the
// timeout begins now.
func (t *Tracker) silent() (servers []directory.Server, speakers []directory.Speaker) {
	registered, speaking := t.opts.Directory.State().Servers, t.opts.Directory.Speakers()
	t.mu.Lock()
	defer t.mu.Unlock()
	last, spoke, events := map[uint64]int{}, map[directory.Speaker]int{}, map[string]int{}
	for _, s := range speaking {
		spoke[s] = since(t.spoke, s, t.seconds)
		events[s.Instance] = spoke[s]
	}
	for _, s := range registered {
		last[s.Lease] = since(t.last, s.Lease, t.seconds)
		if t.tooOld(max(last[s.Lease], events[s.ID])) {
			servers = append(servers, s)
		}
		delete(events, s.ID)
	}
	for _, s := range speaking {
		if at, stranger := events[s.Instance]; stranger && t.tooOld(at) && len(speakers) < coordinator.MaxSilent {
			speakers = append(speakers, s)
		}
	}
	t.last, t.spoke = last, spoke
	return servers, speakers
}

func since[K comparable](known map[K]int, k K, now int) int {
	if at, ok := known[k]; ok {
		return at
	}
	return now
}

// tooOld reports whether a sign of life is older than the timeout. One second more, because
// that is how old a report may be.
func (t *Tracker) tooOld(heard int) bool {
	return time.Duration(t.seconds-heard-1)*reportEvery > t.opts.Timeout
}

// hear notes the leases in a report, and returns those of the servers that have missed heartbeats.
func (t *Tracker) hear(report []byte) (quiet []byte, err error) {
	if len(report)%leaseBytes != 0 {
		return nil, fmt.Errorf("invalid liveness report: %d bytes is not a multiple of %d", len(report), leaseBytes)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for ; len(report) > 0; report = report[leaseBytes:] {
		of := binary.LittleEndian.Uint64(report)
		if _, judged := t.last[of]; judged || len(t.last) < maxLeases {
			t.last[of] = t.seconds
		}
	}
	for of, heard := range t.last {
		if time.Duration(t.seconds-heard)*reportEvery > quietAfter {
			quiet = binary.LittleEndian.AppendUint64(quiet, of)
		}
	}
	return quiet, nil
}

// silences answers with leases, each with the seconds since it was heard.
func (t *Tracker) silences([]byte) (b []byte, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for of, heard := range t.last {
		b = binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint64(b, of), uint32(t.seconds-heard))
	}
	return b, nil
}
