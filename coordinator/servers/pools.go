package servers

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// removePlacements removes holder's copies of keys from the directory, with one log entry per mpfsm.MaxLost
// keys. It is for copies that were deleted on a server but whose deletion no cache event will report. It sends
// nothing to any server.
func (c *Commander) removePlacements(ctx context.Context, holder chunks.Holder, keys []chunks.Key) error {
	for batch := range slices.Chunk(keys, mpfsm.MaxLost) {
		if err := c.propose(ctx, mpfsm.EncodeLost(holder, batch)); err != nil {
			return fmt.Errorf("cannot remove deleted keys from the directory: %w", err)
		}
	}
	return nil
}

// poolRepairDelay returns the time from a delete to the repair of the shared pools. It is one hour, and
// proportionally less if quotas are checked more often than every 5 s.
func poolRepairDelay(evictionInterval time.Duration) time.Duration {
	const passesPerRepair = 720
	if evictionInterval > 0 && evictionInterval < time.Hour/passesPerRepair {
		return passesPerRepair * evictionInterval
	}
	return time.Hour
}

// scheduleSharedPoolRepairs is the leader task that calls markSharedPoolsIncomplete once poolRepairDelay has passed
// since a delete or an eviction. The pools are then listed and their index is corrected. It runs until ctx ends.
//
// Several servers can have stored the same chunk, but only the last one is asked to delete it. The others
// still consider it stored, and some adapters (s3) report nothing when they store it again. Only a listing
// reveals such a chunk.
func (c *Commander) scheduleSharedPoolRepairs(ctx context.Context, _ uint64) error {
	delay := poolRepairDelay(c.opts.Eviction.Interval)
	var oldestPending time.Time                // oldest delete that no repair has covered; zero if there is none
	newestSeen := c.opts.Now().Add(-2 * delay) // The previous leader has handled older deletes.
	for backoff.Sleep(ctx, delay/60) {
		for _, kind := range []registry.CommandKind{registry.CommandEvict, registry.CommandDelete} {
			started, found := newestOperation(c.opts.Registry(), kind)
			if !found || !started.After(newestSeen) {
				continue
			}
			newestSeen = started
			if oldestPending.IsZero() {
				oldestPending = started
			}
		}
		if oldestPending.IsZero() || c.opts.Now().Sub(oldestPending) < delay {
			continue
		}
		if err := c.markSharedPoolsIncomplete(ctx); err != nil {
			continue // Retry on the next tick.
		}
		if oldestPending.Equal(newestSeen) {
			oldestPending = time.Time{}
		} else {
			oldestPending = newestSeen
		}
	}
	return nil
}

// newestOperation returns the creation time of the newest operation of a kind.
func newestOperation(reg *registry.Registry, kind registry.CommandKind) (created time.Time, found bool) {
	operations := reg.Events(registry.EventFilter{Kind: kind}, 1)
	if len(operations) == 0 {
		return time.Time{}, false
	}
	return time.UnixMicro(int64(operations[0].Created)), true
}

// markSharedPoolsIncomplete marks the index of shared L2 pools as incomplete, which makes coordinator/repair list and
// repair them. It skips pools that fewer than two servers mount, and those with a native backend.
func (c *Commander) markSharedPoolsIncomplete(ctx context.Context) error {
	for backend, servers := range c.opts.Directory.Members().Mounts {
		if l2type.Of(backend).Reports == l2type.ReportsOwnKeys || len(servers) < 2 {
			continue
		}
		if err := c.propose(ctx, mpfsm.EncodeLost(directory.Pool{Backend: backend}.Holder(), nil)); err != nil {
			return err
		}
	}
	return nil
}
