package replica

import "github.com/kvctrl/kvctrl/internal/health/problem"

// Routing summarizes the path from the caches to the routers, as one replica sees it. A section is nil if its feature
// is not configured.
type Routing struct {
	PodMap   *PodMapSummary   `json:"pod_map,omitempty"`
	Engines  *EnginesSummary  `json:"vllm_engines,omitempty"`
	KVEvents *KVEventsSummary `json:"kv_events,omitempty"`
}

// PodMapSummary describes the pod map (--kv-events-map).
type PodMapSummary struct {
	Servers int `json:"servers"`
	Pods    int `json:"pods"`
}

// EnginesSummary describes the vLLM engines whose KV events the replica subscribes to.
type EnginesSummary struct {
	Total     int `json:"total"`
	Connected int `json:"connected"`
	Blocks    int `json:"blocks"` // distinct blocks in the index of the engines' own caches
}

// KVEventsSummary describes the KV events that the cluster publishes to routers.
type KVEventsSummary struct {
	// RouterConnections is the sum over all replicas that responded.
	RouterConnections int `json:"router_connections"`
}

// VLLMEngine is a vLLM engine whose KV events the replica subscribes to.
type VLLMEngine struct {
	Pod       string `json:"pod"`
	Endpoint  string `json:"events"`
	Model     string `json:"model_name,omitempty"`
	Server    string `json:"instance_id,omitempty"` // the engine's MP server, if it is known
	Connected bool   `json:"connected"`             // true if the streams of all data parallel ranks are connected
	Error     string `json:"error,omitempty"`       // why the events cannot be read
}

// RoutingReport is the health of the path from the caches to the routers.
type RoutingReport struct {
	Summary  Routing
	Engines  []VLLMEngine // sorted by pod address
	Findings []problem.Finding
}
