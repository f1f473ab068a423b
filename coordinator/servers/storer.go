package servers

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// LMCache's L2 adapters remember what their own process has stored, and some know nothing else: in a shared pool, a chunk
// that another server deletes is still there for the one that has stored it, which then does not report it when it
// stores it again. So whoever has stored a copy is asked to delete it.

// tellsOwnOnly are the adapters on LMCache's native connector. They delete any key, and report only those that their own
// process has stored.
var tellsOwnOnly = map[string]bool{
	"fs_native": true, "resp": true, "mooncake_store": true, "hf3fs": true, "aerospike": true, "nixl_native": true, "native_plugin": true,
}

// silently reports whether a server deletes a copy without a report, so that its confirmation is all there will be.
func (c *Commander) silently(to string, at *chunks.Placement) bool {
	return tellsOwnOnly[at.Backend] && (at.Instance != to || at.Incarnation != c.opts.Directory.Incarnation(to))
}

// adapter returns how a server is asked for a backend: without a name if it has no other one, as LMCache's coordinator asks.
func (c *Commander) adapter(server, backend string) string {
	if len(c.opts.Directory.Adapters(server)) > 1 {
		return backend
	}
	return ""
}

// atStorers has keys deleted by those who have stored them in a pool that the request's server shares with them. It returns
// what is known in each of the server's adapters, and the copies of which nobody will report that they are deleted.
func (c *Commander) atStorers(ctx context.Context, r Request, keys []chunks.Key) (known map[string][]chunks.Key, silent map[chunks.Holder][]chunks.Key) {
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
