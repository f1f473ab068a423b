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
	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/registry"
)

// This file reports how much recently used cache would be lost with each MP server.

// The default and the longest window of a worth, in seconds.
const (
	usualWindow   = 3600
	longestWindow = int64(directory.MaxWindow / time.Second)
)

// Values of Worth.Contents.
const (
	ContentsComplete   = "complete"   // no event of the server is known to be lost
	ContentsIncomplete = "incomplete" // events were lost, so the server may hold more
	ContentsUnknown    = "unknown"    // the server's current process has not reported to this cluster
)

// valuing returns the routes and metrics of the servers' worth.
func (s *Server) valuing() part {
	return part{
		routes: []replica.Route{
			orNotFound(s.read(pathInstance+"/worth", s.worth, "Worth",
				"Get an MP server's recently used bytes, and the part without a confirmed copy elsewhere", "window")),
			s.read("/instances/worth", s.worth, "FleetWorth",
				"List the recently used and the unique bytes of all MP servers", "window"),
		},
		metrics: []family{{Name: "kvctrl_coordinator_only_here_bytes", Kind: scrape.Gauge,
			Labels: []string{"instance", "tier"},
			Help: "Size of the cache chunks on an MP server that were used within the last hour and have no " +
				"confirmed copy elsewhere. The series is absent while the value is unknown.",
			Values: func(_ *sample, emit func(float64, ...string)) {
				scan := s.worths(usualWindow, time.Now(), false)
				for id := range scan.of {
					if worth := scan.response(id); worth.Known() {
						for tier, share := range worth.Tiers {
							emit(float64(share.Only), id, tier)
						}
					}
				}
			}}},
	}
}

// share is the size of a server's recently used chunks (Used), and of those without a confirmed copy
// elsewhere (Only).
type share struct {
	Used int64 `json:"used_bytes"`
	Only int64 `json:"only_here_bytes"`
}

// Worth is how much recently used cache would be lost with a server.
type Worth struct {
	ID     string `json:"instance_id"`
	Window int64  `json:"window_seconds"`
	share
	Tiers map[string]share `json:"by_tier"`
	// Contents says how well the directory knows what the server holds.
	Contents string `json:"contents"`
}

// Known reports whether the worth is known. After lost events, a positive worth is still a useful
// estimate, but a worth of 0 would wrongly mark the server as safe to remove.
func (w Worth) Known() bool {
	return w.Contents != ContentsUnknown && (w.Contents != ContentsIncomplete || w.Only > 0)
}

// MarshalJSON writes null for the byte counts that are unknown.
func (w Worth) MarshalJSON() ([]byte, error) {
	type nullableShare struct {
		Used *int64 `json:"used_bytes"`
		Only *int64 `json:"only_here_bytes"`
	}
	nullable := func(s share) (n nullableShare) {
		if w.Contents != ContentsUnknown {
			n.Used = &s.Used
		}
		if w.Known() {
			n.Only = &s.Only
		}
		return n
	}
	tiers := map[string]nullableShare{}
	for tier, s := range w.Tiers {
		tiers[tier] = nullable(s)
	}
	return json.Marshal(struct {
		ID     string `json:"instance_id"`
		Window int64  `json:"window_seconds"`
		nullableShare
		Tiers    map[string]nullableShare `json:"by_tier"`
		Contents string                   `json:"contents"`
	}{ID: w.ID, Window: w.Window, nullableShare: nullable(w.share), Tiers: tiers, Contents: w.Contents})
}

// worthScan is the worth of all servers at one time.
type worthScan struct {
	windowSeconds int64
	fleet         directory.Version
	visibility    uint64 // chunks.Table.Dimmed
	began         time.Time
	freshness     cluster.Freshness // of the state that was scanned
	of            map[string]chunks.Worth
	index         map[string]directory.IndexState
}

func (v *worthScan) response(id string) Worth {
	worth := v.of[id]
	response := Worth{
		ID:       id,
		Window:   v.windowSeconds,
		share:    share(worth[0]),
		Tiers:    map[string]share{"l1": share(worth[chunks.L1]), "l2": share(worth[chunks.L2])},
		Contents: ContentsComplete,
	}
	switch v.index[id] {
	case directory.IndexIncomplete:
		response.Contents = ContentsIncomplete
	case directory.IndexUnknown:
		response.Contents = ContentsUnknown
	}
	return response
}

// worthCache holds the latest scan for the default window, which /metrics uses, and for any other window.
type worthCache [2]struct {
	sync.Mutex
	last *worthScan
}

// tableBytesPerCacheSecond is the size of a placement table that can be scanned in 10 ms. A scan is cached
// for one second per such size, so that repeated requests use at most a hundredth of a core.
const tableBytesPerCacheSecond = 32 << 20

// worths returns the worth of all servers. Concurrent requests share one scan. With exact, the scan began
// after the time of the request.
func (s *Server) worths(windowSeconds int64, requested time.Time, exact bool) *worthScan {
	d := s.opts.Directory
	table := d.Chunks()
	cache := &s.worthCache[0]
	if windowSeconds != usualWindow {
		cache = &s.worthCache[1]
	}
	cache.Lock()
	defer cache.Unlock()

	scan := &worthScan{windowSeconds: windowSeconds, fleet: d.Version(), visibility: table.Dimmed(), began: time.Now()}
	ttl := time.Duration(table.Bytes()/tableBytesPerCacheSecond) * time.Second
	last := cache.last
	sameFleet := last != nil && last.windowSeconds == windowSeconds && last.fleet == scan.fleet &&
		last.visibility == scan.visibility
	if sameFleet && (last.began.After(requested) || !exact && time.Since(last.began) < ttl) {
		return last
	}
	scan.freshness, _ = s.opts.Node.Read(s.Life, cluster.Read{}) // A stale read does not wait.
	scan.of = d.Worth(registry.Micros(s.opts.Now().UnixMicro()), time.Duration(windowSeconds)*time.Second)
	scan.index = make(map[string]directory.IndexState, len(scan.of))
	for id := range scan.of {
		scan.index[id] = d.IndexState(id)
	}
	cache.last = scan
	return scan
}

// worthsFor returns the scan for a request. If the scan is cached, the response headers describe the state
// that was scanned.
func (s *Server) worthsFor(w http.ResponseWriter, r *http.Request) (*worthScan, error) {
	query := rest.QueryOf(r)
	requested := time.Now()
	window := query.Within("window", usualWindow, 1, longestWindow)
	if err := query.Err(); err != nil {
		return nil, err
	}
	exact := slices.ContainsFunc([]string{"consistency", "max_staleness", "min_index"}, func(name string) bool {
		_, given := query.Get(name)
		return given
	})
	scan := s.worths(window, requested, exact)
	if scan.began.Before(requested) {
		freshness := scan.freshness
		if freshness.Staleness != cluster.StalenessUnknown {
			freshness.Staleness += requested.Sub(scan.began)
		}
		w.Header().Set(rest.HeaderIndex, strconv.FormatUint(freshness.Index, 10))
		w.Header().Set(rest.HeaderStaleness, rest.StalenessMs(freshness))
	}
	return scan, nil
}

// worth responds with the worth of the MP server in the path, or of all servers.
func (s *Server) worth(w http.ResponseWriter, r *http.Request) error {
	scan, err := s.worthsFor(w, r)
	if err != nil {
		return err
	}
	if id, one := mux.Vars(r)["instance_id"]; one {
		if _, known := scan.of[id]; !known {
			return rest.Problemf(codeUnknownServer, "no MP server %q is registered or reports events", id)
		}
		return s.WriteJSON(w, http.StatusOK, scan.response(id))
	}
	all := make([]Worth, 0, len(scan.of))
	for _, id := range slices.Sorted(maps.Keys(scan.of)) {
		all = append(all, scan.response(id))
	}
	return s.WriteJSON(w, http.StatusOK, map[string][]Worth{"instances": all})
}
