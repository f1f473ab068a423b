package api

import (
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
	"github.com/kvctrl/kvctrl/registry"
)

// This file reports each MP server's footprint: the size of its recently used chunks, and the part of that size that
// would be lost with the server. The REST API calls the footprint "worth".

// The default and the maximum of the time window within which a chunk counts as recently used.
const (
	defaultWindowSeconds = 3600
	maxWindowSeconds     = int64(directory.MaxWindow / time.Second)
)

// The values of Footprint.Contents.
const (
	ContentsComplete   = "complete"   // no event of the server is known to be lost
	ContentsIncomplete = "incomplete" // events were lost, so the server may hold more
	ContentsUnknown    = "unknown"    // the server's current process has not reported to this cluster
)

// footprintFeature returns the routes and the metric that report the footprints of MP servers.
func (s *Server) footprintFeature() feature {
	return feature{
		routes: []replica.Route{
			withNotFound(s.readRoute(pathInstance+"/worth", s.handleFootprint, "Worth",
				"Get an MP server's recently used bytes, and the part without a confirmed copy elsewhere", "window")),
			s.readRoute("/instances/worth", s.handleFootprint, "FleetWorth",
				"List the recently used and the unique bytes of all MP servers", "window"),
		},
		metrics: []metricFamily{{
			Name:   "kvctrl_coordinator_only_here_bytes",
			Kind:   scrape.Gauge,
			Labels: []string{"instance", "instance_id", "tier"}, // Prometheus renames instance to exported_instance.
			Help: "Size of the cache chunks on an MP server that are pinned or were used within the last hour, and " +
				"have no confirmed copy elsewhere. The series is absent while the value is unknown. Use " +
				"instance_id rather than instance, which has the same value.",
			Values: func(_ *planeSample, emit func(float64, ...string)) {
				scan := s.scanFootprints(defaultWindowSeconds, time.Now(), false)
				for id := range scan.byServer {
					if footprint := scan.response(id); footprint.Known() {
						for tier, sizes := range footprint.Tiers {
							emit(float64(sizes.Only), id, id, tier)
						}
					}
				}
			},
		}},
	}
}

// footprintBytes holds the two sizes of a footprint, for one tier or for all tiers together.
type footprintBytes struct {
	// Used is the size of the server's recently used chunks.
	Used int64 `json:"used_bytes"`
	// Only is the part of Used that has no confirmed copy outside the server.
	Only int64 `json:"only_here_bytes"`
}

// Footprint is the response of GET /instances/{id}/worth. It states how much recently used cache an MP server holds,
// and how much of that cache would be lost if the server stopped.
type Footprint struct {
	ID string `json:"instance_id"`
	// Window is the number of seconds within which a chunk must have been stored or read to count.
	Window int64 `json:"window_seconds"`
	// footprintBytes covers all tiers. A chunk that is in both tiers counts once.
	footprintBytes
	// Tiers has the sizes for each tier, keyed by "l1" and "l2".
	Tiers map[string]footprintBytes `json:"by_tier"`
	// Contents states how completely the server's cache is indexed: ContentsComplete, ContentsIncomplete or
	// ContentsUnknown.
	Contents string `json:"contents"`
}

// Known reports whether the unique bytes (Only) can be relied on. After lost events, a positive value is still a useful
// estimate, but 0 would wrongly mark the server as safe to remove.
func (f Footprint) Known() bool {
	return f.Contents != ContentsUnknown && (f.Contents != ContentsIncomplete || f.Only > 0)
}

// MarshalJSON encodes the footprint with null in place of the byte counts that are unknown.
func (f Footprint) MarshalJSON() ([]byte, error) {
	type nullableBytes struct {
		Used *int64 `json:"used_bytes"`
		Only *int64 `json:"only_here_bytes"`
	}
	toNullable := func(sizes footprintBytes) (nullable nullableBytes) {
		if f.Contents != ContentsUnknown {
			nullable.Used = &sizes.Used
		}
		if f.Known() {
			nullable.Only = &sizes.Only
		}
		return nullable
	}
	return json.Marshal(struct {
		ID     string `json:"instance_id"`
		Window int64  `json:"window_seconds"`
		nullableBytes
		Tiers    map[string]nullableBytes `json:"by_tier"`
		Contents string                   `json:"contents"`
	}{
		ID:            f.ID,
		Window:        f.Window,
		nullableBytes: toNullable(f.footprintBytes),
		Tiers:         mapValues(f.Tiers, toNullable),
		Contents:      f.Contents,
	})
}

// footprintScan holds the footprints of all MP servers, from one scan of the placement table. It is immutable.
type footprintScan struct {
	windowSeconds int64
	// fleetVersion and visibilityVersion invalidate a cached scan. They change when a server joins or leaves, and when
	// a server's placements are hidden or shown.
	fleetVersion      directory.Version
	visibilityVersion uint64
	startedAt         time.Time
	freshness         cluster.Freshness               // the log index and the staleness of the scanned state
	byServer          map[string]chunks.Footprint     // keyed by instance ID
	indexStates       map[string]directory.IndexState // instance ID -> completeness of the server's index
}

// response returns the footprint of the MP server with the given ID.
func (scan *footprintScan) response(id string) Footprint {
	sizes := scan.byServer[id] // indexed by tier; element 0 covers all tiers
	response := Footprint{
		ID:             id,
		Window:         scan.windowSeconds,
		footprintBytes: footprintBytes(sizes[0]),
		Tiers: map[string]footprintBytes{
			"l1": footprintBytes(sizes[chunks.L1]),
			"l2": footprintBytes(sizes[chunks.L2]),
		},
		Contents: ContentsComplete,
	}
	switch scan.indexStates[id] {
	case directory.IndexIncomplete:
		response.Contents = ContentsIncomplete
	case directory.IndexUnknown:
		response.Contents = ContentsUnknown
	}
	return response
}

// footprintCache holds the latest footprint scans. The default window has its own slot, so that requests with other
// windows do not evict the scan that /metrics uses.
type footprintCache struct {
	defaultWindow, otherWindow footprintCacheSlot
}

// footprintCacheSlot holds one cached scan.
type footprintCacheSlot struct {
	mu   sync.Mutex // held during a scan, so that concurrent requests share its result
	last *footprintScan
}

// tableBytesPerCacheSecond is the size of a placement table that can be scanned in 10 ms. A scan is cached for one
// second per such size, so that repeated requests use at most 1% of a core.
const tableBytesPerCacheSecond = 32 << 20

// scanFootprints returns the footprints of all MP servers for a time window, from the cache or from a new scan.
// Concurrent requests share one scan. If mustBeFresh is true, the returned scan did not start before requestedAt.
func (s *Server) scanFootprints(windowSeconds int64, requestedAt time.Time, mustBeFresh bool) *footprintScan {
	dir := s.opts.Directory
	table := dir.Chunks()
	slot := &s.footprintCache.defaultWindow
	if windowSeconds != defaultWindowSeconds {
		slot = &s.footprintCache.otherWindow
	}
	slot.mu.Lock()
	defer slot.mu.Unlock()

	scan := &footprintScan{
		windowSeconds:     windowSeconds,
		fleetVersion:      dir.Version(),
		visibilityVersion: table.VisibilityVersion(),
		startedAt:         time.Now(),
	}
	ttl := time.Duration(table.Bytes()/tableBytesPerCacheSecond) * time.Second
	last := slot.last
	isValid := last != nil && last.windowSeconds == windowSeconds && last.fleetVersion == scan.fleetVersion &&
		last.visibilityVersion == scan.visibilityVersion
	if isValid {
		isFresh := last.startedAt.After(requestedAt)
		mayUseCached := !mustBeFresh && time.Since(last.startedAt) < ttl
		if isFresh || mayUseCached {
			return last
		}
	}
	scan.freshness, _ = s.opts.Node.Read(s.Life, cluster.Read{}) // A stale read does not wait.
	scan.byServer = dir.Footprints(registry.Micros(s.opts.Now().UnixMicro()), time.Duration(windowSeconds)*time.Second)
	scan.indexStates = make(map[string]directory.IndexState, len(scan.byServer))
	for id := range scan.byServer {
		scan.indexStates[id] = dir.IndexState(id)
	}
	slot.last = scan
	return scan
}

// footprintsForRequest returns the scan for a request's window parameter. A request with a consistency parameter
// bypasses the cache. For a cached scan, the function sets the index and staleness headers to those of the scanned
// state.
func (s *Server) footprintsForRequest(w http.ResponseWriter, r *http.Request) (*footprintScan, error) {
	params := rest.QueryOf(r)
	requestedAt := time.Now()
	windowSeconds := params.Within("window", defaultWindowSeconds, 1, maxWindowSeconds)
	if err := params.Err(); err != nil {
		return nil, err
	}
	mustBeFresh := slices.ContainsFunc([]string{"consistency", "max_staleness", "min_index"}, func(name string) bool {
		_, isSet := params.Get(name)
		return isSet
	})
	scan := s.scanFootprints(windowSeconds, requestedAt, mustBeFresh)
	if scan.startedAt.Before(requestedAt) {
		freshness := scan.freshness
		if freshness.Staleness != cluster.StalenessUnknown {
			freshness.Staleness += requestedAt.Sub(scan.startedAt)
		}
		w.Header().Set(rest.HeaderIndex, strconv.FormatUint(freshness.Index, 10))
		w.Header().Set(rest.HeaderStaleness, rest.StalenessMs(freshness))
	}
	return scan, nil
}

// handleFootprint handles GET /instances/{id}/worth for one MP server, and GET /instances/worth for all servers.
func (s *Server) handleFootprint(w http.ResponseWriter, r *http.Request) error {
	scan, err := s.footprintsForRequest(w, r)
	if err != nil {
		return err
	}
	if id, hasID := mux.Vars(r)["instance_id"]; hasID {
		if _, known := scan.byServer[id]; !known {
			return rest.Problemf(codeUnknownServer, "no MP server %q is registered or reports events", id)
		}
		return s.WriteJSON(w, http.StatusOK, scan.response(id))
	}
	all := make([]Footprint, 0, len(scan.byServer))
	for _, id := range slices.Sorted(maps.Keys(scan.byServer)) {
		all = append(all, scan.response(id))
	}
	return s.WriteJSON(w, http.StatusOK, map[string][]Footprint{"instances": all})
}
