package heal

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/diskscan"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// maxEventDelay is how long a repair waits for an event that explains a key that only one server lists.
	maxEventDelay = 10 * time.Second
	// maxUnverifiedPercent limits the share of a shared pool's keys that a repair removes while some of its servers are
	// unreachable.
	maxUnverifiedPercent = 10
)

// findOtherBuckets returns the servers of a shared pool that seem to use a bucket that has not been listed. One
// endpoint can lead to several buckets.
//
// A server qualifies if its first page has a key that no earlier listing had and that no event explains. If it
// has enough keys and none of that kind, the server is recorded in r.alike.
func (r *poolRepair) findOtherBuckets(ctx context.Context) (others []directory.Server, err error) {
	if r.Instance != "" {
		return nil, nil
	}
	type newKey struct {
		server *directory.Server
		chunks.Key
	}
	var newKeys []newKey
	var alike []string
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
		known := 0
		for _, object := range page.Entries {
			if r.isListed(object.Key) {
				known++
			} else {
				newKeys = append(newKeys, newKey{server: &server, Key: object.Key})
			}
		}
		if known >= diskscan.MinProof {
			alike = append(alike, server.ID)
		}
		if !backoff.Sleep(ctx, pageDelay) {
			return nil, ctx.Err()
		}
	}

	if len(newKeys) > 0 {
		// Another fleet may have written a key since the listing, and sends no events to this one.
		page, err := r.listPage(ctx, r.lister, "", pageSize)
		if err != nil {
			return nil, err
		}
		if !backoff.Sleep(ctx, maxEventDelay) {
			return nil, ctx.Err()
		}
		listedNow := map[chunks.Name]bool{}
		for _, object := range page.Entries {
			listedNow[object.Name()] = true
		}
		for _, key := range newKeys {
			isKnown := len(others) > 0 && others[len(others)-1].ID == key.server.ID
			if !isKnown && !listedNow[key.Name()] && !r.pools.ChangedDuringRepair(key.Hash) {
				others = append(others, *key.server)
			}
		}
	}
	r.alike = slices.DeleteFunc(alike, func(id string) bool {
		return slices.ContainsFunc(others, func(other directory.Server) bool { return other.ID == id })
	})
	if len(others) > 0 {
		return others, nil
	}
	indexed, unlisted := r.forEachUnlisted(func(chunks.Key) {})
	if unreachable > 0 && unlisted*100 > indexed*maxUnverifiedPercent {
		return nil, fmt.Errorf("%d of %d indexed keys are missing from the listing, but %d unreachable servers "+
			"may store them in another bucket, so no keys are removed", unlisted, indexed, unreachable)
	}
	return nil, nil
}
