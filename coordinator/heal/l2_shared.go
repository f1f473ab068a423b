package heal

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// maxEventDelay is how long the repair of a shared L2 pool waits for a cache event about a key that one server
	// lists and the previous servers did not. Without such an event, the repair assumes that the server uses another
	// storage bucket, and reads all of that server's keys too.
	maxEventDelay = 10 * time.Second
	// maxUnverifiedPercent is the largest percentage of a shared L2 pool's indexed keys that a repair removes from the
	// index if some of the pool's servers cannot be asked for their keys. Above it, the repair fails and removes
	// nothing, because those servers may hold the keys in another storage bucket.
	maxUnverifiedPercent = 10
)

// findOtherBucket returns an MP server of a shared L2 pool that seems to use a storage bucket whose keys this repair
// has not read yet. It returns nil if there is none, or if the pool is private to one server. LMCache identifies a
// shared pool only by its adapter type, so servers with different buckets appear to share one pool.
//
// It requests the first page of keys from each server that is not in listedBy. If a page has a key that no earlier
// server returned, it waits for maxEventDelay. It returns that page's server unless a cache event has changed the key
// during the repair.
//
// It returns an error if ctx ends during a wait. It also fails if it finds no such server, some servers are
// unreachable, and the repair would remove more than maxUnverifiedPercent of the pool's indexed keys.
func (r *poolRepair) findOtherBucket(ctx context.Context) (*directory.Server, error) {
	if r.Instance != "" {
		return nil, nil
	}
	type newKey struct {
		server *directory.Server
		hash   []byte
	}
	var newKeys []newKey
	unreachable := r.pools.CountUnreachableServers(r.Pool)
	alreadyListed := r.listerIDs()
	for _, server := range r.pools.MountingServers(r.Pool) {
		if slices.Contains(alreadyListed, server.ID) {
			continue
		}
		page, err := r.listPage(ctx, server, "", pageSize)
		if err != nil {
			unreachable++
			continue
		}
		for _, object := range page.Entries {
			if !r.isListed(object.Key) {
				newKeys = append(newKeys, newKey{server: &server, hash: object.Hash})
			}
		}
		if !backoff.Sleep(ctx, pageDelay) {
			return nil, ctx.Err()
		}
	}

	if len(newKeys) > 0 && !backoff.Sleep(ctx, maxEventDelay) {
		return nil, ctx.Err()
	}
	for _, key := range newKeys {
		if !r.pools.ChangedDuringRepair(key.hash) {
			return key.server, nil
		}
	}
	indexed, unlisted := r.forEachUnlisted(func(chunks.Key) {})
	if unreachable > 0 && unlisted*100 > indexed*maxUnverifiedPercent {
		return nil, fmt.Errorf("%d of %d indexed keys are missing from the listing, but %d unreachable servers "+
			"may store them in another bucket, so no keys are removed", unlisted, indexed, unreachable)
	}
	return nil, nil
}
