package api

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// usageRoutes returns the routes that report the used bytes and the capacity of the MP servers' storage backends.
func (s *Server) usageRoutes() []replica.Route {
	return []replica.Route{
		withNotFound(s.readRoute(pathInstance+"/usage", s.handleUsage, "Usage",
			"Get the storage usage of an MP server")),
		s.readRoute("/instances/usage", s.handleUsage, "FleetUsage",
			"List the storage usage of all MP servers and shared pools"),
	}
}

// storageModule is the usage of one storage backend in one tier, which LMCache calls a module. The backend belongs to
// one MP server, or is a pool that several servers share.
type storageModule struct {
	Tier    string `json:"tier"`
	Backend string `json:"backend"`
	Shared  bool   `json:"shared"`
	// Used is the total size of the indexed keys, in bytes.
	Used int64 `json:"used_bytes"`
	// Capacity is in bytes. It is 0 if no server has declared a capacity, or if the servers of a pool disagree.
	Capacity int64 `json:"capacity_bytes"`
	// Ratio is Used divided by Capacity, or nil if Capacity is 0.
	Ratio *float64 `json:"usage_ratio"`

	pool directory.Pool // only in L2
}

// Usage is the storage usage of one MP server. It excludes shared pools.
type Usage struct {
	ID         string `json:"instance_id"`
	Registered bool   `json:"registered"`
	// Declared is true if the server has reported the capacity of at least one backend.
	Declared bool `json:"declared_capacity"`
	// Modules lists the server's own backends, ordered by tier and name.
	Modules []storageModule `json:"modules"`
}

// fleetUsageResponse is the response of GET /instances/usage.
type fleetUsageResponse struct {
	Instances   []*Usage        `json:"instances"`
	SharedPools []storageModule `json:"shared_modules"`
}

// moduleKey returns the map key under which a holder's bytes are added up. The key ignores the server's incarnation,
// and for a shared pool also the server that reported it.
func moduleKey(holder chunks.Holder) chunks.Holder {
	holder.Incarnation = 0
	if holder.Shared {
		holder.Instance = ""
	}
	return holder
}

// usageReader is the part of directory.Directory that storageUsage reads.
type usageReader interface {
	State() directory.State
	Chunks() *chunks.Table
	Capacities() []directory.Capacity
}

// storageUsage joins the indexed bytes of each backend with its declared capacity. byServer has an entry for each MP
// server that is registered, stores chunks or has declared a capacity.
func storageUsage(dir usageReader) (byServer map[string]*Usage, sharedPools []storageModule) {
	byServer = map[string]*Usage{}
	usageOf := func(id string) *Usage {
		if byServer[id] == nil {
			byServer[id] = &Usage{ID: id, Modules: []storageModule{}}
		}
		return byServer[id]
	}
	for _, server := range dir.State().Servers {
		usageOf(server.ID).Registered = true
	}

	usedBytes := map[chunks.Holder]int64{}
	for _, usage := range dir.Chunks().StorageUsage() {
		usedBytes[moduleKey(usage.Holder)] += usage.Bytes
	}
	capacityBytes := map[chunks.Holder]int64{}
	for _, declared := range dir.Capacities() {
		usageOf(declared.Instance).Declared = true
		key := moduleKey(declared.Holder)
		if previous, exists := capacityBytes[key]; exists && previous != declared.Bytes {
			declared.Bytes = 0 // The servers that share the pool disagree.
		}
		capacityBytes[key] = declared.Bytes
		if _, hasChunks := usedBytes[key]; !hasChunks && !declared.Shared {
			usedBytes[key] = 0 // A server's own backend is listed even if it is empty.
		}
	}

	byTierAndBackend := func(a, b chunks.Holder) int {
		return cmp.Or(cmp.Compare(a.Tier, b.Tier), strings.Compare(a.Backend, b.Backend))
	}
	for _, key := range slices.SortedFunc(maps.Keys(usedBytes), byTierAndBackend) {
		module := storageModule{
			Tier:     key.Tier.String(),
			Backend:  topology.Type(key.Backend),
			Shared:   key.Shared,
			Used:     usedBytes[key],
			Capacity: capacityBytes[key],
		}
		if module.Capacity > 0 {
			module.Ratio = new(float64(module.Used) / float64(module.Capacity))
		}
		if key.Tier == chunks.L2 {
			module.pool = directory.PoolOf(&key)
		}
		if module.Shared {
			sharedPools = append(sharedPools, module)
		} else {
			usage := usageOf(key.Instance)
			usage.Modules = append(usage.Modules, module)
		}
	}
	return byServer, sharedPools
}

// handleUsage handles GET /instances/{id}/usage for one MP server, and GET /instances/usage for all servers and shared
// pools.
func (s *Server) handleUsage(w http.ResponseWriter, r *http.Request) error {
	byServer, sharedPools := storageUsage(s.opts.Directory)
	if id, hasID := mux.Vars(r)["instance_id"]; hasID {
		if byServer[id] == nil {
			return &rest.Problem{Code: codeUnknownServer, Plain: true, Detail: "unknown instance " + servers.Quote(id)}
		}
		return s.WriteJSON(w, http.StatusOK, byServer[id])
	}
	// Both lists must be encoded as [] instead of null if they are empty.
	response := fleetUsageResponse{Instances: []*Usage{}, SharedPools: append([]storageModule{}, sharedPools...)}
	for _, id := range slices.Sorted(maps.Keys(byServer)) {
		response.Instances = append(response.Instances, byServer[id])
	}
	return s.WriteJSON(w, http.StatusOK, response)
}
