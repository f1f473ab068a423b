package client

import (
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// statusTimeout limits one GET /status request.
const statusTimeout = 5 * time.Second

// LMCache's default eviction settings, which apply if a server does not report its own.
const (
	// defaultWatermark is the L1 fill level at which LMCache starts evicting. It applies if a server reports none.
	defaultWatermark = 0.8
	// defaultEvictionRatio is the share of L1 keys that LMCache evicts at once. It applies if a server reports none.
	defaultEvictionRatio = 0.2
)

// serverStatus holds the values from an MP server's GET /status that moves, drains and warm-ups use. The key and
// byte counts are directory.UnknownCount if the server does not report them.
type serverStatus struct {
	// reachable is true if the server responded, even with an error.
	reachable bool
	// requested and received are the local times at which the request was sent and ended. The server sampled its
	// counts in between.
	requested, received time.Time
	// serverTime is the time of the response by the server's clock, or zero if unknown.
	serverTime time.Time

	// temporaryKeys is the number of L1 keys that the server will delete as soon as an engine has read them.
	temporaryKeys int64
	// residentKeys is the number of readable keys in L1, including temporary keys.
	residentKeys int64
	// usedBytes is the L1 memory in use.
	usedBytes int64
	// capacityBytes is the size of L1.
	capacityBytes int64
	// allocatedBytes is the part of L1 that the server has allocated so far.
	allocatedBytes int64

	// watermark is the L1 fill level, from 0 to 1, at which the server evicts. evictionRatio is the share of its
	// keys that it then evicts.
	watermark, evictionRatio float64
	// bufferOnly is true if the server never evicts from L1, so prefetched chunks would fill it permanently.
	bufferOnly bool

	// p2pEnabled is true if the server is configured to load chunks from other servers' L1.
	p2pEnabled bool
	peers      []string // IDs of the servers that this server can load from
	// hasEngine is true if the server reports a connected engine.
	hasEngine bool
	// noTokenIDs is true if an engine uses the transfer mode engine_driven, which reports no token IDs.
	noTokenIDs bool
}

// statusResponse is the JSON body of LMCache's GET /status, limited to the fields that this package reads.
type statusResponse struct {
	// P2PEnabled is true if the server can load chunks from other servers' L1.
	P2PEnabled bool `json:"p2p_enabled"`
	// Peers holds the IDs of the servers that it can currently load from.
	Peers []string `json:"p2p_peers"`
	// Workers lists the connected workers in transfer mode lmcache_driven.
	Workers []json.RawMessage `json:"registered_gpu_ids"`
	// EngineDriven has one entry for each connected engine in transfer mode engine_driven.
	EngineDriven map[string]json.RawMessage `json:"non_cuda_context_meta"`
	// StorageManager describes the server's L1 managers and their eviction controllers.
	StorageManager struct {
		// A server with several L1 managers has only the plural fields, and LMCache 0.5.6 only the
		// singular ones.
		L1        *l1Status                 `json:"l1_manager"`
		L1s       map[string]l1Status       `json:"l1_managers"`
		Eviction  *evictionStatus           `json:"l1_eviction_controller"`
		Evictions map[string]evictionStatus `json:"l1_eviction_controllers"`
	} `json:"storage_manager"`
}

// l1Status is the JSON status of one L1 manager in LMCache's GET /status. A pointer is nil if the server omits the
// field.
type l1Status struct {
	// Objects is the number of keys in L1, including those in Staging.
	Objects *int64 `json:"total_object_count"`
	// Staging is the number of keys that are not readable yet.
	Staging int64 `json:"staging_object_count"`
	// Temporary is the number of keys that the server deletes after an engine has read them.
	Temporary *int64 `json:"temporary_count"`
	// ReadLocked is the number of keys with a read lock.
	ReadLocked int64 `json:"read_locked_count"`
	// ReadTTLSeconds is the time after which a read lock expires.
	ReadTTLSeconds float64 `json:"read_ttl_seconds"`
	// UsedBytes is the memory in use.
	UsedBytes int64 `json:"memory_used_bytes"`
	// TotalBytes is the current size of L1.
	TotalBytes int64 `json:"memory_total_bytes"`
	// ConfiguredBytes is the configured size of L1. The larger of the two sizes counts as the capacity.
	ConfiguredBytes int64 `json:"memory_configured_bytes"`
}

// evictionStatus is the JSON status of one L1 eviction controller in LMCache's GET /status.
type evictionStatus struct {
	// Policy is the eviction policy, such as "LRU", or "noop" for a server that never evicts.
	Policy string `json:"eviction_policy"`
	// Watermark is the fill level, from 0 to 1, at which eviction starts.
	Watermark float64 `json:"trigger_watermark"`
	// Ratio is the share of keys that one eviction removes.
	Ratio float64 `json:"eviction_ratio"`
}

// unknownStatus returns a status with unknown counts and LMCache's default eviction settings.
func unknownStatus() serverStatus {
	return serverStatus{
		temporaryKeys:  directory.UnknownCount,
		residentKeys:   directory.UnknownCount,
		usedBytes:      directory.UnknownCount,
		capacityBytes:  directory.UnknownCount,
		allocatedBytes: directory.UnknownCount,
		watermark:      defaultWatermark,
		evictionRatio:  defaultEvictionRatio,
	}
}

// Status requests a server's GET /status, with a timeout of statusTimeout. It never fails: after an error the counts
// are unknown, and Reachable is false if no response arrived.
func Status(ctx context.Context, c *Client, server directory.Server) plan.Status {
	sample := c.sampleStatus(ctx, server)
	status := unknownStatus()
	if sample.Err == nil && sample.Value.status == http.StatusOK {
		status = parseStatus(sample.Value.body)
	}
	status.reachable = sample.Err == nil
	status.requested = sample.Requested
	status.received = sample.Received
	status.serverTime, _ = http.ParseTime(sample.Value.date)
	return status.export()
}

// parseStatus converts the body of a GET /status response to a serverStatus. It sums the counts of all L1 managers,
// and takes the eviction settings that leave the lowest fill level. Invalid JSON yields unknownStatus.
func parseStatus(body []byte) serverStatus {
	status := unknownStatus()
	var response statusResponse
	if json.Unmarshal(body, &response) != nil {
		return status
	}
	status.p2pEnabled = response.P2PEnabled
	status.peers = response.Peers
	status.hasEngine = len(response.Workers)+len(response.EngineDriven) > 0
	status.noTokenIDs = len(response.EngineDriven) > 0

	storage := &response.StorageManager
	if len(storage.L1s) == 0 && storage.L1 != nil {
		storage.L1s = map[string]l1Status{"": *storage.L1}
	}
	for _, l1 := range storage.L1s {
		if l1.Temporary != nil {
			addCount(&status.temporaryKeys, *l1.Temporary)
		}
		if l1.Objects != nil {
			addCount(&status.residentKeys, *l1.Objects-l1.Staging)
			addCount(&status.usedBytes, l1.UsedBytes)
		}
		if capacity := max(l1.ConfiguredBytes, l1.TotalBytes); capacity > 0 {
			addCount(&status.capacityBytes, capacity)
			addCount(&status.allocatedBytes, cmp.Or(l1.TotalBytes, capacity))
		}
	}

	if len(storage.Evictions) == 0 && storage.Eviction != nil {
		storage.Evictions = map[string]evictionStatus{"": *storage.Eviction}
	}
	safest := 1.0 // the lowest fill level that an eviction leaves
	for _, eviction := range storage.Evictions {
		status.bufferOnly = status.bufferOnly || eviction.Policy == "noop"
		valid := eviction.Watermark > 0 && eviction.Watermark <= 1 && eviction.Ratio >= 0 && eviction.Ratio < 1
		if level := eviction.Watermark * (1 - eviction.Ratio); valid && level <= safest {
			safest = level
			status.watermark = eviction.Watermark
			status.evictionRatio = eviction.Ratio
		}
	}
	return status
}

// addCount adds n to *count. It treats an unknown count and a negative n as 0, and caps the sum at 2^50.
func addCount(count *int64, n int64) {
	const limit = 1 << 50
	*count = min(max(*count, 0)+min(max(n, 0), limit), limit)
}

// export converts the status for planners.
func (s serverStatus) export() plan.Status {
	return plan.Status{
		Reachable: s.reachable, Requested: s.requested, Received: s.received, ServerTime: s.serverTime,
		TemporaryKeys: s.temporaryKeys, ResidentKeys: s.residentKeys,
		UsedBytes: s.usedBytes, CapacityBytes: s.capacityBytes, AllocatedBytes: s.allocatedBytes,
		Watermark: s.watermark, EvictionRatio: s.evictionRatio, BufferOnly: s.bufferOnly,
		P2PEnabled: s.p2pEnabled, Peers: s.peers, NoTokenIDs: s.noTokenIDs, HasEngine: s.hasEngine,
	}
}
