package servers

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// leasesEvery is how late a lease may end, besides the time that an entry takes.
const leasesEvery = 100 * time.Millisecond

// endLeases is a leader's task. Leases end with an entry, so the leader's clock decides for all replicas.
func (c *Commander) endLeases(ctx context.Context, _ uint64) error {
	for backoff.For(ctx, leasesEvery) {
		if now := time.Now(); c.opts.Directory.LeasesEnded(now.Unix()) {
			err := c.propose(ctx, coordinator.EncodeExpire(nil, nil, registry.Micros(now.UnixMicro())))
			if err != nil && ctx.Err() == nil {
				c.opts.Logger.Warn("cannot release pins whose TTL has expired; will retry", "error", err)
			}
		}
	}
	return nil
}
