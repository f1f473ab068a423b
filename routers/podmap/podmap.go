// Package podmap says which pods an engine or MP server serves, as routers address them. That is
// in a YAML file, which is read again when it changes, or follows from the pods that Kubernetes
// runs on the server's node.
//
// Callers: routers/publish, routers/engines, routers/query, cmd.
package podmap

import (
	"slices"

	"github.com/kvctrl/kvctrl/routers"
)

// Map is one state of the file and of Kubernetes. It never changes.
type Map struct {
	BlockSize int  // tokens in each block of the routers
	Arrays    bool // events are arrays, for routers from before June 2026, and not maps
	// EngineHash is the profile with which vLLM's engines name their blocks; "" if routers may know
	// them by other names.
	EngineHash string
	Servers    map[string]Server

	rest       Server // what holds for servers that say nothing else of it, and for those not named
	kubernetes []kubernetes
	displaced  []displacement
	stored     map[string][]string // names in LMCache of the models in requests, where any server has another one
	podServers map[string][]string // pod address -> sorted server IDs
	multiNode  map[string][]string // pod address -> sorted server IDs, for pods that span several servers
}

// Server is an MP server, or an engine of the controller plane.
type Server struct {
	// Models have LMCache's name, or that of routers.Adapter, with the name in requests. Models that are left out have
	// the same in both.
	Models map[string]string
	Pods   []Pod         // the pod of a multi-node engine is listed, with equal fields, under each of its servers
	Tiers  routers.Tiers // what may be told of its copies; 0 for all
}

// Pod is an engine as a router knows it.
type Pod struct {
	Address string // host:port
	// Events and Replay are for routers that dial one socket for each worker: where to listen for
	// them, as tcp://HOST:PORT, with * for all addresses. "" for none.
	Events, Replay string
	Topic          string // of what Events sends
	// VLLM is where the engine publishes its own events, and VLLMReplay where it repeats them. "" if only the file of
	// --vllm-events can say it.
	VLLM, VLLMReplay string
}

// Requested returns the name that requests have for a server's model: the same if there is no map.
func (m *Map) Requested(server, model string) string {
	if m == nil {
		return model
	}
	s, known := m.Servers[server]
	if !known {
		s = m.rest
	}
	if name, ok := s.Models[model]; ok {
		return name
	}
	return model
}

// With returns the map with other servers.
func (m Map) With(servers map[string]Server) *Map {
	m.Servers, m.stored = servers, map[string][]string{}
	m.podServers = serversByPod(servers)
	m.multiNode = multiNodePods(m.podServers)
	add := func(s Server) {
		for stored, requested := range s.Models {
			if names := m.stored[requested]; !slices.Contains(names, stored) {
				m.stored[requested] = append(names, stored)
			}
		}
	}
	add(m.rest)
	for _, s := range servers {
		add(s)
	}
	for requested, names := range m.stored {
		slices.Sort(names)
		own := func(name string) bool { return name == requested }
		m.stored[requested] = append([]string{requested}, slices.DeleteFunc(names, own)...)
	}
	return &m
}

// Stored returns all names that LMCache may have for a requested model: its own first, and then
// those that any server has for it. Nobody changes them.
func (m *Map) Stored(model string) []string {
	if m == nil || m.stored[model] == nil {
		return []string{model}
	}
	return m.stored[model]
}

// RequestNames returns the sorted names by which requests refer to one of LMCache's models or adapters, if the map
// renames it for any server. The map may be nil.
func (m *Map) RequestNames(model string) (names []string) {
	if m == nil {
		return nil
	}
	for requested, stored := range m.stored {
		if slices.Contains(stored[1:], model) {
			names = append(names, requested)
		}
	}
	slices.Sort(names)
	return names
}

// Renamed returns the names in requests for which there is another one in LMCache, for any server.
//
// Deprecated: ask Stored.
func (m *Map) Renamed() map[string]bool {
	names := map[string]bool{}
	for requested := range m.stored {
		names[requested] = true
	}
	return names
}

// filled returns s with what s says nothing of.
func (rest Server) filled(s Server) Server {
	if s.Models == nil {
		s.Models = rest.Models
	}
	if s.Tiers == 0 {
		s.Tiers = rest.Tiers
	}
	return s
}
