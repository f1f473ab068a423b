package servers

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/registry"
)

// compareAfter is how long after a delete shared pools are compared with what is in them: an hour, or less where quotas
// are looked at more often than every 5 s.
func (c *Commander) compareAfter() time.Duration {
	const looks = 720
	if every := c.opts.Eviction.Every; every > 0 && every < time.Hour/looks {
		return looks * every
	}
	return time.Hour
}

// compareShared has shared pools listed some time after something was deleted.
//
// Several servers can have stored a chunk, and the last one is asked to delete it. The others' adapters still take it for
// stored, and some (s3) report nothing when they store it again. Only a listing shows that.
func (c *Commander) compareShared(ctx context.Context, _ uint64) error {
	after := c.compareAfter()
	// The first and the last delete that no listing was late enough for. Older ones were the last leader's.
	first, last := time.Time{}, c.opts.Now().Add(-2*after)
	for pause.For(ctx, after/60) {
		for _, kind := range []registry.CommandKind{registry.CommandEvict, registry.CommandDelete} {
			for _, ev := range c.opts.Registry().Events(registry.EventFilter{Kind: kind}, 1) {
				if at := time.UnixMicro(int64(ev.Created)); at.After(last) {
					if last = at; first.IsZero() {
						first = at
					}
				}
			}
		}
		if first.IsZero() || c.opts.Now().Sub(first) < after || c.doubtShared(ctx) != nil {
			continue
		}
		if first.Equal(last) {
			first = time.Time{}
		} else {
			first = last
		}
	}
	return nil
}

// doubtShared has all shared pools listed whose adapters do not report every store.
func (c *Commander) doubtShared(ctx context.Context) error {
	for backend, servers := range c.opts.Directory.Members().Mounts {
		if tellsOwnOnly[backend] || len(servers) < 2 {
			continue
		}
		if err := c.propose(ctx, coordinator.EncodeLost(directory.Pool{Backend: backend}.Holder(), nil)); err != nil {
			return err
		}
	}
	return nil
}
