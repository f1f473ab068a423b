package servers

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// leaseCheckInterval is how often the leader checks for expired leases. A lease is a pin with a TTL. A lease can
// outlast its TTL by this interval plus the time to commit one log entry.
const leaseCheckInterval = 100 * time.Millisecond

// expireLeases is the leader task that releases pins whose TTL has passed. Every leaseCheckInterval, if any lease
// has expired, it proposes an expiry entry with the cluster time, so that all replicas release the same
// pins. It runs until ctx ends and always returns nil.
func (c *Commander) expireLeases(ctx context.Context, _ uint64) error {
	for backoff.Sleep(ctx, leaseCheckInterval) {
		if !c.opts.Clock.Synced() {
			continue
		}
		if now := c.opts.Now(); c.opts.Directory.HasExpiredLeases(now.Unix()) {
			err := c.propose(ctx, mpfsm.EncodeExpire(nil, nil, registry.Micros(now.UnixMicro())))
			if err != nil && ctx.Err() == nil {
				c.opts.Logger.Warn("cannot release pins whose TTL has expired; will retry", "error", err)
			}
		}
	}
	return nil
}
