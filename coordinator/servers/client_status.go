package servers

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// statusTimeout limits one GET /status request.
const statusTimeout = 5 * time.Second

// LMCache's default eviction settings, which apply if a server does not report its own.
const (
	defaultWatermark     = 0.8
	defaultEvictionRatio = 0.2
)

// serverStatus is what jobs use of an MP server's own GET /status.
type serverStatus struct {
	// reachable is true if the server responded, even with an error.
	reachable bool
	// The server took the sample between requested and received.
	requested, received time.Time

	// Contents of L1. Each count is directory.UnknownCount if the server does not report it.
	temporaryKeys int64
	residentKeys  int64
	usedBytes     int64
	capacityBytes int64

	// When L1 is filled to watermark, the server evicts evictionRatio of its keys at once.
	watermark, evictionRatio float64
	// bufferOnly is true if the server never evicts from L1, so prefetched chunks would fill it permanently.
	bufferOnly bool

	p2pEnabled bool
	peers      []string // IDs of the servers that this server can load from
	// noTokenIDs is true if an engine uses the transfer mode engine_driven, which reports no token IDs.
	noTokenIDs bool
}

// statusResponse is the part of LMCache's response that serverStatus is made from.
type statusResponse struct {
	P2PEnabled     bool                       `json:"p2p_enabled"`
	Peers          []string                   `json:"p2p_peers"`
	EngineDriven   map[string]json.RawMessage `json:"non_cuda_context_meta"`
	StorageManager struct {
		// A server with several L1 managers has only the plural fields, and LMCache 0.5.6 only the
		// singular ones.
		L1        *l1Status                 `json:"l1_manager"`
		L1s       map[string]l1Status       `json:"l1_managers"`
		Eviction  *evictionStatus           `json:"l1_eviction_controller"`
		Evictions map[string]evictionStatus `json:"l1_eviction_controllers"`
	} `json:"storage_manager"`
}

type l1Status struct {
	Objects         *int64  `json:"total_object_count"`
	Staging         int64   `json:"staging_object_count"`
	Temporary       *int64  `json:"temporary_count"`
	ReadLocked      int64   `json:"read_locked_count"`
	ReadTTLSeconds  float64 `json:"read_ttl_seconds"`
	UsedBytes       int64   `json:"memory_used_bytes"`
	TotalBytes      int64   `json:"memory_total_bytes"`
	ConfiguredBytes int64   `json:"memory_configured_bytes"`
}

type evictionStatus struct {
	Policy    string  `json:"eviction_policy"`
	Watermark float64 `json:"trigger_watermark"`
	Ratio     float64 `json:"eviction_ratio"`
}

// unknownStatus returns the status of a server that has reported nothing.
func unknownStatus() serverStatus {
	return serverStatus{
		temporaryKeys: directory.UnknownCount,
		residentKeys:  directory.UnknownCount,
		usedBytes:     directory.UnknownCount,
		capacityBytes: directory.UnknownCount,
		watermark:     defaultWatermark,
		evictionRatio: defaultEvictionRatio,
	}
}

// status requests a server's GET /status. A failure leaves the values unknown.
func (c *Client) status(ctx context.Context, server directory.Server) serverStatus {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	requested := time.Now()
	response, err := c.roundTrip(ctx, server, http.MethodGet, "/status", nil, nil)

	status := unknownStatus()
	if err == nil && response.status == http.StatusOK {
		status = parseStatus(response.body)
	}
	status.reachable = err == nil
	status.requested = requested
	status.received = time.Now()
	return status
}

func parseStatus(body []byte) serverStatus {
	status := unknownStatus()
	var response statusResponse
	if json.Unmarshal(body, &response) != nil {
		return status
	}
	status.p2pEnabled = response.P2PEnabled
	status.peers = response.Peers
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

// addCount adds a number from a server to a count that may be unknown so far.
func addCount(count *int64, n int64) {
	const limit = 1 << 50
	*count = min(max(*count, 0)+min(max(n, 0), limit), limit)
}

// safeFill returns the share of L1 that survives an eviction.
func (s *serverStatus) safeFill() float64 { return s.watermark * (1 - s.evictionRatio) }

// awaitsPeer reports whether the server uses P2P and has not attached a peer yet. An empty ID stands
// for any peer.
func (s *serverStatus) awaitsPeer(id string) bool {
	if id == "" {
		return s.p2pEnabled && len(s.peers) == 0
	}
	return s.p2pEnabled && !slices.Contains(s.peers, id)
}
