package client

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// LMCache cannot list L1. This file holds the two requests that reveal something about its contents.

const (
	// defaultReadTTL is LMCache's default for the lifetime of a read lock.
	defaultReadTTL = 300 * time.Second
	// maxReadTTL caps the read lock lifetime that a server reports, so that an implausible value cannot overflow.
	maxReadTTL = 24 * time.Hour
)

// CountL1 requests a server's GET /status and returns the key counts of its L1. It fails with BadResponse unless the
// server reports exactly one L1 manager with a valid object count.
func (c *Client) CountL1(ctx context.Context, server directory.Server) (plan.L1Census, error) {
	status, err := c.validStatus(ctx, server)
	if err != nil {
		return plan.L1Census{}, err
	}
	if len(status.l1s) != 1 {
		return plan.L1Census{},
			errorf(plan.BadResponse, "the server's status lists %d L1 managers, want 1", len(status.l1s))
	}
	l1 := status.l1s[0]
	const maxKeys = 1 << 40
	if l1.Objects == nil || l1.Staging < 0 || *l1.Objects < l1.Staging || *l1.Objects > maxKeys {
		return plan.L1Census{}, errorf(plan.BadResponse, "the server's status has no valid count of L1 objects")
	}

	census := plan.L1Census{
		ResidentKeys: *l1.Objects - l1.Staging,
		LockedKeys:   min(max(l1.ReadLocked, 0), *l1.Objects),
		LockTTL:      defaultReadTTL,
		LRU:          true,
		ServerTime:   status.serverTime(),
	}
	if l1.ReadTTLSeconds > 0 {
		census.LockTTL = time.Duration(min(l1.ReadTTLSeconds, maxReadTTL.Seconds()) * float64(time.Second))
	}
	for _, eviction := range status.evictions {
		census.LRU = census.LRU && eviction.isLRU()
	}
	return census, nil
}

// isLRU reports whether the eviction policy is LRU, which is assumed if the server names no policy.
func (s *evictionStatus) isLRU() bool { return s.Policy == "" || s.Policy == "LRU" }

// ProbeL1 prefetches a prompt and reports whether the server then had all of its keys in L1. Like any
// prefetch, it marks the keys as recently used and loads missing ones from L2 or a peer.
func (c *Client) ProbeL1(ctx context.Context, server directory.Server, p plan.Prompt) (foundAll bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, DefaultDeadline)
	defer cancel()
	submitted, err := c.Prefetch(ctx, server, p)
	if err != nil || submitted.ID == "" {
		return false, err
	}
	for range backoff.Attempts(ctx, 50*time.Millisecond, time.Second) {
		if result, ended := Poll(ctx, c, server, submitted.ID); ended {
			return result.FoundAll() && result.TotalKeys > 0, nil
		}
	}
	Abandon(c, server.ID, submitted.ID)
	return false, ctx.Err()
}
