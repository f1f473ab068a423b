package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

const (
	// statusTimeout limits one GET /status request. It does not include the wait for the sampler.
	statusTimeout = 5 * time.Second
	// statusSpacing is the shortest time between two status requests of one replica to one server.
	statusSpacing = 300 * time.Millisecond
	// maxStatusesInFlight limits a replica's concurrent status requests. They take no slots from commands.
	maxStatusesInFlight = 128
)

// statusSource identifies one registration of a server, so that its status is never taken for that of the next.
type statusSource struct {
	id             string
	registrationID uint64
}

// sampleStatus returns a response to GET /status that was requested after the call. Every reader of the status goes
// through it, and concurrent readers share a request. If no response arrived, the sample has an *Error and no value.
func (c *Client) sampleStatus(ctx context.Context, server directory.Server) sample[*serverStatus] {
	source := statusSource{id: server.ID, registrationID: server.RegistrationID}
	sample := c.statuses.Sample(ctx, source, func(ctx context.Context) (*serverStatus, error) {
		ctx, cancel := context.WithTimeout(ctx, statusTimeout)
		defer cancel()
		sender := *c
		sender.slots = nil
		resp, err := sender.roundTrip(ctx, server, http.MethodGet, "/status", nil, nil)
		if err != nil {
			return nil, err
		}
		return decodeStatus(resp), nil
	})
	if sample.Err != nil && !errors.As(sample.Err, new(*Error)) {
		sample.Err = errorf(plan.Unreachable, "request not sent: %v", sample.Err)
	}
	return sample
}

// validStatus is sampleStatus for readers that have no use for an error response.
func (c *Client) validStatus(ctx context.Context, server directory.Server) (*serverStatus, error) {
	sample := c.sampleStatus(ctx, server)
	if sample.Err != nil {
		return nil, sample.Err
	}
	return sample.Value, sample.Value.invalid
}

// Engines returns the engines that are attached to a server now, or nil if it does not say.
func (c *Client) Engines(ctx context.Context, server directory.Server) []attached.Engine {
	status, err := c.validStatus(ctx, server)
	if err != nil {
		return nil
	}
	return status.engines()
}

// UsesPeer reports whether a server still sends lookups to a P2P peer. LMCache takes a peer off its list first, and
// removes the peer's adapter when the requests in flight have ended. known is as for P2PPeers.
func UsesPeer(ctx context.Context, c *Client, server, peer directory.Server) (uses, known bool) {
	status, err := c.validStatus(ctx, server)
	if err != nil || status.Peers == nil {
		return false, false
	}
	address := fmt.Sprintf("://%s:%d", peer.IP, peer.MQPort)
	isAdapter := func(a adapterStatus) bool { return strings.HasSuffix(a.PeerURL, address) }
	return slices.Contains(status.Peers, peer.ID) || slices.ContainsFunc(status.adapters, isAdapter), true
}

// Status returns a server's status for planners. It never fails: after an error the counts are unknown, and Reachable
// is false if no response arrived.
func Status(ctx context.Context, c *Client, server directory.Server) plan.Status {
	sample := c.sampleStatus(ctx, server)
	status := plan.UnknownStatus()
	if sample.Err == nil {
		status = sample.Value.summary()
	}
	status.Requested = sample.Requested
	status.Received = sample.Received
	return status
}

// summary sums the counts of all L1 managers, and takes the eviction settings that leave the lowest fill level.
func (s *serverStatus) summary() plan.Status {
	status := plan.UnknownStatus()
	status.Reachable = true
	status.ServerTime = s.serverTime()
	status.P2PEnabled = s.P2PEnabled
	status.Peers = slices.Clone(s.Peers)
	status.HasEngine = len(s.LMCacheDriven)+len(s.EngineDrivenMeta) > 0
	status.NoTokenIDs = len(s.EngineDrivenMeta) > 0

	for _, l1 := range s.l1s {
		if l1.Temporary != nil {
			addCount(&status.TemporaryKeys, *l1.Temporary)
		}
		if l1.Objects != nil {
			addCount(&status.ResidentKeys, *l1.Objects-l1.Staging)
			addCount(&status.UsedBytes, l1.UsedBytes)
		}
		if capacity := max(l1.ConfiguredBytes, l1.TotalBytes); capacity > 0 {
			addCount(&status.CapacityBytes, capacity)
			addCount(&status.AllocatedBytes, cmp.Or(l1.TotalBytes, capacity))
		}
	}

	safest := 1.0 // the lowest fill level that an eviction leaves
	for _, eviction := range s.evictions {
		status.BufferOnly = status.BufferOnly || eviction.Policy == "noop"
		valid := eviction.Watermark > 0 && eviction.Watermark <= 1 && eviction.Ratio >= 0 && eviction.Ratio < 1
		if level := eviction.Watermark * (1 - eviction.Ratio); valid && level <= safest {
			safest = level
			status.Watermark = eviction.Watermark
			status.EvictionRatio = eviction.Ratio
		}
	}
	return status
}

// addCount adds n to *count. It treats an unknown count and a negative n as 0, and caps the sum at 2^50.
func addCount(count *int64, n int64) {
	const limit = 1 << 50
	*count = min(max(*count, 0)+min(max(n, 0), limit), limit)
}
