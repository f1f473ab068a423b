package servers

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/pause"
	"github.com/kvctrl/kvctrl/registry"
)

// LMCache's L2 adapters remember what their own process has stored, and some know nothing else: in a shared pool, a
// chunk that another server deletes is still there for the one that has stored it, which then does not report it when
// it stores it again. So whoever has stored a copy is asked to delete it.

// tellsOwnOnly are the adapters on LMCache's native connector. They delete any key, and report only those that their
// own process has stored.
var tellsOwnOnly = map[string]bool{
	"fs_native": true, "resp": true, "mooncake_store": true, "hf3fs": true, "aerospike": true,
	"nixl_native": true, "native_plugin": true,
}

// silently reports whether a server deletes a copy without a report, so that its confirmation is all there will be.
func (c *Commander) silently(to string, at *chunks.Placement) bool {
	return tellsOwnOnly[at.Backend] && (at.Instance != to || at.Incarnation != c.opts.Directory.Incarnation(to))
}

// adapter returns how a server is asked for a backend: without a name if it has no other one, as LMCache's coordinator
// asks.
func (c *Commander) adapter(server, backend string) string {
	if len(c.opts.Directory.Adapters(server)) > 1 {
		return backend
	}
	return ""
}

// atStorers has keys deleted by those who have stored them in a pool that the request's server shares with them. It
// returns what is known in each of the server's adapters, and the copies of which nobody will report that they are
// deleted.
func (c *Commander) atStorers(ctx context.Context, r Request, keys []chunks.Key) (
	known map[string][]chunks.Key, silent map[chunks.Holder][]chunks.Key) {
	if r.Tier == "l1" {
		return nil, nil
	}
	known, silent = map[string][]chunks.Key{}, map[chunks.Holder][]chunks.Key{}
	others := map[address][]chunks.Key{}
	var found chunks.Entry
	for _, k := range keys {
		if !c.opts.Directory.Chunks().Find(k, &found) {
			continue
		}
		for _, at := range found.Placements {
			pool, by := directory.PoolOf(&at.Holder), r.Server
			if _, has := c.opts.Directory.Mounts(by, pool); at.Tier != chunks.L2 || !has {
				continue
			}
			known[at.Backend] = append(known[at.Backend], k)
			if _, has := c.opts.Directory.Mounts(at.Instance, pool); has && at.Instance != by {
				by = at.Instance
				others[address{by, at.Backend}] = append(others[address{by, at.Backend}], k)
			}
			if c.silently(by, &at) {
				silent[pool.Holder()] = append(silent[pool.Holder()], k)
			}
		}
	}
	for who, keys := range others {
		to, there := c.opts.Directory.Server(who.server)
		if !there { // by now
			continue
		}
		d := Deletion{Keys: keys, Tier: "l2", Force: &r.Force, Adapter: c.adapter(who.server, who.backend)}
		if _, err := c.deleteAll(ctx, to, d); err != nil { // the request's server deletes them, too
			c.opts.Logger.Warn("who has stored chunks in a shared pool does not delete them, and may take them for "+
				"stored", "server", who.server, "backend", who.backend, "keys", len(keys), "error", err)
		}
	}
	return known, silent
}

// removeLost removes keys from the directory that a holder does not have.
func (c *Commander) removeLost(ctx context.Context, h chunks.Holder, keys []chunks.Key) error {
	for part := range slices.Chunk(keys, coordinator.MaxLost) {
		if err := c.propose(ctx, coordinator.EncodeLost(h, part)); err != nil {
			return fmt.Errorf("lost keys stay in the directory: %w", err)
		}
	}
	return nil
}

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
// Several servers can have stored a chunk, and the last one is asked to delete it. The others' adapters still take it
// for stored, and some (s3) report nothing when they store it again. Only a listing shows that.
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
