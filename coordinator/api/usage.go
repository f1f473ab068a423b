package api

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// usageRoutes are the endpoints for what MP servers store.
func (s *Server) usageRoutes() []replica.Route {
	return []replica.Route{
		orNotFound(s.read(pathInstance+"/usage", s.usage, "Usage", "Get the storage usage of an MP server")),
		s.read("/instances/usage", s.usage, "FleetUsage", "List the storage usage of all MP servers and shared pools"),
	}
}

// module is one place where a server, or several together, keep chunks.
type module struct {
	Tier     string `json:"tier"`
	Backend  string `json:"backend"`
	Shared   bool   `json:"shared"`
	Used     int64  `json:"used_bytes"`
	Capacity int64  `json:"capacity_bytes"` // 0 if nobody has declared one
	// Ratio is null without a capacity.
	Ratio *float64 `json:"usage_ratio"`
}

// Usage is what one server has, without what it shares.
type Usage struct {
	ID         string   `json:"instance_id"`
	Registered bool     `json:"registered"`
	Declared   bool     `json:"declared_capacity"`
	Modules    []module `json:"modules"`
}

// placeOf returns what identifies a module: a holder, whichever process of its server it is, without the server if
// several share it.
func placeOf(h chunks.Holder) chunks.Holder {
	if h.Incarnation = 0; h.Shared {
		h.Instance = ""
	}
	return h
}

// used joins what is stored with the capacities that servers have declared. There is an entry
// for each server that is registered, stores something or has declared a capacity.
func (s *Server) used() (servers map[string]*Usage, shared []module) {
	servers = map[string]*Usage{}
	of := func(id string) *Usage {
		if servers[id] == nil {
			servers[id] = &Usage{ID: id, Modules: []module{}}
		}
		return servers[id]
	}
	for _, r := range s.opts.Directory.State().Servers {
		of(r.ID).Registered = true
	}
	used, capacity := map[chunks.Holder]int64{}, map[chunks.Holder]int64{}
	for _, u := range s.opts.Directory.Chunks().Usage() {
		used[placeOf(u.Holder)] += u.Bytes
	}
	for _, c := range s.opts.Directory.Capacities() {
		of(c.Instance).Declared = true
		p := placeOf(c.Holder)
		if first, there := capacity[p]; there && first != c.Bytes {
			c.Bytes = 0 // servers that share it disagree
		}
		capacity[p] = c.Bytes
		if _, stores := used[p]; !stores && !c.Shared {
			used[p] = 0
		}
	}
	inOrder := func(a, b chunks.Holder) int {
		return cmp.Or(cmp.Compare(a.Tier, b.Tier), strings.Compare(a.Backend, b.Backend))
	}
	for _, p := range slices.SortedFunc(maps.Keys(used), inOrder) {
		n := used[p]
		m := module{Tier: p.Tier.String(), Backend: p.Backend, Shared: p.Shared, Used: n, Capacity: capacity[p]}
		if m.Capacity > 0 {
			m.Ratio = new(float64(n) / float64(m.Capacity))
		}
		if m.Shared {
			shared = append(shared, m)
		} else {
			of(p.Instance).Modules = append(of(p.Instance).Modules, m)
		}
	}
	return servers, shared
}

// usage answers with what the MP server in the path stores, or what every one does, and what they store together.
func (s *Server) usage(w http.ResponseWriter, r *http.Request) error {
	known, shared := s.used()
	if id, one := mux.Vars(r)["instance_id"]; one {
		if known[id] == nil {
			return &rest.Problem{Code: codeUnknownServer, Plain: true, Detail: "unknown instance " + servers.Quote(id)}
		}
		return s.WriteJSON(w, http.StatusOK, known[id])
	}
	all := []*Usage{}
	for _, id := range slices.Sorted(maps.Keys(known)) {
		all = append(all, known[id])
	}
	return s.WriteJSON(w, http.StatusOK, struct {
		Instances []*Usage `json:"instances"`
		Shared    []module `json:"shared_modules"`
	}{all, append([]module{}, shared...)})
}
