package plan

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// Status holds the values from an MP server's GET /status that planners use. The key and byte counts are
// directory.UnknownCount if the server does not report them.
type Status struct {
	// Reachable is true if the server responded, even with an error.
	Reachable bool
	// Requested and Received are the leader's times at which the request was sent and ended. The server sampled its
	// counts in between.
	Requested, Received time.Time
	// ServerTime is the time of the response by the server's clock, or zero if unknown.
	ServerTime time.Time

	// TemporaryKeys is the number of L1 keys that the server will delete as soon as an engine has read them.
	TemporaryKeys int64
	// ResidentKeys is the number of readable keys in L1, including temporary keys.
	ResidentKeys int64
	// UsedBytes is the L1 memory in use.
	UsedBytes int64
	// CapacityBytes is the configured size of L1.
	CapacityBytes int64
	// AllocatedBytes is the current size of L1. LMCache allocates L1 lazily, so it can be less than CapacityBytes.
	AllocatedBytes int64

	// Watermark is the fill level of the allocated L1, from 0 to 1, at which the server evicts. EvictionRatio is the
	// share of its keys that it then evicts.
	Watermark, EvictionRatio float64
	// BufferOnly is true if the server never evicts from L1, so prefetched chunks would fill it permanently.
	BufferOnly bool

	// P2PEnabled is true if the server is configured to load chunks from other servers' L1.
	P2PEnabled bool
	// Peers holds the IDs of the servers that this server can load from.
	Peers []string
	// HasEngine is true if the server reports a connected engine.
	HasEngine bool
	// NoTokenIDs is true if an engine uses the transfer mode engine_driven, which reports no token IDs.
	NoTokenIDs bool
}

// UnknownStatus returns a status with unknown counts and LMCache's default eviction settings.
func UnknownStatus() Status {
	return Status{
		TemporaryKeys:  directory.UnknownCount,
		ResidentKeys:   directory.UnknownCount,
		UsedBytes:      directory.UnknownCount,
		CapacityBytes:  directory.UnknownCount,
		AllocatedBytes: directory.UnknownCount,
		Watermark:      0.8,
		EvictionRatio:  0.2,
	}
}

// SafeFill returns the share of L1, from 0 to 1, that is still filled right after the server evicts. Chunks loaded
// up to this level do not displace each other.
func (s *Status) SafeFill() float64 { return s.Watermark * (1 - s.EvictionRatio) }

// AwaitsPeer reports whether the server has P2P enabled but does not list the server id as a peer yet. If id is
// empty, it reports whether the server has P2P enabled and no peers at all.
func (s *Status) AwaitsPeer(id string) bool {
	if id == "" {
		return s.P2PEnabled && len(s.Peers) == 0
	}
	return s.P2PEnabled && !slices.Contains(s.Peers, id)
}
