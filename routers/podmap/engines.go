package podmap

import (
	"slices"

	"github.com/kvctrl/kvctrl/routers"
)

// serversByPod returns the sorted server IDs of each pod address.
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

// AssignServers sets the servers of the engines that the map lists. The other engines keep the server from the
// --vllm-events file. The map may be nil.
func (m *Map) AssignServers(engines []routers.EnginePrefix) {
	if m == nil {
		return
	}
	for i := range engines {
		if ids := m.podServers[engines[i].Pod]; ids != nil {
			engines[i].Server, engines[i].OtherServers = ids[0], ids[1:]
		}
	}
}

// Runs reports whether an engine may run the model that LMCache stores under the given name. An engine whose model is
// unknown may run any model. The map may be nil.
func (m *Map) Runs(e *routers.EnginePrefix, model string) bool {
	return e.Model == "" || e.Model == model || e.Model == m.Requested(e.Server, model)
}

// AdapterName returns the name by which requests and engines refer to the LoRA adapter with the given tag, or "" if
// the tag is empty. If the map does not name the adapter, the result matches no engine's adapter. The map may be nil.
func (m *Map) AdapterName(model, tag string) string {
	if tag == "" {
		return ""
	}
	return m.Requested("", routers.Adapter(model, tag))
}
