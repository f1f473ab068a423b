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
	// maxEventDelay is how long a repair waits for an event that explains a key that only one server lists.
	maxEventDelay = 10 * time.Second
	// maxUnverifiedPercent limits the share of a shared pool's keys that a repair removes while some of its servers are
	// unreachable.
	maxUnverifiedPercent = 10
)

// findOtherBucket returns a server of a shared pool that seems to use a bucket that has not been listed, or nil.
// LMCache identifies a shared pool only by its adapter type, so servers with different buckets appear to share one.
//
// A server qualifies if its first page has a key that no earlier listing had and that no event explains.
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
