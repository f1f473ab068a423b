package api

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobs"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file summarizes the fleet for the web UI and other dashboards.

// fleetRoutes returns the routes below /fleet.
func (s *Server) fleetRoutes() []replica.Route {
	return []replica.Route{
		s.readRoute("/fleet/totals", s.handleFleetTotals, "FleetTotals",
			"Get the number of MP servers in each state, and the fleet's total usage and capacity"),
		withNotFound(s.readRoute("/fleet/servers", s.handleFleetServers, "FleetServers",
			"List the state, usage and unique data of all MP servers, or describe one in detail", "instance_id:fleet")),
		s.readRoute("/fleet/engines", s.handleFleetEngines, "FleetEngines",
			"List the engines in the pod map and those whose KV events this replica reads"),
	}
}

// tierUsage is the usage of one tier, summed over its backends.
type tierUsage struct {
	Used int64 `json:"used_bytes"`
	// Capacity is nil unless every backend that holds data has declared a capacity.
	Capacity *int64 `json:"capacity_bytes"`
	// Size sums the results of sizeOf, and Unbounded the bytes in the backends that have no size.
	Size      int64 `json:"size_bytes"`
	Unbounded int64 `json:"unbounded_bytes"`
}

// poolLimits holds the limit of each L2 pool in bytes, or 0.
type poolLimits map[directory.Pool]int64

// poolLimits returns the limits that GET /storage reports.
func (s *Server) poolLimits() poolLimits {
	view := s.viewStorage(s.Life, heartbeatAgesTimeout, false)
	limits := poolLimits{}
	for _, pool := range view.pools {
		limits[pool.Pool] = view.limit(pool)
	}
	return limits
}

// sizeOf returns the bytes that a backend may hold: its limit, or else its declared capacity, or else 0.
func sizeOf(m storageModule, limits poolLimits) int64 { return cmp.Or(limits[m.pool], m.Capacity) }

// sumTier adds up the modules of one tier.
func sumTier(modules []storageModule, tier chunks.Tier, limits poolLimits) (usage tierUsage) {
	var capacity int64
	allDeclared := true
	for _, m := range modules {
		if m.Tier == tier.String() {
			usage.Used += m.Used
			capacity += m.Capacity
			allDeclared = allDeclared && (m.Capacity > 0 || m.Used == 0)
			if size := sizeOf(m, limits); size > 0 {
				usage.Size += size
			} else {
				usage.Unbounded += m.Used
			}
		}
	}
	if allDeclared && capacity > 0 {
		usage.Capacity = &capacity
	}
	return usage
}

// stateDeparted is the state of an MP server that is not registered, but whose storage is still indexed.
const stateDeparted = "departed"

// serverState returns the state of a registered MP server. The schema FleetServers lists the states.
func serverState(server directory.Server, mark directory.CopyMark, review jobs.DrainReview) string {
	switch {
	case server.Unverified():
		return "unverified"
	case mark.Failed:
		return codeDrainFailed
	case mark.Ended && review.Outdated:
		return "no_longer_drained"
	case mark.Ended:
		return codeDrained
	case mark.Drain:
		return "draining"
	case mark.Event != "":
		return "warming"
	}
	return "active"
}

// handleFleetTotals handles GET /fleet/totals. It does not scan the placement table unless a server is drained.
func (s *Server) handleFleetTotals(w http.ResponseWriter, _ *http.Request) error {
	dir := s.opts.Directory
	reviews := s.reviews.get(s.Life)
	states := map[string]int{}
	for _, server := range dir.State().Servers {
		states[serverState(server, dir.CopyMark(server.ID), reviews[server.ID])]++
	}
	byServer, modules := storageUsage(dir)
	lost := vanishedByID(dir, byServer)
	for id, usage := range byServer {
		modules = append(modules, usage.Modules...)
		if _, hasVanished := lost[id]; hasVanished {
			states[codeVanished]++
		} else if !usage.Registered {
			states[stateDeparted]++
		}
	}
	limits := s.poolLimits()
	return s.WriteJSON(w, http.StatusOK, struct {
		States map[string]int `json:"servers_by_state"`
		L1     tierUsage      `json:"l1"`
		L2     tierUsage      `json:"l2"`
	}{states, sumTier(modules, chunks.L1, limits), sumTier(modules, chunks.L2, limits)})
}

// fleetServer is one MP server in the response of GET /fleet/servers.
type fleetServer struct {
	ID      string `json:"instance_id"`
	State   string `json:"state"`
	Address string `json:"address,omitempty"`
	// EventID is the operation ID of the server's drain or warm-up.
	EventID      string        `json:"event_id,omitempty"`
	RegisteredAt *rest.Seconds `json:"registration_time,omitempty"`
	HeartbeatAge *float64      `json:"seconds_since_heartbeat"` // nil if unknown
	L1           tierUsage     `json:"l1"`
	L2           tierUsage     `json:"l2"`
	UniqueBytes  *int64        `json:"only_here_bytes"` // nil if unknown
	Contents     string        `json:"contents"`        // as in Footprint
	// Models has the models of the server's engines, as far as they are known.
	Models []string `json:"models,omitempty"`
	// Version is the version of LMCache that a registered server has reported.
	Version string `json:"lmcache_version,omitempty"`
	// HitRate is the served hit rate of a registered server, or nil if it had no lookups or was not measured.
	HitRate *float64 `json:"hit_rate"`
	// Details is set only if the request names the server.
	Details *serverDetails `json:"details,omitempty"`
}

// serverDetails has the facts about one MP server that are too large for a list of the fleet.
type serverDetails struct {
	Modules  []fleetModule     `json:"modules"`
	P2PURL   string            `json:"p2p_advertised_url"`
	Metadata map[string]string `json:"metadata,omitempty"`
	Stream   *streamStatus     `json:"stream,omitempty"` // nil until the server has sent cache events
	Engines  []fleetEngine     `json:"engines"`
	History  *hitrate.History  `json:"history,omitempty"`
}

// fleetModule is a backend of an MP server, with the result of sizeOf.
type fleetModule struct {
	storageModule
	Size int64 `json:"size_bytes"`
}

// handleFleetServers handles GET /fleet/servers.
func (s *Server) handleFleetServers(w http.ResponseWriter, r *http.Request) error {
	dir := s.opts.Directory
	usages, _ := storageUsage(dir)
	lost := vanishedByID(dir, usages)
	ids := slices.Sorted(maps.Keys(usages))
	only, inDetail := rest.QueryOf(r).Get("instance_id")
	if inDetail {
		if usages[only] == nil {
			return rest.Problemf(codeUnknownServer, "unknown MP server %s", servers.Quote(only))
		}
		ids = []string{only}
	}
	all := dir.State().Servers
	registered := make(map[string]*directory.Server, len(all))
	for i := range all {
		registered[all[i].ID] = &all[i]
	}
	heartbeatAges := s.fetchHeartbeatAges(all, heartbeatAgesTimeout)
	reviews := s.reviews.get(s.Life)
	footprints := s.scanFootprints(defaultWindowSeconds, time.Now(), false)
	limits := s.poolLimits()
	var activity hitrate.Activity
	if report := s.hitRateReport(); report != nil {
		activity = report.Activity
	}

	rows := make([]fleetServer, len(ids))
	for i, id := range ids {
		modules := usages[id].Modules
		row := fleetServer{ID: id, State: stateDeparted, Contents: ContentsUnknown,
			Models: attached.Models(dir.Attached(), id),
			L1:     sumTier(modules, chunks.L1, limits), L2: sumTier(modules, chunks.L2, limits)}
		if server := registered[id]; server != nil {
			mark := dir.CopyMark(id)
			row.State = serverState(*server, mark, reviews[id])
			row.EventID = mark.Event
			row.Address = server.Address()
			row.RegisteredAt = optionalTimestamp(server.At)
			row.HitRate = activity.Served(id)
			if s.opts.Probe != nil {
				row.Version = s.opts.Probe(id).Version
			}
		} else if record, hasVanished := lost[id]; hasVanished {
			row.State = codeVanished
			row.Address = record.Address
			row.RegisteredAt = optionalTimestamp(record.RegisteredAt)
			heartbeatAges[id] = s.sinceLastSeen(record)
		}
		if age, known := heartbeatAges[id]; known {
			row.HeartbeatAge = new(float64(age.Milliseconds()) / 1000)
		}
		if _, scanned := footprints.byServer[id]; scanned {
			footprint := footprints.response(id)
			row.Contents = footprint.Contents
			if footprint.Known() {
				row.UniqueBytes = new(footprint.Only)
			}
			// A drain confirms copies that a footprint may not count, so its verdict takes precedence.
			if review, isDrained := reviews[id]; isDrained && !dir.CopyMark(id).Failed && row.UniqueBytes != nil {
				row.UniqueBytes = new(min(footprint.Only, review.UniqueBytes))
			}
		}
		if inDetail {
			row.Details = s.describeServer(usages[id], registered[id], limits)
			row.Details.History = activity.History(id)
		}
		rows[i] = row
	}
	return s.WriteJSON(w, http.StatusOK, map[string][]fleetServer{"servers": rows})
}

// describeServer returns the details of an MP server. server is nil if it is not registered.
func (s *Server) describeServer(usage *Usage, server *directory.Server, limits poolLimits) *serverDetails {
	details := &serverDetails{Modules: []fleetModule{}}
	for _, module := range usage.Modules {
		details.Modules = append(details.Modules, fleetModule{module, sizeOf(module, limits)})
	}
	if server != nil {
		details.P2PURL = server.P2PURL
		details.Metadata = server.ClientMetadata()
	}
	for _, stream := range s.opts.Directory.Streams() {
		if stream.Instance == usage.ID {
			details.Stream = new(s.arrivals.streamStatus(s.opts.Directory, stream, s.opts.Now()))
		}
	}
	details.Engines = slices.DeleteFunc(s.fleetEngines(),
		func(e fleetEngine) bool { return !slices.Contains(e.Servers, usage.ID) })
	return details
}
