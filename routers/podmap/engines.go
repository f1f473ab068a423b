package podmap

import (
	"slices"

	"github.com/kvctrl/kvctrl/routers"
)

// serversByPod inverts Map.Servers. The result maps each pod address to the sorted IDs of the servers that list it.
func serversByPod(servers map[string]Server) map[string][]string {
	podServers := map[string][]string{}
	for id, server := range servers {
		for _, pod := range server.Pods {
			podServers[pod.Address] = append(podServers[pod.Address], id)
		}
	}
	for _, ids := range podServers {
		slices.Sort(ids)
	}
	return podServers
}

// AssignServers sets Server and OtherServers of each engine whose pod the map lists. The other engines keep the server
// from the --vllm-events file. The map may be nil.
func (m *Map) AssignServers(engines []routers.EnginePrefix) {
	if m == nil {
		return
	}
	for i := range engines {
		if ids := m.podServers[engines[i].Pod]; ids != nil {
			engines[i].Server = ids[0]
			engines[i].OtherServers = ids[1:]
		}
	}
}

// MayRunModel reports whether an engine may run the model that LMCache stores under storedName. An engine whose model
// is unknown may run any model. The map may be nil.
func (m *Map) MayRunModel(e *routers.EnginePrefix, storedName string) bool {
	return e.Model == "" || e.Model == storedName || e.Model == m.RequestName(e.Server, storedName)
}
