package podmap

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/routers"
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

// indexDescribedPods returns the pods that have a model or a world size by address, and the result of WorldSizes.
func indexDescribedPods(servers map[string]Server) (described map[string]Pod, worldSizes []int) {
	for _, server := range servers {
		for _, pod := range server.Pods {
			if pod.Model == "" && pod.WorldSize == 0 {
				continue
			}
			if described == nil {
				described = map[string]Pod{}
				worldSizes = []int{0}
			}
			described[pod.Address] = pod
			worldSizes = append(worldSizes, pod.WorldSize)
		}
	}
	slices.Sort(worldSizes)
	return described, slices.Compact(worldSizes)
}

// noWorldSizes is the result of WorldSizes for a map that names none.
var noWorldSizes = []int{0}

// WorldSizes returns 0, followed by the distinct world sizes of the pods in ascending order. The map may be nil.
//
// Ownership: the caller must not modify the result.
func (m *Map) WorldSizes() []int {
	if m == nil || m.worldSizes == nil {
		return noWorldSizes
	}
	return m.worldSizes
}

// WorldSize returns the world size of the pod at an address, or 0 if the map does not say. The map may be nil.
func (m *Map) WorldSize(address string) int {
	if m == nil {
		return 0
	}
	return m.described[address].WorldSize
}

// AssignServers sets Server and OtherServers of each engine whose pod the map lists, and Model if it is unknown. The
// other engines keep the server from the --vllm-events file. The map may be nil.
func (m *Map) AssignServers(engines []routers.EnginePrefix) {
	if m == nil {
		return
	}
	for i := range engines {
		if ids := m.podServers[engines[i].Pod]; ids != nil {
			engines[i].Server = ids[0]
			engines[i].OtherServers = ids[1:]
			engines[i].Model = cmp.Or(engines[i].Model, m.described[engines[i].Pod].Model)
		}
	}
}

// MayRunModel reports whether an engine may run the model that LMCache stores under storedName. An engine whose model
// is unknown may run any model. The map may be nil.
func (m *Map) MayRunModel(e *routers.EnginePrefix, storedName string) bool {
	return e.Model == "" || e.Model == storedName || m.Serves(e.Server, storedName, e.Model)
}

// MayServe reports whether an engine may accept the requests that resolve to name. Unlike MayRunModel, it tells apart
// the engines that store one name, but have loaded it by different ones. The map may be nil.
func (m *Map) MayServe(e *routers.EnginePrefix, name StoredName) bool {
	base, adapter := routers.SplitLoRATag(name.Loaded)
	if adapter != "" { // The map may give an adapter's model by either name.
		return m.MayRunModel(e, base)
	}
	return e.Model == "" || e.Model == base || e.Model == m.RequestName(e.Server, base)
}
