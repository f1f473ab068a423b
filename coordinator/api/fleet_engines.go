package api

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
)

// fleetEngine is an engine in the pod map, or one whose KV events this replica reads.
type fleetEngine struct {
	Pod     string   `json:"pod"`
	Model   string   `json:"model_name,omitempty"`
	Servers []string `json:"instance_ids"` // several for a multi-node engine
	// PublishedAt is the endpoint at which routers can subscribe to the engine's cache, if the pod map has one.
	PublishedAt string `json:"published_at,omitempty"`
	// Subscription is nil unless this replica reads the engine's own KV events.
	Subscription *engineSubscription `json:"subscription,omitempty"`
}

// engineSubscription is this replica's subscription to the KV events of a vLLM engine.
type engineSubscription struct {
	Endpoint  string `json:"events"`
	Connected bool   `json:"connected"`
	Error     string `json:"error,omitempty"`
}

// fleetEngines returns all known engines, ordered by address.
func (s *Server) fleetEngines() []fleetEngine {
	byPod := map[string]*fleetEngine{}
	add := func(pod, model, server string) *fleetEngine {
		if byPod[pod] == nil {
			byPod[pod] = &fleetEngine{Pod: pod, Servers: []string{}}
		}
		engine := byPod[pod]
		engine.Model = cmp.Or(model, engine.Model)
		if server != "" && !slices.Contains(engine.Servers, server) {
			engine.Servers = append(engine.Servers, server)
		}
		return engine
	}
	if pods := s.opts.PodMap(); pods != nil {
		for _, id := range slices.Sorted(maps.Keys(pods.Servers)) {
			for _, pod := range pods.Servers[id].Pods {
				add(pod.Address, pod.Model, id).PublishedAt = pod.Events
			}
		}
	}
	for _, e := range s.routingReport().Engines {
		add(e.Pod, e.Model, e.Server).Subscription = &engineSubscription{e.Endpoint, e.Connected, e.Error}
	}
	engines := make([]fleetEngine, 0, len(byPod))
	for _, pod := range slices.Sorted(maps.Keys(byPod)) {
		engines = append(engines, *byPod[pod])
	}
	return engines
}

// handleFleetEngines handles GET /fleet/engines.
func (s *Server) handleFleetEngines(w http.ResponseWriter, _ *http.Request) error {
	return s.WriteJSON(w, http.StatusOK, map[string][]fleetEngine{"engines": s.fleetEngines()})
}
